"""Traces a jaxpr again, with some of its arrays computed as terms."""

import collections
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.sharding.partial_gradients.arrays import (
    are_axes_manual,
    cast_to_varying,
    constrain_partials,
    make_equal_partials,
    sum_partials,
)
from jdml.sharding.partial_gradients.flow import ReductionPlan
from jdml.sharding.partial_gradients.sources import PartialSumSource
from jdml.sharding.xla_workarounds.sharding_estimate import Axes
from jdml.tracing.graph import DataflowGraph, GraphArray, GraphNode, GraphScope
from jdml.tracing.interpret import bind, evaluate
from jdml.tracing.primitives import OpKind, get_op_kind, name_of
from jdml.tracing.walk import AnyJaxpr, get_bodies, get_scan_counts, open_jaxpr, replace_body

ReduceFn = Callable[[GraphArray, jax.Array, Axes], jax.Array]
"""``(array, its terms, their axes)`` gives the array."""

_EquationPath = tuple[int, ...]
"""The identities of the calls and loops around an equation, and its own."""


@dataclasses.dataclass(frozen=True)
class PartialGradient:
    """The value of an array that is passed on as terms."""

    partials: jax.Array
    axes: Axes


class PartialGradientRewriter:
    """Evaluates the jaxpr of a graph.

    Args:
      graph: The graph.
      terms: Its arrays that are computed as terms.
      sources: How those of them are computed that come from no other terms.
      mesh: The mesh.
      summation: Sums the arrays of ``terms.summed``; by default exactly.
    """

    def __init__(
        self,
        graph: DataflowGraph,
        plan: ReductionPlan,
        sources: Mapping[GraphArray, PartialSumSource],
        mesh: Mesh,
        reduce_fn: ReduceFn = lambda _, terms, axes: sum_partials(terms, axes),
    ) -> None:
        self._graph, self._plan, self._sources = graph, plan, sources
        self._mesh, self._reduce_fn = mesh, reduce_fn
        self._partial_axes = plan.unreduced | plan.reduced
        self._nodes: dict[_EquationPath, list[GraphNode]] = collections.defaultdict(list)
        self._changed_paths: set[_EquationPath] = set()
        for node in graph.nodes:
            path = tuple(map(id, node.equations))
            self._nodes[path].append(node)
            if any(x in self._partial_axes for x in (*node.operands, *node.results)):
                self._changed_paths.update(path[: depth + 1] for depth in range(len(path)))

    def __call__(self, *arguments: Any) -> list[Any]:
        """The graph's results; those that are wanted as terms, and can be, are :class:`Kept`."""
        return self._evaluate(self._graph.jaxpr, arguments, self._graph.scope, ())

    def make_jaxpr(self) -> ClosedJaxpr:
        """The new jaxpr, if all results are whole."""
        old = self._graph.jaxpr
        return jax.make_jaxpr(self)(*old.in_avals) if self._partial_axes else old

    def _evaluate(
        self, jaxpr: AnyJaxpr, arguments: Sequence[Any], scope: GraphScope, path: _EquationPath
    ) -> list[Any]:
        numbers = {id(equation): number for number, equation in enumerate(jaxpr.eqns)}

        def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
            own, number = (*path, id(equation)), numbers[id(equation)]
            if own not in self._changed_paths:
                return bind(equation, list(map(reduce_if_partial, operands)))
            # The last nodes of a call or a loop are the links to its results.
            arrays = [array for node in self._nodes[own] for array in node.results]
            arrays = arrays[len(arrays) - len(equation.outvars) :]
            scopes = [scope.inner.get((number, x.name, x.branch)) for x in get_bodies(equation)]
            if scopes and all(scopes):
                results = self._evaluate_control_flow(equation, operands, arrays, scopes, own)
            else:
                results = self._evaluate_operation(equation, operands, arrays)
            return list(map(self._reduce_if_planned, arrays, results))

        return evaluate(jaxpr, arguments, rule)

    def _reduce_if_planned(self, array: GraphArray, value: Any) -> Any:
        if isinstance(value, PartialGradient) and array in self._plan.reduced:
            return self._reduce_fn(array, value.partials, value.axes)
        return value

    def _convert(self, axes: Axes | None, value: Any) -> Any:
        """The array of terms along these axes, or the whole array for None."""
        if axes is None:
            return reduce_if_partial(value)
        return (
            value.partials
            if isinstance(value, PartialGradient)
            else make_equal_partials(value, axes, self._mesh)
        )

    # Operations without bodies

    def _evaluate_operation(
        self, equation: JaxprEqn, operands: list[Any], arrays: Sequence[GraphArray]
    ) -> list[Any]:
        first = next((x for x in arrays if x in self._partial_axes), None)
        if first is None:
            return bind(equation, list(map(reduce_if_partial, operands)))
        axes = self._partial_axes[first]
        if first in self._sources:
            return [
                PartialGradient(
                    self._sources[first].function(*map(reduce_if_partial, operands)), axes
                )
            ]
        if name_of(equation) == "optimization_barrier":  # it passes each operand on by itself
            of_each = list(map(self._partial_axes.get, arrays))
            return list(
                map(
                    _wrap_partials,
                    of_each,
                    bind(equation, list(map(self._convert, of_each, operands))),
                )
            )
        dims = [0 if i in self._plan.linear_operands[first] else None for i in range(len(operands))]
        operands = [
            cast_to_varying(reduce_if_partial(x), axes) if dim is None else self._convert(axes, x)
            for x, dim in zip(operands, dims, strict=True)
        ]
        return [
            PartialGradient(x, axes)
            for x in self._map_over_partials(equation, operands, dims, axes)
        ]

    def _map_over_partials(
        self, equation: JaxprEqn, operands: list[Any], dims: list[int | None], axes: Axes
    ) -> list[Any]:
        name, params = name_of(equation), equation.params
        if name == "sharding_constraint":
            return [constrain_partials(operands[0], axes, self._mesh, params["sharding"].spec)]
        # vmap may turn these into a gather and a scatter, which XLA's partitioner handles worse.
        if name in ("dynamic_slice", "dynamic_update_slice") and None in dims:
            start = dims.index(None)
            operands = [*operands[:start], jnp.zeros_like(operands[start]), *operands[start:]]
            if name == "dynamic_slice":
                params = {**params, "slice_sizes": (len(operands[0]), *params["slice_sizes"])}
            return bind(equation, operands, params)
        split_by = None if are_axes_manual(axes) else axes
        return jax.vmap(lambda *own: bind(equation, own), dims, spmd_axis_name=split_by)(*operands)

    # Calls, loops, branches and regions

    def _evaluate_control_flow(
        self,
        equation: JaxprEqn,
        operands: list[Any],
        arrays: Sequence[GraphArray],
        scopes: Sequence[Any],
        path: _EquationPath,
    ) -> list[Any]:
        """Traces each body again; an argument or a result is terms where the graph's array is."""
        kind, params = get_op_kind(equation), equation.params
        of_bodies = [list(map(self._plan.unreduced.get, scope.arguments)) for scope in scopes]
        of_operands, of_results = of_bodies[0], list(map(self._partial_axes.get, arrays))
        stacked_operands, stacked_results = len(operands), len(arrays)
        if kind is OpKind.COND:
            of_operands = [None, *of_operands]
        elif kind is OpKind.WHILE:
            by_name = dict(zip((x.name for x in get_bodies(equation)), of_bodies, strict=True))
            of_condition, of_body = by_name["cond_jaxpr"], by_name["body_jaxpr"]
            of_operands = of_condition[: params["cond_nconsts"]] + of_body
            of_results = of_body[params["body_nconsts"] :]
        elif kind is OpKind.SCAN:
            num_constants, stacked_results = get_scan_counts(equation)
            stacked_operands = num_constants + stacked_results
            of_results[:stacked_results] = of_operands[num_constants:stacked_operands]

        operands = list(map(self._convert, of_operands, operands))
        if kind is OpKind.SHARD_MAP:
            function = self._make_body_fn(params["jaxpr"], scopes[0], path, of_operands, of_results)
            results = _rebuild_shard_map(equation, function, of_operands, of_results)(*operands)
            return list(map(_wrap_partials, of_results, results))
        for body, scope, of_arguments in zip(get_bodies(equation), scopes, of_bodies, strict=True):
            returned = [None] if body.name == "cond_jaxpr" else of_results
            function = self._make_body_fn(body.jaxpr, scope, path, of_arguments, returned)
            variables = open_jaxpr(body.jaxpr).invars
            new = jax.make_jaxpr(function)(*map(self._get_argument_aval, of_arguments, variables))
            is_closed = isinstance(body.jaxpr, ClosedJaxpr)
            equation = replace_body(equation, body._replace(jaxpr=new if is_closed else new.jaxpr))
        # A scan runs over dim 0, so the terms of what it stacks lie in dim 1.
        operands = _swap_leading_dims(operands, of_operands, stacked_operands)
        results = _swap_leading_dims(bind(equation, operands), of_results, stacked_results)
        return list(map(_wrap_partials, of_results, results))

    def _make_body_fn(
        self,
        jaxpr: AnyJaxpr,
        scope: GraphScope,
        path: _EquationPath,
        argument_axes: Sequence[Axes | None],
        result_axes: Sequence[Axes | None],
    ) -> Callable[..., list[Any]]:
        def placed(axes: Axes | None, value: Any) -> Any:
            """XLA would be free to replicate what a loop or a branch passes on."""
            value = self._convert(axes, value)
            return value if axes is None else constrain_partials(value, axes, self._mesh)

        def body(*arguments: Any) -> list[Any]:
            results = self._evaluate(
                jaxpr, list(map(_wrap_partials, argument_axes, arguments)), scope, path
            )
            return list(map(placed, result_axes, results))

        return body

    def _get_argument_aval(self, axes: Axes | None, variable: Any) -> Any:
        if axes is None:
            return variable.aval
        return jax.make_jaxpr(lambda x: self._convert(axes, x))(variable.aval).out_avals[0]


def reduce_if_partial(value: Any) -> Any:
    """The whole array. Inside a rewrite, only results that nothing needs and effects sum here."""
    return sum_partials(value.partials, value.axes) if isinstance(value, PartialGradient) else value


def _wrap_partials(axes: Axes | None, value: Any) -> Any:
    return value if axes is None else PartialGradient(value, axes)


def _swap_leading_dims(values: Sequence[Any], axes: Sequence[Axes | None], start: int) -> list[Any]:
    """The values, of which the terms from ``start`` on have their first two dims exchanged."""
    return [
        jnp.swapaxes(x, 0, 1) if i >= start and axes[i] is not None else x
        for i, x in enumerate(values)
    ]


def _rebuild_shard_map(
    equation: JaxprEqn,
    body: Callable[..., list[Any]],
    operand_axes: Sequence[Axes | None],
    result_axes: Sequence[Axes | None],
) -> Callable[..., Any]:
    params = equation.params

    def spec(axes: Axes | None, old: P) -> P:
        if axes is None:
            return old
        is_split = not are_axes_manual(axes) and set(axes) <= set(params["newly_manual_axes"])
        return P(axes if is_split else None, *old)

    return jax.shard_map(
        lambda *shards: tuple(body(*shards)),
        mesh=params["mesh"],
        in_specs=tuple(map(spec, operand_axes, params["in_specs"])),
        out_specs=tuple(map(spec, result_axes, params["out_specs"])),
        axis_names=params["newly_manual_axes"],
        check_vma=params["check_vma"],
    )
