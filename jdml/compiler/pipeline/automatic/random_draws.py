"""Gives each pipeline micro-batch the random numbers that its examples get in the global batch.

Otherwise all micro-batches would draw the same dropout mask or diffusion noise from the same key.
The loss is traced for both batch sizes, and a random draw whose shape differs between the traces is
rewritten::

    bits(key, (micro_batch_size, d))              # before
    bits(key, (global_batch_size, d))[positions]  # after

``positions`` holds the indices of the micro-batch's examples. JAX's default generator hashes the
key with each element's index, so only the selected rows are computed. Other generators draw the
full array. A draw without a batch dim is left unchanged, since all examples share it on one device
too. A draw that cannot be rewritten raises ``ValueError``.
"""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml._internals.threefry import hashes_indices, random_bits_for_rows
from jdml.compiler.analysis.batch_splitting.random_ops import DRAW_PRIMITIVES
from jdml.tracing.dataflow import Labels, propagate_labels
from jdml.tracing.interpret import bind, bind_with_bodies, evaluate
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, is_checkpoint
from jdml.tracing.walk import get_bodies, get_shape, rewrite_jaxpr, source_line, walk_equations

_GLOBAL_SHAPE_PARAM = "whole_shape"
"""A temporary equation parameter that marks a draw with its shape for the global batch."""

Shapes = list[tuple[int, ...]]


def get_draw_shapes(jaxpr: Jaxpr) -> Shapes:
    """Returns the shape of every random draw, including those in nested jaxprs."""
    return [
        tuple(x.params["shape"])
        for x in walk_equations(jaxpr)
        if get_primitive_name(x) in DRAW_PRIMITIVES
    ]


def check_folded_keys(global_jaxpr: Jaxpr, micro_jaxpr: Jaxpr, is_sample: Sequence[bool]) -> None:
    """Rejects per-example keys made by folding ``arange(batch_size)`` into a key.

    Every micro-batch would count from 0 again and get the same keys. ``is_sample`` flags the inputs
    of the jaxprs that have a batch dim.
    """

    def find_batch_independent_folds(jaxpr: Jaxpr) -> list[JaxprEqn]:
        folds = []

        def rule(equation: JaxprEqn, operands: list[Labels]) -> None:
            if get_primitive_name(equation) == "random_fold_in" and not any(operands):
                folds.append(equation)

        # Label whatever depends on the batch. `rule` sees the labels of each operand.
        propagate_labels(jaxpr, [frozenset({"samples"} if x else ()) for x in is_sample], rule)
        return folds

    for large, small in zip(
        find_batch_independent_folds(global_jaxpr),
        find_batch_independent_folds(micro_jaxpr),
        strict=False,
    ):
        if get_shape(large.invars[1]) != get_shape(small.invars[1]):
            raise ValueError(
                f"pipeline: the fold_in at {source_line(small)} uses sample indices, so all "
                "micro-batches would get the same keys. Use jax.random.split(key, len(batch))."
            )


def slice_global_draws(jaxpr: Jaxpr, global_shapes: Shapes, axis_names: Sequence[str]) -> Jaxpr:
    """Rewrites a micro-batch's jaxpr so that its draws are slices of the global batch's draws.

    Args:
      jaxpr: The traced loss. Its last input holds the examples' positions in the global batch.
      global_shapes: The result of :func:`get_draw_shapes` for the global batch.
      axis_names: The axes that the loss may use in collectives.
    """
    shapes = get_draw_shapes(jaxpr)
    if shapes == global_shapes:
        return jaxpr
    if list(map(len, shapes)) != list(map(len, global_shapes)):
        raise ValueError(
            f"pipeline: the loss draws random numbers {len(global_shapes)} times for the batch, "
            f"but {len(shapes)} times or with different ranks for a micro-batch. Draw them for all "
            "samples at once, without a Python loop over the samples."
        )
    remaining = iter(global_shapes)

    def mark_draw(equation: JaxprEqn) -> list[JaxprEqn]:
        if (
            get_primitive_name(equation) in DRAW_PRIMITIVES
            and (global_shape := next(remaining)) != equation.params["shape"]
        ):
            return [equation.replace(params=equation.params | {_GLOBAL_SHAPE_PARAM: global_shape})]
        return [equation]

    with_marks = rewrite_jaxpr(jaxpr, mark_draw)
    axes = [(name, 1) for name in axis_names]
    return jax.make_jaxpr(
        lambda *xs: _evaluate_with_sliced_draws(with_marks, xs[-1], *xs), axis_env=axes
    )(*jaxpr.in_avals)


def _evaluate_with_sliced_draws(jaxpr: Jaxpr, positions: jax.Array, *arguments: Any) -> list[Any]:
    """Evaluates a jaxpr, slicing marked draws and retracing the calls and loops around them."""

    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if _GLOBAL_SHAPE_PARAM in equation.params:
            return [_draw_slice(equation, operands[0], positions)]
        inner = [body.jaxpr for body in get_bodies(equation)]
        if not any(_GLOBAL_SHAPE_PARAM in x.params for body in inner for x in walk_equations(body)):
            return None
        functions = [
            functools.partial(_evaluate_with_sliced_draws, body, positions) for body in inner
        ]
        if get_primitive_name(equation) in ("jit", "eval_jaxpr"):
            return functions[0](*operands)
        if is_checkpoint(equation) or get_op_kind(equation) in (OpKind.COND, OpKind.SCAN):
            return bind_with_bodies(equation, functions, operands)
        raise ValueError(
            f"pipeline: the {get_primitive_name(equation)} at {source_line(equation)} draws random "
            "numbers for each sample, which a micro-batch cannot repeat there. Draw them before "
            "that call."
        )

    return evaluate(jaxpr, arguments, rule)


def _draw_slice(equation: JaxprEqn, key: jax.Array, positions: jax.Array) -> jax.Array:
    """Returns the slice of the global draw that belongs to the examples at ``positions``."""
    params = dict(equation.params)
    global_shape, shape = params.pop(_GLOBAL_SHAPE_PARAM), params["shape"]
    indices = {}  # dim -> the indices to take from the global draw
    for dim, (size, global_size) in enumerate(zip(shape, global_shape, strict=True)):
        if size != global_size:
            # The batch dim may be merged with later dims, as in [batch × tokens].
            per_example = -(-size // len(positions))  # rounded up
            offsets = jnp.arange(per_example, dtype=positions.dtype)
            indices[dim] = (positions[:, None] * per_example + offsets).ravel()[:size]
    if hashes_indices(key):
        return random_bits_for_rows(equation, key, global_shape, indices)
    # Other generators must draw the full array, most of which is then discarded.
    (drawn,) = bind(equation, [key], params | {"shape": global_shape})
    for dim, index in indices.items():
        drawn = drawn[(*[slice(None)] * (key.ndim + dim), index)]
    return drawn
