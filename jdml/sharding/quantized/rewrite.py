"""Traces a differentiated jaxpr again, with the codec's gathers and reductions in it."""

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any, cast

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn
from jax.sharding import Mesh

from jdml.sharding.partial_gradients.flow import LinearFlow, ReductionPlan
from jdml.sharding.partial_gradients.passes import StepLayout, is_replicated_along
from jdml.sharding.partial_gradients.rewrite import PartialGradientRewriter
from jdml.sharding.partial_gradients.sources import find_batch_reductions, make_partial_sum_source
from jdml.sharding.quantized import codec_collectives
from jdml.sharding.quantized.layouts import find_fsdp_layouts, get_constraint_layout, is_constraint
from jdml.sharding.quantized.marks import find_marks, find_request, mark_p
from jdml.sharding.rules import FsdpCodec
from jdml.sharding.xla_workarounds.sharding_estimate import Axes, ShardingEstimate
from jdml.tracing.graph import DataflowGraph, GraphArray, GraphNode, GraphScope
from jdml.tracing.interpret import bind, evaluate, get_constants, is_plain_call
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import AnyJaxpr, EquationBody, JaxprT, get_bodies, open_jaxpr, replace_body

_ELEMENT_PRESERVING_OPS = ("convert_element_type", "copy", "reshape", "rev", "squeeze", "transpose")
"""The operations that may as well run after a gather, or before a sum."""

_CONTRACTIONS = ("dot_general", "conv_general_dilated")

_EquationPath = tuple[int, ...]
"""The identities of the calls and loops around an equation, and its own."""

_LazyGathers = dict[int, tuple[Any, Callable[[], Any]]]
"""By its identity, each sharded value of one body, with a function that gathers it at most once."""


def quantize_collectives(
    jaxpr: ClosedJaxpr, graph: DataflowGraph, layout: StepLayout, last: Axes = ()
) -> ClosedJaxpr:
    """The jaxpr in which marked weights, and their gradients, travel through their codec.

    The arguments are those of :func:`jdml.sharding.partial_gradients.passes.defer_gradient_reductions`.
    """
    request = find_request(graph)
    if request is None:
        return jaxpr
    axis, mesh = request.codec.axis, layout.mesh
    jaxpr = _quantize_reductions(layout.estimate(graph, jaxpr), request.codec, mesh, last)
    estimate = layout.estimate(graph, jaxpr)
    graph, plan = estimate.graph, _GatherPlan(estimate, axis)
    rewriter = _GatherRewriter(plan, request.codec, mesh)
    jaxpr = rewriter.retrace(jaxpr, graph.scope, ())

    if request.report is not None:
        sent = graph.find_dependencies(rewriter.gathered)
        request.report({x.params["mark"].number for x in find_marks(graph) if x.results[0] in sent})
    if not plan.weights:
        request.warn_unused(f"the axis {axis!r} shards no weight. Change the mesh or the specs.")
    elif axis not in layout.batch_axes:
        request.warn_unused(f"{axis!r} does not split the batch. Pass batch_axes=({axis!r},).")
    elif not rewriter.gathered:
        request.warn_unused(
            "no matmul, convolution or look-up outside of a shard_map gathers a weight for its "
            "samples. Leave the codec out."
        )
    return jaxpr


def _quantize_reductions(
    estimate: ShardingEstimate, codec: FsdpCodec, mesh: Mesh, last: Axes
) -> ClosedJaxpr:
    """The jaxpr in which each device adds up its terms of a gradient, and sends them encoded."""
    graph, (_, layouts) = estimate.graph, find_fsdp_layouts(estimate, codec.axis)
    nodes = (
        x for x in find_batch_reductions(graph) if x.name != "reduce_sum"
    )  # vectors stay exact
    sums = ((x.results[0], make_partial_sum_source(x, estimate, mesh)) for x in nodes)
    sources = {array: x for array, x in sums if x is not None and codec.axis in x.axes}
    # A codec takes no complex numbers.
    sendable = {x for x in layouts if jnp.issubdtype(x.dtype, jnp.floating)}

    def passes(node: GraphNode) -> bool:
        """Terms are whole gradients, for which FSDP has no room in a stack of layers."""
        return node.name in (*_ELEMENT_PRESERVING_OPS, "add_any", "link", "carry")

    terms = ReductionPlan({}, {}, {})
    for axes in dict.fromkeys(x.axes for x in sources.values()):
        flow = LinearFlow(graph, axes, (x for x in sources if sources[x].axes == axes), passes)
        has_room = functools.partial(is_replicated_along, estimate=estimate, axes=axes)
        found = flow.plan_reductions(sendable, may_convert=has_room)
        terms = ReductionPlan(
            terms.unreduced | found.unreduced,
            terms.reduced | found.reduced,
            terms.linear_operands | found.linear_operands,
        )

    def summation(array: GraphArray, terms: jax.Array, axes: Axes) -> jax.Array:
        return codec_collectives.reduce_gradient(terms, axes, last, layouts[array], codec, mesh)

    return PartialGradientRewriter(graph, terms, sources, mesh, summation).make_jaxpr()


class _GatherPlan:
    """Where a graph gathers its weights.

    Attributes:
      weights: The layouts of the arrays that the codec can gather.
      nodes: The nodes of each equation.
      changed: The calls and loops in which something may change.
    """

    def __init__(self, estimate: ShardingEstimate, axis: str) -> None:
        self._estimate, self._axis, graph = estimate, axis, estimate.graph
        self.weights, _ = find_fsdp_layouts(estimate, axis)
        operands = (x for product in graph.matmuls for x in product.operands.values())
        self._contracted = graph.find_dependencies(filter(graph.is_weight, operands))

        self.nodes: dict[_EquationPath, list[GraphNode]] = collections.defaultdict(list)
        self.affected_paths: set[_EquationPath] = set()
        involved = self.weights.keys() | {x.results[0] for x in find_marks(graph)}
        for node in graph.nodes:
            path = tuple(map(id, node.equations))
            self.nodes[path].append(node)
            if not involved.isdisjoint((*node.operands, *node.results)):
                self.affected_paths.update(path[: depth + 1] for depth in range(len(path)))

    def gathers_weights(self, node: GraphNode) -> bool:
        """Whether XLA would gather the sharded weights among the node's operands."""
        if is_constraint(node):  # as before a look-up, or a loop that keeps its weights
            axes = sum(get_constraint_layout(node, self._estimate), ())
            return self._axis not in axes and node.results[0] in self._contracted
        return node.name in _CONTRACTIONS and any(map(self._is_batch_sharded, node.operands))

    def _is_batch_sharded(self, array: GraphArray) -> bool:
        classes = self._estimate.dim_groups
        dims = zip(classes.get_groups(array), self._estimate.get_layout(array), strict=True)
        return any(c in classes.batch and self._axis in axes for c, axes in dims)


class _GatherRewriter:
    """Evaluates jaxprs by a plan; ``gathered`` are the arrays that it has gathered so far."""

    def __init__(self, plan: _GatherPlan, codec: FsdpCodec, mesh: Mesh) -> None:
        self._plan, self._codec, self._mesh = plan, codec, mesh
        self.gathered: set[GraphArray] = set()

    def retrace(self, jaxpr: JaxprT, scope: GraphScope, path: _EquationPath) -> JaxprT:
        """A new jaxpr. A loop or a checkpoint gathers its weights itself, and so frees them."""

        def body(*arguments: Any) -> list[Any]:
            gathers: _LazyGathers = {}
            for array, value in zip(scope.arguments, arguments, strict=True):
                self._register_lazy_gather(array, value, gathers)
            return self._evaluate(jaxpr, arguments, scope, path, gathers)

        new = jax.make_jaxpr(body)(*(x.aval for x in open_jaxpr(jaxpr).invars))
        return cast(JaxprT, new if isinstance(jaxpr, ClosedJaxpr) else new.jaxpr)

    def _evaluate(
        self,
        jaxpr: AnyJaxpr,
        arguments: Sequence[Any],
        scope: GraphScope,
        path: _EquationPath,
        gathers: _LazyGathers,
    ) -> list[Any]:
        numbers = {id(equation): number for number, equation in enumerate(jaxpr.eqns)}

        def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
            if not equation.outvars:
                return None
            own, number = (*path, id(equation)), numbers[id(equation)]
            nodes = self._plan.nodes[own]
            inner = [(x, scope.inner.get((number, x.name, x.branch))) for x in get_bodies(equation)]
            entered = [(body, its_scope) for body, its_scope in inner if its_scope is not None]
            if entered:
                results = self._evaluate_call(equation, operands, entered, own, gathers)
            else:
                results = self._evaluate_primitive(nodes[-1], operands, gathers)
            # The last nodes of a call or a loop are the links to its results.
            arrays = [array for node in nodes for array in node.results][-len(results) :]
            for array, value in zip(arrays, results, strict=True):
                self._register_lazy_gather(array, value, gathers)
            return results

        return evaluate(jaxpr, arguments, rule)

    def _evaluate_call(
        self,
        equation: JaxprEqn,
        operands: list[Any],
        entered: list[tuple[EquationBody, GraphScope]],
        path: _EquationPath,
        gathers: _LazyGathers,
    ) -> list[Any]:
        """The results of a call, a loop or a branch."""
        if path not in self._plan.affected_paths and not any(id(x) in gathers for x in operands):
            return bind(equation, operands)
        for body, scope in entered:
            # A plain call shares its caller's gathers. A checkpoint could not hold its constants.
            if is_plain_call(equation) and not get_constants(body.jaxpr):
                return self._evaluate(body.jaxpr, operands, scope, path, gathers)
            new = self.retrace(body.jaxpr, scope, path)
            equation = replace_body(equation, body._replace(jaxpr=new))
        return bind(equation, operands)

    def _evaluate_primitive(
        self, node: GraphNode, operands: list[Any], gathers: _LazyGathers
    ) -> list[Any]:
        """The results of an equation without bodies."""
        plan, equation, result = self._plan, node.equations[-1], node.results[0]
        if equation.primitive is mark_p:
            return operands
        if not any(id(x) in gathers for x in operands):
            return bind(equation, operands)
        if plan.gathers_weights(node):
            return bind(
                equation, [gathers[id(x)][1]() if id(x) in gathers else x for x in operands]
            )
        results = bind(equation, operands)
        if name_of(equation) in _ELEMENT_PRESERVING_OPS and jnp.issubdtype(
            result.dtype, jnp.floating
        ):
            # The weight is gathered as it is stored, once for all its casts and transposes.
            _, gather = gathers[id(operands[0])]
            again = functools.cache(lambda: bind(equation, [gather()])[0])
            gathers.setdefault(id(results[0]), (results[0], again))
        return results

    def _register_lazy_gather(self, array: GraphArray, value: Any, gathers: _LazyGathers) -> None:
        if array not in self._plan.weights or not jnp.issubdtype(array.dtype, jnp.floating):
            return

        @functools.cache
        def gather() -> jax.Array:
            self.gathered.add(array)
            return codec_collectives.gather_weight(
                value, self._plan.weights[array], self._codec, self._mesh
            )

        gathers.setdefault(id(value), (value, gather))
