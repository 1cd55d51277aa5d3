"""Gives each micro-batch the random numbers that its samples get in the whole batch.

The loss is traced for the whole batch and for a micro-batch. A draw whose shape differs between the
two has a dim of samples, as a dropout mask or the noise of a diffusion model does. JAX's default
generator hashes the key with the index of each element, so a micro-batch can compute just its rows.
A draw without such a dim is the same in all micro-batches, as it is for all samples on one device.
"""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._internals.threefry import hashes_indices, rows_of_draw
from jdml.tracing.batch_splitting.random_ops import DRAW_PRIMITIVES
from jdml.tracing.dataflow import Labels, propagate_labels
from jdml.tracing.interpret import bind, bind_with_bodies, evaluate
from jdml.tracing.primitives import OpKind, get_op_kind, is_checkpoint, name_of
from jdml.tracing.walk import (
    AnyJaxpr,
    get_bodies,
    get_shape,
    rewrite_jaxpr,
    source_line,
    walk_equations,
)

_GLOBAL_SHAPE_PARAM = "whole_shape"
"""An added parameter of the draws that have a dim of samples."""

Shapes = list[tuple[int, ...]]


def get_draw_shapes(jaxpr: AnyJaxpr) -> Shapes:
    """The shape of every draw, at any depth."""
    return [
        tuple(x.params["shape"]) for x in walk_equations(jaxpr) if name_of(x) in DRAW_PRIMITIVES
    ]


def check_folded_keys(whole: ClosedJaxpr, micro: ClosedJaxpr, is_sample: Sequence[bool]) -> None:
    """Refuses keys that number the samples from 0, which each micro-batch would do again."""

    def folded(jaxpr: AnyJaxpr) -> list[JaxprEqn]:
        found = []

        def rule(equation: JaxprEqn, operands: list[Labels]) -> None:
            if name_of(equation) == "random_fold_in" and not any(operands):
                found.append(equation)

        propagate_labels(jaxpr, [frozenset({"samples"} if x else ()) for x in is_sample], rule)
        return found

    for large, small in zip(folded(whole), folded(micro), strict=False):
        if get_shape(large.invars[1]) != get_shape(small.invars[1]):
            raise ValueError(
                f"pipeline: the fold_in at {source_line(small)} numbers the samples, so all "
                "micro-batches would get the same keys. Use jax.random.split(key, len(batch))."
            )


def slice_global_draws(
    jaxpr: ClosedJaxpr, whole_shapes: Shapes, axis_names: Sequence[str]
) -> ClosedJaxpr:
    """A micro-batch's jaxpr, whose draws are rows of those with ``whole_shapes``.

    Its last argument holds the positions of the micro-batch's samples in the whole batch.
    """
    shapes = get_draw_shapes(jaxpr)
    if shapes == whole_shapes:
        return jaxpr
    if list(map(len, shapes)) != list(map(len, whole_shapes)):
        raise ValueError(
            f"pipeline: the loss draws random numbers {len(whole_shapes)} times for the batch, but "
            f"{len(shapes)} times or in other ranks for a micro-batch. Draw those of all samples "
            "at once, without a Python loop over the samples."
        )
    remaining = iter(whole_shapes)

    def marked(equation: JaxprEqn) -> list[JaxprEqn]:
        if (
            name_of(equation) in DRAW_PRIMITIVES
            and (whole := next(remaining)) != equation.params["shape"]
        ):
            return [equation.replace(params=equation.params | {_GLOBAL_SHAPE_PARAM: whole})]
        return [equation]

    with_marks = rewrite_jaxpr(jaxpr, marked)
    axes = [(name, 1) for name in axis_names]
    return jax.make_jaxpr(
        lambda *xs: _evaluate_with_sliced_draws(with_marks, xs[-1], *xs), axis_env=axes
    )(*jaxpr.in_avals)


def _evaluate_with_sliced_draws(
    jaxpr: AnyJaxpr, positions: jax.Array, *arguments: Any
) -> list[Any]:
    """Evaluates a jaxpr; calls and loops with a marked draw are traced again."""

    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if _GLOBAL_SHAPE_PARAM in equation.params:
            return [_draw_slice(equation, operands[0], positions)]
        inner = [body.jaxpr for body in get_bodies(equation)]
        if not any(_GLOBAL_SHAPE_PARAM in x.params for body in inner for x in walk_equations(body)):
            return None
        functions = [
            functools.partial(_evaluate_with_sliced_draws, body, positions) for body in inner
        ]
        if name_of(equation) in ("jit", "call", "closed_call", "eval_jaxpr"):
            return functions[0](*operands)
        if is_checkpoint(equation) or get_op_kind(equation) in (OpKind.COND, OpKind.SCAN):
            return bind_with_bodies(equation, functions, operands)
        raise ValueError(
            f"pipeline: the {name_of(equation)} at {source_line(equation)} draws random numbers "
            "for each sample, which a micro-batch cannot repeat there. Draw them before that call."
        )

    return evaluate(jaxpr, arguments, rule)


def _draw_slice(equation: JaxprEqn, key: jax.Array, positions: jax.Array) -> jax.Array:
    """The part of the whole batch's draw that belongs to the samples at these positions."""
    params = dict(equation.params)
    whole, shape = params.pop(_GLOBAL_SHAPE_PARAM), params["shape"]
    indices = {}
    for dim, (size, whole_size) in enumerate(zip(shape, whole, strict=True)):
        if size != whole_size:  # the dim may be merged with later ones, as [samples × tokens] is
            each = -(-size // len(positions))
            within = jnp.arange(each, dtype=positions.dtype)
            indices[dim] = (positions[:, None] * each + within).ravel()[:size]
    if hashes_indices(key):
        return rows_of_draw(equation, key, whole, indices)
    (drawn,) = bind(equation, [key], params | {"shape": whole})  # most numbers are dropped
    for dim, index in indices.items():
        drawn = drawn[(*[slice(None)] * (key.ndim + dim), index)]
    return drawn
