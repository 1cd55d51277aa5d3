"""Finds the optimizer's matrix operations in a function, and has ``rewrite`` divide them."""

import functools
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.step_passes.whole_matrices.operations import get_matrix_sizes
from jdml.compiler.step_passes.whole_matrices.rewrite import (
    WholeMatrixPass,
    can_distribute_matrices,
)
from jdml.tracing.call import trace_call
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_name_stack, walk_equation_paths


def find_matrix_operations(jaxpr: Jaxpr, scope: str = "") -> set[JaxprEqn]:
    """Returns the matrix operations in a named scope, and the equations that enclose them."""
    operations: set[JaxprEqn] = set()
    for path in walk_equation_paths(jaxpr):
        is_wanted = get_matrix_sizes(path[-1]) and any(scope in get_name_stack(x) for x in path)
        if is_wanted and OpKind.SHARD_MAP not in map(get_op_kind, path):
            operations.update(path)
    return operations


class MatrixSettings(NamedTuple):
    """The arguments of ``WholeMatrixPass`` for a function that is not yet traced.

    ``specs`` are those of the first leaves of the function's arguments. By default the function is
    only the optimizer's update, so all its matrix operations count.
    """

    mesh: Mesh
    specs: PyTree
    find_operations: Callable[[Jaxpr], Collection[JaxprEqn]] = find_matrix_operations
    slow_axes: Collection[str] = ()
    wrap: Callable[[Callable[..., list[Any]]], Callable[..., list[Any]]] = lambda function: function


def with_whole_matrices(
    function: Callable[..., PyTree], settings: MatrixSettings
) -> Callable[..., PyTree]:
    """Returns an equivalent function that divides its matrix operations among the devices."""

    def step(*arguments: PyTree) -> PyTree:
        if not can_distribute_matrices(settings.mesh):
            return function(*arguments)
        # JAX caches this trace and copies its equations, which is much faster than evaluating them.
        inlined = jax.jit(functools.partial(function), inline=True)
        traced = trace_call(inlined, *arguments)
        operations = settings.find_operations(traced.jaxpr)
        if not operations:
            return inlined(*arguments)
        rewrite = WholeMatrixPass(settings.mesh, operations, settings.slow_axes, settings.wrap)
        specs = jax.tree.leaves(settings.specs)
        specs += [None] * (len(traced.inputs) - len(specs))
        return traced.rebuild(rewrite.evaluate(traced.jaxpr, specs, *traced.inputs))

    return step
