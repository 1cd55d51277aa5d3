"""Inserts quantized FSDP collectives into a differentiated jaxpr.

The training step runs this pass on a loss whose weights ``quantize_fsdp`` has tagged with marks. It
retraces the jaxpr twice:

1. Each weight gradient is kept as per-device partial gradients, which a quantized reduce-scatter
   then sums.
2. Wherever XLA would all-gather a weight, a quantized all-gather is inserted, so ``x @ w`` becomes
   ``x @ gather_weight(w)``. The marks are removed.

Other uses of a weight see its exact value. A jaxpr without marks is returned unchanged.
"""

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import Mesh

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode, GraphScope
from jdml.compiler.analysis.ragged import GROUPED_DOT
from jdml.compiler.gradient_passes.partial_gradients.flow import LinearFlow, ReductionPlan
from jdml.compiler.gradient_passes.partial_gradients.passes import (
    InputShardings,
    is_replicated_along,
)
from jdml.compiler.gradient_passes.partial_gradients.rewrite import PartialGradientRewriter
from jdml.compiler.gradient_passes.partial_gradients.sources import (
    find_batch_reductions,
    make_partial_sum_source,
)
from jdml.compiler.gradient_passes.quantized_fsdp import codec_collectives
from jdml.compiler.gradient_passes.quantized_fsdp.layouts import (
    find_fsdp_layouts,
    get_constraint_layout,
    is_constraint,
)
from jdml.compiler.gradient_passes.quantized_fsdp.marks import find_marks, find_request, mark_p
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes, ShardingEstimate
from jdml.sharding.rules import FsdpCodec
from jdml.tracing.interpret import bind, evaluate, get_constants, is_plain_call
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import EquationBody, get_bodies, replace_body

_ELEMENT_PRESERVING_OPS = ("convert_element_type", "copy", "reshape", "rev", "squeeze", "transpose")
"""The operations that can be moved after a gather or before a sum."""

_CONTRACTIONS = ("dot_general", "conv_general_dilated", GROUPED_DOT)

_EquationPath = tuple[int, ...]
"""The ``id`` of each enclosing call or loop equation, followed by the equation's ``id``."""

_LazyGathers = dict[int, tuple[Any, Callable[[], Any]]]
"""A map from ``id(value)`` to a sharded value and a memoized function that gathers it."""


def quantize_collectives(
    jaxpr: Jaxpr, graph: DataflowGraph, layout: InputShardings, deferred_axes: Axes = ()
) -> Jaxpr:
    """Returns a jaxpr that sends the marked weights and their gradients through their codec.

    Args:
      jaxpr: The differentiated loss.
      graph: The dataflow graph of the loss.
      layout: The step's mesh, weight specs and batch axes.
      deferred_axes: The axes to reduce over last, in a separate sum that a later pass can defer.
    """
    request = find_request(graph)
    if request is None:
        return jaxpr
    axis, mesh = request.codec.axis, layout.mesh
    jaxpr = _quantize_reductions(layout.estimate(graph, jaxpr), request.codec, mesh, deferred_axes)
    estimate = layout.estimate(graph, jaxpr)
    graph, plan = estimate.graph, _GatherPlan(estimate, axis)
    rewriter = _GatherRewriter(plan, request.codec, mesh)
    jaxpr = rewriter.retrace(jaxpr, graph.scope, ())

    if request.report is not None:
        sent = graph.find_dependencies(rewriter.gathered)
        request.report(
            {x.params["mark"].weight_index for x in find_marks(graph) if x.results[0] in sent}
        )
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
    estimate: ShardingEstimate, codec: FsdpCodec, mesh: Mesh, deferred_axes: Axes
) -> Jaxpr:
    """Returns a jaxpr that accumulates gradients locally, then reduces them through the codec."""
    graph, (_, layouts) = estimate.graph, find_fsdp_layouts(estimate, codec.axis)
    # The gradients of vectors, such as biases, come from a reduce_sum and are not quantized.
    nodes = (x for x in find_batch_reductions(graph) if x.name != "reduce_sum")
    sums = ((x.results[0], make_partial_sum_source(x, estimate, mesh)) for x in nodes)
    # The sources are the sums over the batch that would communicate over the codec's axis.
    sources = {array: x for array, x in sums if x is not None and codec.axis in x.axes}
    # Codecs do not support complex numbers.
    sendable = {x for x in layouts if jnp.issubdtype(x.dtype, jnp.floating)}

    def can_stay_unreduced(node: GraphNode) -> bool:
        """Checks whether a gradient may stay unreduced through this node.

        Stacking is excluded: a partial gradient has the full, unsharded size, and FSDP lacks the
        memory to keep one for every layer.
        """
        return node.name in (*_ELEMENT_PRESERVING_OPS, "add_any", "link", "carry")

    # Decide where to reduce the partial gradients, separately for each set of mesh axes.
    plan = ReductionPlan({}, {}, {})
    for axes in dict.fromkeys(x.axes for x in sources.values()):
        flow = LinearFlow(
            graph, axes, (x for x in sources if sources[x].axes == axes), can_stay_unreduced
        )
        is_replicated = functools.partial(is_replicated_along, estimate=estimate, axes=axes)
        axes_plan = flow.plan_reductions(sendable, may_convert=is_replicated)
        plan = ReductionPlan(
            plan.unreduced | axes_plan.unreduced,
            plan.reduced | axes_plan.reduced,
            plan.linear_operands | axes_plan.linear_operands,
        )

    def reduce_partials(array: GraphArray, partials: jax.Array, axes: Axes) -> jax.Array:
        return codec_collectives.reduce_gradient(
            partials, axes, deferred_axes, layouts[array], codec, mesh
        )

    return PartialGradientRewriter(graph, plan, sources, mesh, reduce_partials).make_jaxpr()


class _GatherPlan:
    """The analysis of where a graph needs its weights gathered.

    Attributes:
      weights: The mesh axes that shard each dim, for every array that the codec can gather.
      nodes: The graph nodes of each equation.
      affected_paths: The equations that involve such an array or a mark, and the calls and loops
        around them.
    """

    def __init__(self, estimate: ShardingEstimate, axis: str) -> None:
        self._estimate, self._axis, graph = estimate, axis, estimate.graph
        self.weights, _ = find_fsdp_layouts(estimate, axis)
        operands = (x for matmul in graph.matmuls for x in matmul.operands.values())
        # The weight operands of matmuls, and the arrays from which they are computed.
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
        """Checks whether XLA would gather the sharded weights among the node's operands."""
        # A constraint can force a gather, for example before an embedding lookup or before a loop
        # that reuses its weights.
        if is_constraint(node):
            axes = sum(get_constraint_layout(node, self._estimate), ())
            return self._axis not in axes and node.results[0] in self._contracted
        return node.name in _CONTRACTIONS and any(map(self._is_batch_sharded, node.operands))

    def _is_batch_sharded(self, array: GraphArray) -> bool:
        groups = self._estimate.dim_groups
        dims = zip(groups.get_groups(array), self._estimate.get_layout(array), strict=True)
        return any(group in groups.batch and self._axis in axes for group, axes in dims)


class _GatherRewriter:
    """An interpreter that inserts quantized gathers, and records their arrays in ``gathered``.

    Equations normally receive sharded weights. Each such value also has a lazy gather in
    ``gathers``, which is emitted only when an equation needs the full weight, and is then reused.
    In the methods, ``scope`` is the part of the dataflow graph for the current jaxpr, and ``path``
    identifies the enclosing equations.
    """

    def __init__(self, plan: _GatherPlan, codec: FsdpCodec, mesh: Mesh) -> None:
        self._plan, self._codec, self._mesh = plan, codec, mesh
        self.gathered: set[GraphArray] = set()

    def retrace(self, jaxpr: Jaxpr, scope: GraphScope, path: _EquationPath) -> Jaxpr:
        """Returns the jaxpr with quantized gathers inserted.

        A loop or checkpoint body does not reuse its caller's gathers, so the gathered weights are
        freed when the body ends.
        """

        def body(*arguments: Any) -> list[Any]:
            gathers: _LazyGathers = {}
            for array, value in zip(scope.arguments, arguments, strict=True):
                self._register_lazy_gather(array, value, gathers)
            return self._evaluate(jaxpr, arguments, scope, path, gathers)

        return jax.make_jaxpr(body)(*(x.aval for x in jaxpr.invars))

    def _evaluate(
        self,
        jaxpr: Jaxpr,
        arguments: Sequence[Any],
        scope: GraphScope,
        path: _EquationPath,
        gathers: _LazyGathers,
    ) -> list[Any]:
        indices = {id(equation): index for index, equation in enumerate(jaxpr.eqns)}

        def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
            if not equation.outvars:
                return None
            equation_path, index = (*path, id(equation)), indices[id(equation)]
            nodes = self._plan.nodes[equation_path]
            inner = [(x, scope.inner.get((index, x.name, x.branch))) for x in get_bodies(equation)]
            bodies = [(body, body_scope) for body, body_scope in inner if body_scope is not None]
            if bodies:
                results = self._evaluate_call(equation, operands, bodies, equation_path, gathers)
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
        bodies: list[tuple[EquationBody, GraphScope]],
        path: _EquationPath,
        gathers: _LazyGathers,
    ) -> list[Any]:
        """Evaluates a call, loop or cond, rewriting its bodies if they involve sharded weights."""
        if path not in self._plan.affected_paths and not any(id(x) in gathers for x in operands):
            return bind(equation, operands)
        for body, scope in bodies:
            # Inline a plain call so that it shares its caller's gathers. A call with constants is
            # not inlined, because an enclosing checkpoint could not hold them.
            if is_plain_call(equation) and not get_constants(body.jaxpr):
                return self._evaluate(body.jaxpr, operands, scope, path, gathers)
            new = self.retrace(body.jaxpr, scope, path)
            equation = replace_body(equation, body._replace(jaxpr=new))
        return bind(equation, operands)

    def _evaluate_primitive(
        self, node: GraphNode, operands: list[Any], gathers: _LazyGathers
    ) -> list[Any]:
        """Evaluates an equation without bodies, on gathered operands if the plan requires them."""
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
        preserves_elements = get_primitive_name(equation) in _ELEMENT_PRESERVING_OPS
        if preserves_elements and jnp.issubdtype(result.dtype, jnp.floating):
            # Gather the weight once in its stored form, and replay casts and transposes on the
            # result.
            _, gather = gathers[id(operands[0])]
            gather_result = functools.cache(lambda: bind(equation, [gather()])[0])
            gathers.setdefault(id(results[0]), (results[0], gather_result))
        return results

    def _register_lazy_gather(self, array: GraphArray, value: Any, gathers: _LazyGathers) -> None:
        """Registers a gather for a sharded weight. The gather is only emitted on first use."""
        if array not in self._plan.weights or not jnp.issubdtype(array.dtype, jnp.floating):
            return

        @functools.cache
        def gather() -> jax.Array:
            self.gathered.add(array)
            return codec_collectives.gather_weight(
                value, self._plan.weights[array], self._codec, self._mesh
            )

        gathers.setdefault(id(value), (value, gather))
