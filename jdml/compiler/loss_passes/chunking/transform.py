"""``in_pieces``: the pass that computes huge arrays, such as logits, in chunks.

For each matmul with a huge result, the pass collects its region, looks for a dim along which the
equations are provably independent, and replaces the region with a rematerialized loop over chunks.
A region that cannot be chunked is left unchanged and reported with the reason.
"""

import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import Jaxpr, JaxprEqn

from jdml._checks import check_int, refuse
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.loss_passes.calls import with_rewritten_jaxpr
from jdml.compiler.loss_passes.chunking.chunked_region import ChunkedRegion
from jdml.compiler.loss_passes.chunking.editable_jaxpr import EditableJaxpr
from jdml.compiler.loss_passes.chunking.loop import (
    ChunkLoop,
    choose_slice_count,
    find_uncombinable_output,
)
from jdml.compiler.loss_passes.chunking.regions import (
    HUGE_RATIO,
    HugeArrayRegion,
    get_matmul_input_sizes,
)
from jdml.compiler.loss_passes.chunking.slice_hoisting import hoist_slice
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import describe_location, get_dtype, get_shape, get_size

_ORDINARY_SIZE_RATIO = 4
"""Results up to this multiple of the median matmul input size are never considered huge.

This excludes low-rank adapters, whose results are large only relative to their tiny inputs.
"""


class ChunkingSite(NamedTuple):
    """A report entry for one huge array.

    Attributes:
      array: The array's dtype, shape and source line.
      num_chunks: The number of chunks, or 1 if the array was not chunked.
      reason: The reason why the array was not chunked, or "".
    """

    array: str
    num_chunks: int
    reason: str = ""


def in_pieces[Function: Callable[..., Any]](loss_fn: Function, count: int = 16) -> Function:
    """Returns ``loss_fn`` with huge arrays, such as logits and scores, computed in chunks.

    A loop over chunks of rows replaces each matmul whose result is far larger than its input, along
    with the following operations until the arrays are small again. The backward pass recomputes
    each chunk. Results, gradients and random bits are preserved up to rounding. An array is chunked
    only if its rows are provably independent. Apply this after :func:`fuse_attention`, which is
    faster where it applies, and before :func:`remat_blocks`.

    A matmul qualifies if its result has at least 12 times the elements of its input, also inside
    ``jit``, ``scan``, ``cond`` and ``jax.checkpoint``. The following are not chunked:

    - an array inside ``shard_map``, ``while_loop`` or a custom derivative;
    - an array that the function, a scan or a checkpoint returns;
    - a mask or a bias that is passed into a scan or a checkpoint, and the random bits of a
      non-default generator. The scores that use them are still chunked.

    The gradient of a 16-bit weight is accumulated in 16 bits for up to 64 chunks, and in float32
    for more. The result may not support forward-mode derivatives.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jdml.rewrite import in_pieces
      >>> def loss_fn(table, x):
      ...     return jax.nn.logsumexp(x @ table, axis=-1).mean()
      >>> traced = jax.make_jaxpr(in_pieces(loss_fn, 4))(jnp.ones((8, 1000)), jnp.ones((64, 8)))
      >>> "[64,1000]" in str(traced), "[16,1000]" in str(traced)
      (False, True)

    Args:
      loss_fn: Any function that ``jax.jit`` can trace, with the weights or an NNX module as its
        first argument, and the batch among the others.
      count: The approximate number of chunks for the largest array. Smaller arrays use chunks of
        the same size.

    Raises:
      ValueError: the count is not a positive integer, or the loss is a pipeline.
    """
    check_int("in_pieces", "count", count)
    if isinstance(loss_fn, StagedLoss):
        raise ValueError("in_pieces: the loss is a pipeline; apply this before pipeline_layers.")
    if not callable(loss_fn):
        refuse("in_pieces", "loss_fn", loss_fn, "a function")
    return chunk_and_report(loss_fn, count, lambda sites: None)


def chunk_and_report[Function: Callable[..., Any]](
    function: Function, count: int, report: Callable[[Sequence[ChunkingSite]], None]
) -> Function:
    """Applies :func:`in_pieces`, and calls ``report`` with the huge arrays on every trace."""

    def rewrite(jaxpr: Jaxpr, is_weight: list[bool]) -> Jaxpr:
        arguments = zip(jaxpr.invars, is_weight, strict=True)
        root = EditableJaxpr(jaxpr, [x for x, flag in arguments if not flag])
        report(list(_chunk_all_regions(root, count)))
        return jax.make_jaxpr(root)(*jaxpr.in_avals) if root.is_changed else jaxpr

    return with_rewritten_jaxpr(function, rewrite)


def _chunk_all_regions(root: EditableJaxpr, count: int) -> Iterator[ChunkingSite]:
    """Chunks the huge arrays of a jaxpr and its bodies in place, yielding an entry for each."""
    input_sizes = [
        n
        for x in root.walk()
        for n in get_matmul_input_sizes(x.equations, x.find_data_dependents()).values()
    ]
    ordinary_size = _ORDINARY_SIZE_RATIO * statistics.median_low(input_sizes or [0])
    matmuls = (x for program in root.walk() for x in _find_huge_matmuls(program, ordinary_size))
    # The largest array gets `count` chunks, which sets the chunk size for all arrays.
    chunk_size = math.ceil(max((get_size(x.outvars[0]) for x in matmuls), default=0) / count)
    for program in root.walk():
        tried: set[JaxprEqn] = set()
        # Each rewrite changes the program, so search again after every region.
        while remaining := [
            x for x in _find_huge_matmuls(program, max(ordinary_size, chunk_size)) if x not in tried
        ]:
            region = HugeArrayRegion(program.equations, program.outputs, remaining)
            if site := _chunk_region(
                program, region, math.ceil(get_size(region.array) / chunk_size)
            ):
                tried.update(region.matmuls)
                yield site


def _find_huge_matmuls(program: EditableJaxpr, threshold: int) -> Iterator[JaxprEqn]:
    """Yields the matmuls whose result is huge relative to the input and exceeds ``threshold``."""
    input_sizes = get_matmul_input_sizes(program.equations, program.find_data_dependents())
    for matmul, size in input_sizes.items():
        if get_size(matmul.outvars[0]) >= max(HUGE_RATIO * size, threshold + 1):
            yield matmul


def _chunk_region(
    program: EditableJaxpr, region: HugeArrayRegion, target_chunks: int
) -> ChunkingSite | None:
    """Replaces the region with a loop if possible.

    Returns:
      The report entry, or None if a slice was hoisted instead and the caller should try again.
    """
    shape = [size for size in get_shape(region.array) if size > 1]
    name = f"{get_dtype(region.array)}{shape} at {describe_location(region.matmuls[0])}"
    if not region.huge.isdisjoint(region.outputs) or not region.outputs:
        return ChunkingSite(name, 1, "an array of its size is returned, or passed to a callback")
    if (effect := program.find_reordered_effect(region.outputs)) is not None:
        return ChunkingSite(
            name,
            1,
            f"the {get_primitive_name(effect)} at {describe_location(effect)} would run too late",
        )
    data = program.find_data_dependents()
    index_evaluator = IndexEvaluator(program.equations, program.constants)
    obstacles = []
    # Use the best dim that has no obstacle, which is an equation that prevents chunking.
    for dim in region.rank_dims(data, target_chunks):
        num_slices, slices_per_chunk = choose_slice_count(
            region.get_split_length(dim, target_chunks), target_chunks
        )
        chunked = ChunkedRegion(region, dim, num_slices, index_evaluator)
        obstacle = chunked.find_obstacle(region.equations) or find_uncombinable_output(chunked)
        if obstacle is None:
            loop = ChunkLoop(chunked, slices_per_chunk, data)
            program.replace(region.outputs, loop, loop.inputs, like=region.matmuls[0])
            return ChunkingSite(name, loop.num_chunks)
        form = chunked.analysis.get_form(obstacle.invars[0])
        if get_primitive_name(obstacle) == "slice" and hoist_slice(
            program, region, dim, obstacle, form
        ):
            return None
        obstacles.append(obstacle)
    # Report the obstacle of the dim that got furthest.
    last = max(obstacles, key=region.equations.index, default=region.matmuls[0])
    return ChunkingSite(
        name, 1, f"the {get_primitive_name(last)} at {describe_location(last)} needs all its rows"
    )
