"""Puts a loop in the place of each huge array that is proved, and reports the others."""

import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._checks import check_int, refuse
from jdml.partition.pipeline.staged import StagedLoss
from jdml.rewrite.calls import Function, with_rewritten_jaxpr
from jdml.rewrite.pieces.loop import Loop, cannot_combine, share_out
from jdml.rewrite.pieces.proved import Proved
from jdml.rewrite.pieces.regions import GROWTH, Region, input_sizes
from jdml.rewrite.pieces.scope import Scope
from jdml.rewrite.pieces.slices import slice_earlier
from jdml.sharding.layer_scan import is_taken_over
from jdml.tracing.primitives import name_of
from jdml.tracing.rows.numbers import Numbers
from jdml.tracing.walk import dtype_of, line_of, open_jaxpr, shape_of, size_of

_ORDINARY = 4
"""Up to so many times the usual input of a matmul, no result is huge, not even an adapter's."""


class Site(NamedTuple):
    """A huge array with its line, and its number of pieces; or 1, with the reason."""

    array: str
    pieces: int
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
    return reporting_pieces(loss_fn, count, lambda sites: None)


def reporting_pieces(
    function: Function, count: int, report: Callable[[Sequence[Site]], None]
) -> Function:
    """:func:`in_pieces`, which reports the huge arrays whenever it is traced."""

    def rewrite(jaxpr: ClosedJaxpr, is_weight: list[bool]) -> ClosedJaxpr:
        if is_taken_over():
            raise ValueError("in_pieces does not work with in_backward; leave out one of them.")
        arguments = zip(open_jaxpr(jaxpr).invars, is_weight, strict=True)
        top = Scope(jaxpr, [x for x, flag in arguments if not flag])
        report(list(_cut_all(top, count)))
        return jax.make_jaxpr(top)(*jaxpr.in_avals) if top.is_changed else jaxpr

    return with_rewritten_jaxpr(function, rewrite)


def _cut_all(top: Scope, count: int) -> Iterator[Site]:
    inputs = [n for x in top.nested() for n in input_sizes(x.equations, x.with_data()).values()]
    ordinary = _ORDINARY * statistics.median_low(inputs or [0])
    matmuls = (x for scope in top.nested() for x in _huge_matmuls(scope, ordinary))
    piece = math.ceil(max((size_of(x.outvars[0]) for x in matmuls), default=0) / count)
    for scope in top.nested():
        tried: set[JaxprEqn] = set()
        while left := [x for x in _huge_matmuls(scope, max(ordinary, piece)) if x not in tried]:
            region = Region(scope.equations, scope.outputs, left)
            if site := _cut(scope, region, math.ceil(size_of(region.array) / piece)):
                tried.update(region.matmuls)
                yield site


def _huge_matmuls(scope: Scope, above: int) -> Iterator[JaxprEqn]:
    for matmul, size in input_sizes(scope.equations, scope.with_data()).items():
        if size_of(matmul.outvars[0]) >= max(GROWTH * size, above + 1):
            yield matmul


def _cut(scope: Scope, region: Region, wanted: int) -> Site | None:
    """Replaces the region if it can. None says that a slice has moved instead."""
    shape = [size for size in shape_of(region.array) if size > 1]
    name = f"{dtype_of(region.array)}{shape} at {line_of(region.matmuls[0])}"
    if not region.huge.isdisjoint(region.outputs) or not region.outputs:
        return Site(name, 1, "an array of its size is returned, or passed to a callback")
    if (effect := scope.overtaken_effect(region.outputs)) is not None:
        return Site(name, 1, f"the {name_of(effect)} at {line_of(effect)} would run too late")
    data, numbers, obstacles = scope.with_data(), Numbers(scope.equations, scope.constants), []
    for dim in region.dims(data, wanted):
        count, width = share_out(region.length(dim, wanted), wanted)
        proved = Proved(region, dim, count, numbers)
        obstacle = proved.obstacle(region.equations) or cannot_combine(proved)
        if obstacle is None:
            loop = Loop(proved, width, data)
            scope.replace(region.outputs, loop, loop.inputs, like=region.matmuls[0])
            return Site(name, loop.count)
        rows = proved.labels.form_of(obstacle.invars[0])
        if name_of(obstacle) == "slice" and slice_earlier(scope, region, dim, obstacle, rows):
            return None
        obstacles.append(obstacle)
    last = max(obstacles, key=region.equations.index, default=region.matmuls[0])
    return Site(name, 1, f"the {name_of(last)} at {line_of(last)} needs all its rows")
