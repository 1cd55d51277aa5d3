"""Gives each worker its own per-example random numbers, although all store the same keys."""

import dataclasses
from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml.aggregate.description import METHOD_SCOPE
from jdml.custom_step.analysis import StepAnalysis
from jdml.custom_step.gradient_call import gradient_p
from jdml.tracing.interpret import trace_replacement
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_shape, rewrite_jaxpr
from jdml.train.step.assembly import WORKERS

_DRAWS = ("random_bits", "random_gamma", "random_poisson")
"""The primitives that draw numbers from the keys in their first operand."""


def find_per_example_draws(analysis: StepAnalysis, in_loss: bool) -> set[tuple[int, ...]]:
    """Returns the shapes of the random arrays with a batch dim.

    Outside of the losses, a weight's shape is left out: the optimizer may draw noise of that shape,
    which must be equal on all workers.
    """
    draws = [x.results[0] for x in analysis.graph.nodes if x.name in _DRAWS]
    pairs = zip(draws, analysis.find_batch_dims(draws), strict=True)
    shapes = {x.shape for x, dim in pairs if dim is not None}
    return shapes if in_loss else shapes - {analysis.leaves[i].shape for i in analysis.weights}


def _fold_in_worker(jaxpr: ClosedJaxpr, shapes: Collection[tuple[int, ...]]) -> ClosedJaxpr:
    """Folds the worker's index into the keys of the draws with these shapes.

    The workers then use different dropout masks and noise, although they store the same keys.
    Draws inside a method, such as PowerSGD's, must be equal on all workers, and are not changed.
    """

    def is_skipped(equation: JaxprEqn) -> bool:
        is_in_method = METHOD_SCOPE in str(equation.source_info.name_stack)
        return is_in_method or get_op_kind(equation) is OpKind.SHARD_MAP

    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        is_draw = get_primitive_name(equation) in _DRAWS and not is_skipped(equation)
        if not is_draw or get_shape(equation.outvars[0]) not in shapes:
            return [equation]

        def draw(keys: jax.Array, *others: Any) -> jax.Array:
            index = jax.lax.axis_index(WORKERS)
            fold_in = jnp.vectorize(lambda key: jax.random.fold_in(key, index))
            return equation.primitive.bind(fold_in(keys), *others, **equation.params)

        return trace_replacement(draw, equation)

    return rewrite_jaxpr(jaxpr, replace, skip=is_skipped)


def with_independent_draws(jaxpr: ClosedJaxpr, analysis: StepAnalysis) -> ClosedJaxpr:
    """Gives each worker its own per-example draws, in a step and in its losses."""
    in_losses = find_per_example_draws(analysis, in_loss=True)

    def rewrite_loss(equation: JaxprEqn) -> list[JaxprEqn]:
        if equation.primitive is not gradient_p:
            return [equation]
        loss = equation.params["loss"]
        loss = dataclasses.replace(loss, jaxpr=_fold_in_worker(loss.jaxpr, in_losses))
        return [equation.replace(params={"loss": loss})]

    jaxpr = rewrite_jaxpr(jaxpr, rewrite_loss)
    return _fold_in_worker(jaxpr, find_per_example_draws(analysis, in_loss=False))
