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

from jdml.sharding.guard.estimate import Axes
from jdml.sharding.terms.arrays import equal_terms, is_local, on_their_devices, total, varying
from jdml.sharding.terms.flow import Terms
from jdml.sharding.terms.sources import Source
from jdml.tracing.graph import Array, Graph, Node, Scope
from jdml.tracing.interpret import bind, evaluate
from jdml.tracing.primitives import Kind, kind_of, name_of
from jdml.tracing.walk import AnyJaxpr, bodies, open_jaxpr, scan_counts, with_body

Summation = Callable[[Array, jax.Array, Axes], jax.Array]
"""``(array, its terms, their axes)`` gives the array."""

_Path = tuple[int, ...]
"""The identities of the calls and loops around an equation, and its own."""


@dataclasses.dataclass(frozen=True)
class Kept:
    """The value of an array that is passed on as terms."""

    terms: jax.Array
    axes: Axes


class TermsRewriter:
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
        graph: Graph,
        terms: Terms,
        sources: Mapping[Array, Source],
        mesh: Mesh,
        summation: Summation = lambda _, terms, axes: total(terms, axes),
    ) -> None:
        self._graph, self._terms, self._sources = graph, terms, sources
        self._mesh, self._summation = mesh, summation
        self._computed = terms.kept | terms.summed
        self._nodes: dict[_Path, list[Node]] = collections.defaultdict(list)
        self._changed: set[_Path] = set()
        for node in graph.nodes:
            path = tuple(map(id, node.equations))
            self._nodes[path].append(node)
            if any(x in self._computed for x in (*node.operands, *node.results)):
                self._changed.update(path[: depth + 1] for depth in range(len(path)))

    def __call__(self, *arguments: Any) -> list[Any]:
        """The graph's results; those that are wanted as terms, and can be, are :class:`Kept`."""
        return self._evaluate(self._graph.jaxpr, arguments, self._graph.scope, ())

    def jaxpr(self) -> ClosedJaxpr:
        """The new jaxpr, if all results are whole."""
        old = self._graph.jaxpr
        return jax.make_jaxpr(self)(*old.in_avals) if self._computed else old

    def _evaluate(
        self, jaxpr: AnyJaxpr, arguments: Sequence[Any], scope: Scope, path: _Path
    ) -> list[Any]:
        numbers = {id(equation): number for number, equation in enumerate(jaxpr.eqns)}

        def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
            own, number = (*path, id(equation)), numbers[id(equation)]
            if own not in self._changed:
                return bind(equation, list(map(whole, operands)))
            # The last nodes of a call or a loop are the links to its results.
            arrays = [array for node in self._nodes[own] for array in node.results]
            arrays = arrays[len(arrays) - len(equation.outvars) :]
            scopes = [scope.inner.get((number, x.name, x.branch)) for x in bodies(equation)]
            if scopes and all(scopes):
                results = self._control_flow(equation, operands, arrays, scopes, own)
            else:
                results = self._operation(equation, operands, arrays)
            return list(map(self._summed_if_due, arrays, results))

        return evaluate(jaxpr, arguments, rule)

    def _summed_if_due(self, array: Array, value: Any) -> Any:
        if isinstance(value, Kept) and array in self._terms.summed:
            return self._summation(array, value.terms, value.axes)
        return value

    def _as(self, axes: Axes | None, value: Any) -> Any:
        """The array of terms along these axes, or the whole array for None."""
        if axes is None:
            return whole(value)
        return value.terms if isinstance(value, Kept) else equal_terms(value, axes, self._mesh)

    # Operations without bodies

    def _operation(
        self, equation: JaxprEqn, operands: list[Any], arrays: Sequence[Array]
    ) -> list[Any]:
        first = next((x for x in arrays if x in self._computed), None)
        if first is None:
            return bind(equation, list(map(whole, operands)))
        axes = self._computed[first]
        if first in self._sources:
            return [Kept(self._sources[first].function(*map(whole, operands)), axes)]
        if name_of(equation) == "optimization_barrier":  # it passes each operand on by itself
            of_each = list(map(self._computed.get, arrays))
            return list(map(_kept, of_each, bind(equation, list(map(self._as, of_each, operands)))))
        dims = [0 if i in self._terms.linear[first] else None for i in range(len(operands))]
        operands = [
            varying(whole(x), axes) if dim is None else self._as(axes, x)
            for x, dim in zip(operands, dims, strict=True)
        ]
        return [Kept(x, axes) for x in self._on_each_term(equation, operands, dims, axes)]

    def _on_each_term(
        self, equation: JaxprEqn, operands: list[Any], dims: list[int | None], axes: Axes
    ) -> list[Any]:
        name, params = name_of(equation), equation.params
        if name == "sharding_constraint":
            return [on_their_devices(operands[0], axes, self._mesh, params["sharding"].spec)]
        # vmap may turn these into a gather and a scatter, which XLA's partitioner handles worse.
        if name in ("dynamic_slice", "dynamic_update_slice") and None in dims:
            start = dims.index(None)
            operands = [*operands[:start], jnp.zeros_like(operands[start]), *operands[start:]]
            if name == "dynamic_slice":
                params = {**params, "slice_sizes": (len(operands[0]), *params["slice_sizes"])}
            return bind(equation, operands, params)
        split_by = None if is_local(axes) else axes
        return jax.vmap(lambda *own: bind(equation, own), dims, spmd_axis_name=split_by)(*operands)

    # Calls, loops, branches and regions

    def _control_flow(
        self,
        equation: JaxprEqn,
        operands: list[Any],
        arrays: Sequence[Array],
        scopes: Sequence[Any],
        path: _Path,
    ) -> list[Any]:
        """Traces each body again; an argument or a result is terms where the graph's array is."""
        kind, params = kind_of(equation), equation.params
        of_bodies = [list(map(self._terms.kept.get, scope.arguments)) for scope in scopes]
        of_operands, of_results = of_bodies[0], list(map(self._computed.get, arrays))
        stacked_operands, stacked_results = len(operands), len(arrays)
        if kind is Kind.COND:
            of_operands = [None, *of_operands]
        elif kind is Kind.WHILE:
            by_name = dict(zip((x.name for x in bodies(equation)), of_bodies, strict=True))
            of_condition, of_body = by_name["cond_jaxpr"], by_name["body_jaxpr"]
            of_operands = of_condition[: params["cond_nconsts"]] + of_body
            of_results = of_body[params["body_nconsts"] :]
        elif kind is Kind.SCAN:
            num_constants, stacked_results = scan_counts(equation)
            stacked_operands = num_constants + stacked_results
            of_results[:stacked_results] = of_operands[num_constants:stacked_operands]

        operands = list(map(self._as, of_operands, operands))
        if kind is Kind.REGION:
            function = self._body(params["jaxpr"], scopes[0], path, of_operands, of_results)
            results = _region(equation, function, of_operands, of_results)(*operands)
            return list(map(_kept, of_results, results))
        for body, scope, of_arguments in zip(bodies(equation), scopes, of_bodies, strict=True):
            returned = [None] if body.name == "cond_jaxpr" else of_results
            function = self._body(body.jaxpr, scope, path, of_arguments, returned)
            variables = open_jaxpr(body.jaxpr).invars
            new = jax.make_jaxpr(function)(*map(self._type, of_arguments, variables))
            is_closed = isinstance(body.jaxpr, ClosedJaxpr)
            equation = with_body(equation, body._replace(jaxpr=new if is_closed else new.jaxpr))
        # A scan runs over dim 0, so the terms of what it stacks lie in dim 1.
        operands = _swapped(operands, of_operands, stacked_operands)
        results = _swapped(bind(equation, operands), of_results, stacked_results)
        return list(map(_kept, of_results, results))

    def _body(
        self,
        jaxpr: AnyJaxpr,
        scope: Scope,
        path: _Path,
        of_arguments: Sequence[Axes | None],
        of_results: Sequence[Axes | None],
    ) -> Callable[..., list[Any]]:
        def placed(axes: Axes | None, value: Any) -> Any:
            """XLA would be free to replicate what a loop or a branch passes on."""
            value = self._as(axes, value)
            return value if axes is None else on_their_devices(value, axes, self._mesh)

        def body(*arguments: Any) -> list[Any]:
            results = self._evaluate(jaxpr, list(map(_kept, of_arguments, arguments)), scope, path)
            return list(map(placed, of_results, results))

        return body

    def _type(self, axes: Axes | None, variable: Any) -> Any:
        if axes is None:
            return variable.aval
        return jax.make_jaxpr(lambda x: self._as(axes, x))(variable.aval).out_avals[0]


def whole(value: Any) -> Any:
    """The whole array. Inside a rewrite, only results that nothing needs and effects sum here."""
    return total(value.terms, value.axes) if isinstance(value, Kept) else value


def _kept(axes: Axes | None, value: Any) -> Any:
    return value if axes is None else Kept(value, axes)


def _swapped(values: Sequence[Any], axes: Sequence[Axes | None], start: int) -> list[Any]:
    """The values, of which the terms from ``start`` on have their first two dims exchanged."""
    return [
        jnp.swapaxes(x, 0, 1) if i >= start and axes[i] is not None else x
        for i, x in enumerate(values)
    ]


def _region(
    equation: JaxprEqn,
    body: Callable[..., list[Any]],
    of_operands: Sequence[Axes | None],
    of_results: Sequence[Axes | None],
) -> Callable[..., Any]:
    params = equation.params

    def spec(axes: Axes | None, old: P) -> P:
        if axes is None:
            return old
        is_split = not is_local(axes) and set(axes) <= set(params["newly_manual_axes"])
        return P(axes if is_split else None, *old)

    return jax.shard_map(
        lambda *shards: tuple(body(*shards)),
        mesh=params["mesh"],
        in_specs=tuple(map(spec, of_operands, params["in_specs"])),
        out_specs=tuple(map(spec, of_results, params["out_specs"])),
        axis_names=params["newly_manual_axes"],
        check_vma=params["check_vma"],
    )
