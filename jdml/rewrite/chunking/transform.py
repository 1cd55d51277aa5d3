"""Puts a loop in the place of each huge array that is proved, and reports the others."""

import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._checks import check_int, refuse
from jdml.partition.pipeline.staged_loss import StagedLoss
from jdml.rewrite.calls import Function, with_rewritten_jaxpr
from jdml.rewrite.chunking.chunked_region import ChunkedRegion
from jdml.rewrite.chunking.editable_jaxpr import EditableJaxpr
from jdml.rewrite.chunking.loop import ChunkLoop, choose_slice_count, find_uncombinable_output
from jdml.rewrite.chunking.regions import HUGE_RATIO, HugeArrayRegion, get_matmul_input_sizes
from jdml.rewrite.chunking.slice_hoisting import hoist_slice
from jdml.sharding.layer_scan import is_scan_overridden
from jdml.tracing.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import describe_location, get_dtype, get_shape, get_size, open_jaxpr

_ORDINARY_SIZE_RATIO = 4
"""Up to so many times the usual input of a matmul, no result is huge, not even an adapter's."""


class ChunkingSite(NamedTuple):
    """A huge array with its line, and its number of pieces; or 1, with the reason."""

    array: str
    num_chunks: int
    reason: str = ""


def in_pieces(loss_fn: Function, count: int = 16) -> Function:
    """Returns the same loss, which computes huge arrays such as logits and scores in pieces.

    A loop over the rows takes the place of a matmul whose result is far larger than its input, and
    of all that follows until the arrays are small again. The backward pass computes each piece
    again. Results, gradients and random bits do not change, except by rounding. An array stays
    whole unless its rows are proved independent. Apply this after :func:`fuse_attention`, which is
    faster where it applies, and before :func:`remat_blocks`.

    A matmul qualifies if its result has at least 12 times the elements of its input, also inside
    ``jit``, ``scan``, ``cond`` and ``jax.checkpoint``. These arrays stay whole:

    - one inside ``shard_map``, ``while_loop`` or a custom derivative;
    - one that the function, a scan or a checkpoint returns;
    - a mask or a bias that is passed into a scan or a checkpoint, and the random bits of another
      generator than JAX's default. The scores that use them are still computed in pieces.

    For a weight in 16 bits, up to 64 pieces add their gradients in 16 bits, and more pieces in
    float32. The result may not support forward-mode derivatives.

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
      count: About how many pieces the largest array has. Smaller arrays get pieces of that size.

    Raises:
      ValueError: the count is no positive integer, or the loss is a pipeline; or, when it is
        traced, the step has ``in_backward``.
    """
    check_int("in_pieces", "count", count)
    if isinstance(loss_fn, StagedLoss):
        raise ValueError("in_pieces: the loss is a pipeline; apply this before pipeline_layers.")
    if not callable(loss_fn):
        refuse("in_pieces", "loss_fn", loss_fn, "a function")
    return chunk_and_report(loss_fn, count, lambda sites: None)


def chunk_and_report(
    function: Function, count: int, report: Callable[[Sequence[ChunkingSite]], None]
) -> Function:
    """:func:`in_pieces`, which reports the huge arrays whenever it is traced."""

    def rewrite(jaxpr: ClosedJaxpr, is_weight: list[bool]) -> ClosedJaxpr:
        if is_scan_overridden():
            raise ValueError("in_pieces does not work with in_backward; leave out one of them.")
        arguments = zip(open_jaxpr(jaxpr).invars, is_weight, strict=True)
        top = EditableJaxpr(jaxpr, [x for x, flag in arguments if not flag])
        report(list(_chunk_all_regions(top, count)))
        return jax.make_jaxpr(top)(*jaxpr.in_avals) if top.is_changed else jaxpr

    return with_rewritten_jaxpr(function, rewrite)


def _chunk_all_regions(top: EditableJaxpr, count: int) -> Iterator[ChunkingSite]:
    inputs = [
        n
        for x in top.walk()
        for n in get_matmul_input_sizes(x.equations, x.find_data_dependents()).values()
    ]
    ordinary = _ORDINARY_SIZE_RATIO * statistics.median_low(inputs or [0])
    matmuls = (x for scope in top.walk() for x in _find_huge_matmuls(scope, ordinary))
    piece = math.ceil(max((get_size(x.outvars[0]) for x in matmuls), default=0) / count)
    for scope in top.walk():
        tried: set[JaxprEqn] = set()
        while left := [
            x for x in _find_huge_matmuls(scope, max(ordinary, piece)) if x not in tried
        ]:
            region = HugeArrayRegion(scope.equations, scope.outputs, left)
            if site := _chunk_region(scope, region, math.ceil(get_size(region.array) / piece)):
                tried.update(region.matmuls)
                yield site


def _find_huge_matmuls(scope: EditableJaxpr, above: int) -> Iterator[JaxprEqn]:
    for matmul, size in get_matmul_input_sizes(
        scope.equations, scope.find_data_dependents()
    ).items():
        if get_size(matmul.outvars[0]) >= max(HUGE_RATIO * size, above + 1):
            yield matmul


def _chunk_region(
    scope: EditableJaxpr, region: HugeArrayRegion, wanted: int
) -> ChunkingSite | None:
    """Replaces the region if it can. None says that a slice has moved instead."""
    shape = [size for size in get_shape(region.array) if size > 1]
    name = f"{get_dtype(region.array)}{shape} at {describe_location(region.matmuls[0])}"
    if not region.huge.isdisjoint(region.outputs) or not region.outputs:
        return ChunkingSite(name, 1, "an array of its size is returned, or passed to a callback")
    if (effect := scope.find_reordered_effect(region.outputs)) is not None:
        return ChunkingSite(
            name, 1, f"the {name_of(effect)} at {describe_location(effect)} would run too late"
        )
    data, numbers, obstacles = (
        scope.find_data_dependents(),
        IndexEvaluator(scope.equations, scope.constants),
        [],
    )
    for dim in region.rank_dims(data, wanted):
        count, width = choose_slice_count(region.get_split_length(dim, wanted), wanted)
        proved = ChunkedRegion(region, dim, count, numbers)
        obstacle = proved.find_obstacle(region.equations) or find_uncombinable_output(proved)
        if obstacle is None:
            loop = ChunkLoop(proved, width, data)
            scope.replace(region.outputs, loop, loop.inputs, like=region.matmuls[0])
            return ChunkingSite(name, loop.num_chunks)
        rows = proved.labels.get_form(obstacle.invars[0])
        if name_of(obstacle) == "slice" and hoist_slice(scope, region, dim, obstacle, rows):
            return None
        obstacles.append(obstacle)
    last = max(obstacles, key=region.equations.index, default=region.matmuls[0])
    return ChunkingSite(
        name, 1, f"the {name_of(last)} at {describe_location(last)} needs all its rows"
    )
