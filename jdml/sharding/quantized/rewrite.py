"""Traces a differentiated jaxpr again, with the codec's gathers and reductions in it."""

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any, cast

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn, Var
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.sharding.fit import num_parts
from jdml.sharding.guard.estimate import Axes, Estimate
from jdml.sharding.guard.rewrite import splitting_sizes
from jdml.sharding.quantized import regions
from jdml.sharding.quantized.layouts import constrained_layout, is_constraint, stored_layouts
from jdml.sharding.quantized.marks import mark_p, marks_in, request_in
from jdml.sharding.quantized.terms import KEEPS_ELEMENTS, find_terms, zeros_in
from jdml.sharding.rules import FsdpCodec
from jdml.tracing.graph import Array, Graph, Node, Scope
from jdml.tracing.interpret import bind, constants_of, evaluate, is_plain_call
from jdml.tracing.primitives import name_of
from jdml.tracing.trace import graph_like
from jdml.tracing.walk import AnyJaxpr, Body, JaxprT, bodies, open_jaxpr, with_body

_CONTRACTIONS = ("dot_general", "conv_general_dilated")

_Path = tuple[int, ...]
"""The identities of the calls and loops around an equation, and its own."""

_Gathers = dict[int, tuple[Any, Callable[[], Any]]]
"""By its identity, each sharded value of one body, with a function that gathers it at most once."""


def quantized(
    jaxpr: ClosedJaxpr,
    graph: Graph,
    weight_specs: Sequence[P],
    mesh: Mesh,
    batch_axes: Sequence[str],
) -> ClosedJaxpr:
    """The jaxpr in which marked weights, and their gradients, travel through their codec.

    The arguments are those of :func:`jdml.sharding.guard.rewrite.guarded`, which runs afterwards.
    """
    request = request_in(graph)
    if request is None:
        return jaxpr
    graph = graph_like(graph, jaxpr)
    estimate = Estimate(graph, weight_specs, splitting_sizes(mesh), batch_axes)
    axis = request.codec.axis
    plan = _Plan(estimate, axis, mesh)
    rewriter = _Rewriter(plan, request.codec, mesh)
    jaxpr = rewriter.traced(jaxpr, graph.scope, ())

    if request.report is not None:
        sent = graph.needed_for(rewriter.gathered)
        request.report({x.params["mark"].number for x in marks_in(graph) if x.results[0] in sent})
    if not plan.weights:
        request.warn_unused(f"the axis {axis!r} shards no weight. Change the mesh or the specs.")
    elif axis not in batch_axes:
        request.warn_unused(f"{axis!r} does not split the batch. Pass batch_axes=({axis!r},).")
    elif not rewriter.gathered:
        request.warn_unused(
            "no matmul, convolution or look-up outside of a shard_map gathers a weight for its "
            "samples. Leave the codec out."
        )
    return jaxpr


class _Plan:
    """What changes in a graph.

    Attributes:
      weights, gradients: The layouts of the arrays that the codec can gather, and sum.
      products: The contractions that give terms, by their results.
      kept, summed: The arrays of ``Terms``, each with the axes along which its terms lie.
      nodes: The nodes of each equation.
      changed: The calls and loops in which something may change.
    """

    def __init__(self, estimate: Estimate, axis: str, mesh: Mesh) -> None:
        self._estimate, self._axis, graph = estimate, axis, estimate.graph
        self.weights, self.gradients = stored_layouts(estimate, axis)
        operands = (x for product in graph.products for x in product.operands.values())
        self._contracted = graph.needed_for(filter(graph.is_weight, operands))

        products = self._sums_over_samples(mesh)
        self.kept: dict[Array, Axes] = {}
        self.summed: dict[Array, Axes] = {}
        for axes in dict.fromkeys(x.axes for x in products.values()):
            alike = [result for result, x in products.items() if x.axes == axes]
            terms = find_terms(graph, alike, self.gradients)
            self.kept |= dict.fromkeys(terms.kept, axes)
            self.summed |= dict.fromkeys(terms.summed, axes)
        in_terms = self.kept.keys() | self.summed.keys()
        self.products = {result: x for result, x in products.items() if result in in_terms}

        self.nodes: dict[_Path, list[Node]] = collections.defaultdict(list)
        self.changed: set[_Path] = set()
        involved = in_terms | self.weights.keys() | {x.results[0] for x in marks_in(graph)}
        for node in graph.nodes:
            path = tuple(map(id, node.equations))
            self.nodes[path].append(node)
            if not involved.isdisjoint((*node.operands, *node.results)):
                self.changed.update(path[: depth + 1] for depth in range(len(path)))

    def gathers_weights(self, node: Node) -> bool:
        """Whether XLA would gather the sharded weights among the node's operands."""
        if is_constraint(node):  # as before a look-up, or a loop that keeps its weights
            axes = sum(constrained_layout(node, self._estimate), ())
            return self._axis not in axes and node.results[0] in self._contracted
        return node.name in _CONTRACTIONS and any(map(self._is_split_by_samples, node.operands))

    def _sums_over_samples(self, mesh: Mesh) -> dict[Array, regions.TermsOf]:
        estimate, found = self._estimate, {}
        zeros = zeros_in(estimate.graph)
        for node in estimate.graph.nodes:
            terms = None
            if node.name in _CONTRACTIONS and all(map(self._is_split_by_samples, node.operands)):
                terms = regions.terms_of_contraction(node, estimate, mesh)
            elif node.name == "scatter-add" and node.operands[0] in zeros:
                terms = regions.terms_of_lookup(node, estimate, mesh)
            if terms is not None and self._axis in terms.axes:
                found[node.results[0]] = terms
        return found

    def _is_split_by_samples(self, array: Array) -> bool:
        classes = self._estimate.classes
        dims = zip(classes.of(array), self._estimate.of(array), strict=True)
        return any(c in classes.batch and self._axis in axes for c, axes in dims)


class _Rewriter:
    """Evaluates jaxprs by a plan; ``gathered`` are the arrays that it has gathered so far."""

    def __init__(self, plan: _Plan, codec: FsdpCodec, mesh: Mesh) -> None:
        self._plan, self._codec, self._mesh = plan, codec, mesh
        self.gathered: set[Array] = set()

    def traced(self, jaxpr: JaxprT, scope: Scope, path: _Path) -> JaxprT:
        """A new jaxpr. A loop or a checkpoint gathers its weights itself, and so frees them."""

        def body(*arguments: Any) -> list[Any]:
            gathers: _Gathers = {}
            for array, value in zip(scope.arguments, arguments, strict=True):
                self._offer_gather(array, value, gathers)
            return self._evaluate(jaxpr, arguments, scope, path, gathers)

        types = map(self._type_of, scope.arguments, open_jaxpr(jaxpr).invars)
        new = jax.make_jaxpr(body)(*types)
        return cast(JaxprT, new if isinstance(jaxpr, ClosedJaxpr) else new.jaxpr)

    def _type_of(self, array: Array, variable: Var) -> Any:
        if array not in self._plan.kept:
            return variable.aval
        num_terms = num_parts(self._plan.kept[array], self._mesh)
        return jax.ShapeDtypeStruct((num_terms, *array.shape), array.dtype)

    def _evaluate(
        self,
        jaxpr: AnyJaxpr,
        arguments: Sequence[Any],
        scope: Scope,
        path: _Path,
        gathers: _Gathers,
    ) -> list[Any]:
        numbers = {id(equation): number for number, equation in enumerate(jaxpr.eqns)}

        def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
            if not equation.outvars:
                return None
            own, number = (*path, id(equation)), numbers[id(equation)]
            nodes = self._plan.nodes[own]
            inner = [(x, scope.inner.get((number, x.name, x.branch))) for x in bodies(equation)]
            entered = [(body, its_scope) for body, its_scope in inner if its_scope is not None]
            if entered:
                results = self._call(equation, operands, entered, own, gathers)
            else:
                results = self._operation(nodes[-1], operands, gathers)
            # The last nodes of a call or a loop are the links to its results.
            arrays = [array for node in nodes for array in node.results][-len(results) :]
            for array, value in zip(arrays, results, strict=True):
                self._offer_gather(array, value, gathers)
            return list(map(self._summed_if_due, arrays, results))

        return evaluate(jaxpr, arguments, rule)

    def _call(
        self,
        equation: JaxprEqn,
        operands: list[Any],
        entered: list[tuple[Body, Scope]],
        path: _Path,
        gathers: _Gathers,
    ) -> list[Any]:
        """The results of a call, a loop or a branch."""
        if path not in self._plan.changed and not any(id(x) in gathers for x in operands):
            return bind(equation, operands)
        for body, scope in entered:
            # A plain call shares its caller's gathers. A checkpoint could not hold its constants.
            if is_plain_call(equation) and not constants_of(body.jaxpr):
                return self._evaluate(body.jaxpr, operands, scope, path, gathers)
            new = self.traced(body.jaxpr, scope, path)
            equation = with_body(equation, body._replace(jaxpr=new))
        return bind(equation, operands)

    def _operation(self, node: Node, operands: list[Any], gathers: _Gathers) -> list[Any]:
        """The results of an equation without bodies."""
        plan, equation, result = self._plan, node.equations[-1], node.results[0]
        if equation.primitive is mark_p:
            return operands
        if result in plan.products:
            return [plan.products[result].function(*operands)]
        if result in plan.kept or result in plan.summed:
            return self._on_terms(node, operands)
        if not any(id(x) in gathers for x in operands):
            return bind(equation, operands)
        if plan.gathers_weights(node):
            return bind(
                equation, [gathers[id(x)][1]() if id(x) in gathers else x for x in operands]
            )
        results = bind(equation, operands)
        if name_of(equation) in KEEPS_ELEMENTS and jnp.issubdtype(result.dtype, jnp.floating):
            # The weight is gathered as it is stored, once for all its casts and transposes.
            _, gather = gathers[id(operands[0])]
            again = functools.cache(lambda: bind(equation, [gather()])[0])
            gathers.setdefault(id(results[0]), (results[0], again))
        return results

    def _on_terms(self, node: Node, operands: list[Any]) -> list[Any]:
        """A linear operation, applied to the term of each device."""
        if not is_constraint(node):
            return jax.vmap(functools.partial(bind, node.equations[-1]))(operands)
        if node.operands[0] in self._plan.kept:
            return operands
        return [regions.zero_terms(operands[0], self._plan.kept[node.results[0]], self._mesh)]

    def _offer_gather(self, array: Array, value: Any, gathers: _Gathers) -> None:
        if array not in self._plan.weights or not jnp.issubdtype(array.dtype, jnp.floating):
            return

        @functools.cache
        def gather() -> jax.Array:
            self.gathered.add(array)
            return regions.gathered(value, self._plan.weights[array], self._codec, self._mesh)

        gathers.setdefault(id(value), (value, gather))

    def _summed_if_due(self, array: Array, value: Any) -> Any:
        if array not in self._plan.summed:
            return value
        axes, layout = self._plan.summed[array], self._plan.gradients[array]
        return regions.summed(value, axes, layout, self._codec, self._mesh)
