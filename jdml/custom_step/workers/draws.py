"""Gives each worker its own per-example random numbers.

Under ``jdml.jit(workers=)`` all workers store the same keys, and would draw the same dropout masks.
This pass rewrites the step's jaxpr::

    mask = bernoulli(key, 0.9, activations.shape)    # has a batch dim: key = fold_in(key, worker)
    noise = normal(key, gradient.shape)              # has none: equal on all workers

The dataflow decides which draws have a batch dim, so the two may have the same shape. Draws inside
a distributed algorithm, such as PowerSGD, or inside a ``shard_map`` are never changed.
"""

import itertools
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.aggregate.description import METHOD_SCOPE
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.equation_paths import EquationPath, replace_at_paths, walk_paths
from jdml.custom_step.gradient_call import gradient_p
from jdml.sharding.mesh import WORKERS
from jdml.tracing.components import group_by
from jdml.tracing.interpret import trace_replacement
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_name_stack, get_shape

_DRAWS = ("random_bits", "random_gamma", "random_poisson")
"""The primitives that draw numbers from the keys in their first operand."""


def with_independent_draws(jaxpr: Jaxpr, analysis: StepAnalysis) -> Jaxpr:
    """Gives each worker its own per-example draws, in a step and in its losses."""
    return replace_at_paths(jaxpr, find_per_example_draws(jaxpr, analysis), fold_in_worker)


def find_per_example_draws(jaxpr: Jaxpr, analysis: StepAnalysis) -> set[EquationPath]:
    """Returns the draws with a batch dim in ``jaxpr``, which is any trace of the analyzed step.

    The n-th draw of a shape in that trace corresponds to the n-th of that shape in the analysis.
    """
    analyzed_per_example = _find_in_analysis(analysis)
    if not analyzed_per_example:
        return set()
    analyzed_draws = _list_draws_by_shape(analysis.graph.jaxpr)
    weight_shapes = {analysis.leaves[index].shape for index in analysis.weights}
    per_example: set[EquationPath] = set()
    for shape, draws in _list_draws_by_shape(jaxpr).items():
        is_per_example = [draw in analyzed_per_example for draw in analyzed_draws.get(shape, ())]
        if not any(is_per_example):
            continue
        # The counts differ if a model runs other code on a mesh, or if a backward pass redraws.
        if len(draws) == len(is_per_example):
            per_example.update(itertools.compress(draws, is_per_example))
        elif all(is_per_example) or shape not in weight_shapes:
            per_example.update(draws)
        else:  # A draw outside of the losses may be the optimizer's.
            per_example.update(filter(_is_in_loss, draws))
    return per_example


def _find_in_analysis(analysis: StepAnalysis) -> set[EquationPath]:
    """Returns the draws with a batch dim in the jaxpr of the analysis's graph."""
    nodes = [node for node in analysis.graph.nodes if node.name in _DRAWS]
    batch_dims = analysis.find_batch_dims([node.results[0] for node in nodes])
    return {node.equations for node, dim in zip(nodes, batch_dims, strict=True) if dim is not None}


def list_draws(jaxpr: Jaxpr) -> list[EquationPath]:
    """Returns the draws that may get other keys, in program order."""
    draws = (path for path in walk_paths(jaxpr) if get_primitive_name(path[-1]) in _DRAWS)
    return [path for path in draws if not any(map(_keeps_its_keys, path))]


def _list_draws_by_shape(jaxpr: Jaxpr) -> dict[tuple[int, ...], list[EquationPath]]:
    return group_by(list_draws(jaxpr), lambda path: get_shape(path[-1].outvars[0]))


def _keeps_its_keys(equation: JaxprEqn) -> bool:
    return METHOD_SCOPE in get_name_stack(equation) or get_op_kind(equation) is OpKind.SHARD_MAP


def _is_in_loss(path: EquationPath) -> bool:
    return any(equation.primitive is gradient_p for equation in path)


def fold_in_worker(equation: JaxprEqn) -> list[JaxprEqn]:
    """Returns the replacement of a draw, with a different key on each worker."""

    def draw(keys: jax.Array, *others: Any) -> jax.Array:
        worker = jax.lax.axis_index(WORKERS)
        fold_in = jnp.vectorize(lambda key: jax.random.fold_in(key, worker))
        return equation.primitive.bind(fold_in(keys), *others, **equation.params)

    # The jit keeps the draw a single equation, as in the loss that the planner has analyzed.
    return trace_replacement(jax.jit(draw), equation)
