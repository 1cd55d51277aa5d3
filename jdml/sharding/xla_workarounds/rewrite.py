"""Replaces the equations of a jaxpr that XLA might partition wrongly, or that ``vmap`` refuses.

This happens after differentiation, so the convolutions of the backward pass are covered too.
"""

import collections
import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn, jaxpr_as_fun
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.constrain import manual_axes
from jdml.sharding.divisibility import count_shards
from jdml.sharding.platforms import platform
from jdml.sharding.xla_workarounds.contractions import (
    BATCH,
    IN_FEATURES,
    EinsumContraction,
    describe_convolution,
    describe_grouped_dot,
    describe_matmul,
    is_safe_for_xla,
    partition_contraction,
)
from jdml.sharding.xla_workarounds.indexing import choose_consistent_specs, is_batched_indexing
from jdml.sharding.xla_workarounds.manual_ops import (
    contraction_on_shards,
    fft_on_shards,
    grouped_dot_on_shards,
    on_each_worker,
    top_k_on_shards,
)
from jdml.sharding.xla_workarounds.sharding_estimate import Axes, AxesPerDim, ShardingEstimate
from jdml.tracing.graph import DataflowGraph, GraphNode
from jdml.tracing.interpret import trace_replacement
from jdml.tracing.primitives import OpKind, get_named_axes, get_op_kind, name_of
from jdml.tracing.ragged import GROUPED_DOT, RAGGED_DOT
from jdml.tracing.trace import rebuild_graph, trace_graph
from jdml.tracing.walk import get_aval, rewrite_jaxpr, walk_equations

_WORKAROUNDS_ENABLED = True
"""Tests set this to False, to see XLA's wrong numbers."""

_CONVOLUTION, _MATMUL, _GATHER, _FFT = "conv_general_dilated", "dot_general", "gather", "fft"
_TOP_K = "top_k"

Replacement = Callable[..., Any]


def needs_workarounds(mesh: Mesh) -> bool:
    """Whether the function that is being traced will be partitioned by XLA, or mapped."""
    return bool(_get_partitioned_axes(mesh) or _get_vmapped_axes(mesh))


def call_with_workarounds(
    function: Callable[[PyTree, PyTree], PyTree],
    params: PyTree,
    batch: PyTree,
    *,
    specs: Sequence[P],
    sample_dims: Sequence[int | None],
    mesh: Mesh,
    batch_axes: Sequence[str],
) -> PyTree:
    """``function(params, batch)`` by way of :func:`guarded`, inside a traced function.

    ``specs`` and ``sample_dims`` have one entry for each leaf of ``params`` and of ``batch``.
    """
    if not needs_workarounds(mesh):
        return function(params, batch)
    traced = trace_graph(function, params, batch, sample_dims=sample_dims)
    jaxpr = apply_workarounds(traced.jaxpr, traced.graph, specs, mesh, batch_axes)
    return traced.rebuild(jaxpr_as_fun(jaxpr)(*traced.inputs))


def apply_workarounds(
    jaxpr: ClosedJaxpr,
    graph: DataflowGraph,
    weight_specs: Sequence[P],
    mesh: Mesh,
    batch_axes: Sequence[str],
) -> ClosedJaxpr:
    """The jaxpr with the same results, which XLA computes correctly on this mesh.

    Args:
      jaxpr: A closed jaxpr that is not differentiated any further.
      graph: Its graph, or that of the same function with fewer constraints.
      weight_specs: The spec of each of the graph's weights.
      mesh: The mesh.
      batch_axes: The axes that split the samples, without those of a surrounding map.
    """
    names = (
        _find_affected_primitives(jaxpr, mesh)
        if _WORKAROUNDS_ENABLED and _get_partitioned_axes(mesh)
        else None
    )
    if names:
        sizes = get_sharding_axis_sizes(mesh)
        estimate = ShardingEstimate(rebuild_graph(graph, jaxpr), weight_specs, sizes, batch_axes)
        jaxpr = _WorkaroundPass(estimate, mesh).rewrite(jaxpr, names)
    mapped = _get_vmapped_axes(mesh)
    return _make_vmappable(jaxpr, mesh, mapped) if mapped else jaxpr


def _find_affected_primitives(jaxpr: ClosedJaxpr, mesh: Mesh) -> set[str]:
    """The names of the jaxpr's primitives that XLA may partition badly on this mesh."""
    # On one or two axes, the sweeps have found only convolutions and FFTs to give wrong numbers.
    names = {_CONVOLUTION, _FFT, GROUPED_DOT}
    if len(_get_partitioned_axes(mesh)) > 2:
        names |= {_MATMUL, _GATHER}
    if platform(mesh) == "cpu":
        names.add(_TOP_K)
    if _has_multi_device_workers(mesh):
        names |= {name_of(x) for x in walk_equations(jaxpr) if is_batched_indexing(x)}
    return names.intersection(map(name_of, walk_equations(jaxpr)))


class _WorkaroundPass:
    """Decides for each node of a graph what has to be computed in its place."""

    def __init__(self, estimate: ShardingEstimate, mesh: Mesh) -> None:
        self._estimate, self._mesh = estimate, mesh
        self._partitioned = set(_get_partitioned_axes(mesh))
        self._has_multi_device_workers = _has_multi_device_workers(mesh)

    def rewrite(self, jaxpr: ClosedJaxpr, names: set[str]) -> ClosedJaxpr:
        rules = {
            _CONVOLUTION: self._replace_convolution,
            _MATMUL: self._replace_matmul,
            GROUPED_DOT: self._replace_grouped_dot,
            _FFT: self._replace_fft,
            _TOP_K: self._replace_top_k,
            _GATHER: self._replace_indexing,
        }
        # An equation of a function that is called several times has a node for each call.
        nodes: dict[int, collections.deque[GraphNode]] = collections.defaultdict(collections.deque)
        for node in self._estimate.graph.nodes:
            if node.name in names:
                nodes[id(node.equations[-1])].append(node)

        def replace(equation: JaxprEqn) -> list[JaxprEqn]:
            if not (waiting := nodes.get(id(equation))):
                return [equation]
            node = waiting.popleft()
            function = (
                self._replace_indexing if node.kind is OpKind.SCATTER else rules[node.name]
            )(node)
            return [equation] if function is None else _trace_with_auto_axes(function, equation)

        return rewrite_jaxpr(jaxpr, replace, skip=lambda x: get_op_kind(x) is OpKind.SHARD_MAP)

    def _replace_convolution(self, node: GraphNode) -> Replacement:
        """XLA gets no convolution at all, since too many of their layouts are wrong."""
        contraction = describe_convolution(node)
        layouts = self._assume_batch_sharding(contraction, self._get_layouts(node))
        division = partition_contraction(contraction, layouts, self._estimate.sizes)
        # The graph does not relate height and width on the two sides of a convolution.
        self._estimate.propagate(node.results[0], contraction.layouts(division)[-1])
        return contraction_on_shards(node.equations[-1], contraction, division, self._mesh)

    def _replace_matmul(self, node: GraphNode) -> Replacement | None:
        contraction, layouts = describe_matmul(node), self._get_layouts(node)
        division = partition_contraction(contraction, layouts, self._estimate.sizes)
        # If both operands differ between workers, the mapped dim will be a batched dim.
        gets_batched = all(map(self._estimate.graph.depends_on_batch, node.operands))
        axes = set(self._estimate.sizes) if gets_batched else self._partitioned
        if is_safe_for_xla(contraction, layouts, division, axes):
            return None
        return contraction_on_shards(node.equations[-1], contraction, division, self._mesh)

    def _replace_grouped_dot(self, node: GraphNode) -> Replacement:
        """XLA could not divide its blocks, whose rows depend on the data."""
        contraction, (left, right, _, result) = describe_grouped_dot(node), self._get_layouts(node)
        division = partition_contraction(contraction, [left, right, result], self._estimate.sizes)
        return grouped_dot_on_shards(node.equations[-1], contraction, division, self._mesh)

    def _replace_indexing(self, node: GraphNode) -> Replacement | None:
        """Splits the batched dims of a gather or a scatter in the same way in all of its arrays."""
        equation, layouts = node.equations[-1], self._get_layouts(node)
        if not is_batched_indexing(equation):
            return None
        *of_operands, of_result = choose_consistent_specs(
            equation, layouts, self._has_multi_device_workers
        )
        if all(spec is None for spec in of_operands):
            return None

        def constrained(x: jax.Array, spec: P | None) -> jax.Array:
            if spec is None:
                return x
            sharding = spec if manual_axes() else NamedSharding(self._mesh, spec)
            return jax.lax.with_sharding_constraint(x, sharding)

        def indexing(*operands: jax.Array) -> jax.Array:
            placed = map(constrained, operands, of_operands)
            return constrained(equation.primitive.bind(*placed, **equation.params), of_result)

        return indexing

    def _replace_fft(self, node: GraphNode) -> Replacement:
        """Each device transforms whole signals, which are split only along the other dims."""
        dims = range(len(node.operands[0].dims))[-len(node.params["fft_lengths"]) :]
        return fft_on_shards(node.equations[-1], self._unshard_dims(node, dims), self._mesh)

    def _replace_top_k(self, node: GraphNode) -> Replacement:
        """Each device searches its own rows; XLA for CPUs would gather those of all devices."""
        layout = self._unshard_dims(node, [node.params["axis"]])
        return top_k_on_shards(node.equations[-1], layout, self._mesh)

    def _unshard_dims(self, node: GraphNode, dims: Sequence[int]) -> AxesPerDim:
        """The operand's layout, without a split of these dims or of one that it does not divide."""
        splits = enumerate(zip(node.operands[0].shape, self._get_layouts(node)[0], strict=True))
        return tuple(
            () if dim in dims or size % count_shards(axes, self._mesh) else axes
            for dim, (size, axes) in splits
        )

    def _get_layouts(self, node: GraphNode) -> list[AxesPerDim]:
        """Those of the node's operands and result; with Explicit axes, their types have them."""
        equation, estimate = node.equations[-1], self._estimate
        if not _is_explicit(equation):
            return [estimate.get_layout(array) for array in (*node.operands, *node.results)]
        types = [get_aval(variable) for variable in (*equation.invars, *equation.outvars)]
        return [estimate.spec_to_layout(x.sharding.spec, x.ndim) for x in types]

    def _assume_batch_sharding(
        self, contraction: EinsumContraction, layouts: list[AxesPerDim]
    ) -> list[AxesPerDim]:
        """If the graph has lost the samples, takes a convolution's rows for them.

        Otherwise every device would compute the whole batch. In a kernel's gradient, both operands
        come from the batch, and its rows are summed over.
        """
        estimate = self._estimate
        from_batch = list(map(estimate.graph.depends_on_batch, contraction.arrays))
        if not from_batch[0] or any(map(estimate.dim_groups.has_batch_dim, contraction.arrays)):
            return layouts
        assumed = contraction.layouts(
            {IN_FEATURES if from_batch[1] else BATCH: estimate.batch_axes}
        )
        return [
            tuple(a or b for a, b in zip(new, old, strict=True))
            for new, old in zip(assumed, layouts, strict=True)
        ]


def _make_vmappable(jaxpr: ClosedJaxpr, mesh: Mesh, mapped: Axes) -> ClosedJaxpr:
    """The jaxpr with regions around the operations that ``vmap`` over these axes would refuse."""

    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        params = equation.params
        # JAX maps a ragged_dot only if all three operands have the mapped dim, as their first.
        is_ragged = name_of(equation) == RAGGED_DOT
        in_groups = params.get("axis_index_groups") and set(mapped) & get_named_axes(equation)
        if is_ragged or in_groups:
            return _trace_with_auto_axes(on_each_worker(equation, mesh, mapped), equation)
        # A callback or a foreign function can run only where no axis is automatic.
        if "vmap_method" in params and params["vmap_method"] is None:
            return _trace_with_auto_axes(on_each_worker(equation, mesh, mesh.axis_names), equation)
        return [equation]

    return rewrite_jaxpr(jaxpr, replace, skip=lambda x: name_of(x) == "custom_vmap_call")


def _trace_with_auto_axes(function: Replacement, equation: JaxprEqn) -> list[JaxprEqn]:
    """The equations of ``function``, which has Auto axes, for the place of ``equation``."""
    if _is_explicit(equation):
        specs = [get_aval(x).sharding.spec for x in equation.outvars]
        out_sharding = specs if equation.primitive.multiple_results else specs[0]
        function = jax.sharding.auto_axes(function, out_sharding=out_sharding)
    return trace_replacement(function, equation)


def _is_explicit(equation: JaxprEqn) -> bool:
    return any(get_aval(x).sharding.mesh.explicit_axes for x in equation.outvars)


def get_sharding_axis_sizes(mesh: Mesh) -> dict[str, int]:
    """The sizes of the axes that can split the arrays of the function that is being traced."""
    mapped = _get_vmapped_axes(mesh)
    return {axis: mesh.shape[axis] for axis in _get_partitioned_axes(mesh) if axis not in mapped}


def _has_multi_device_workers(mesh: Mesh) -> bool:
    """Whether a ``vmap`` maps over several workers, each of which has several devices."""
    return count_shards(_get_vmapped_axes(mesh), mesh) > 1 and bool(get_sharding_axis_sizes(mesh))


def _get_partitioned_axes(mesh: Mesh) -> Axes:
    """The axes longer than 1 that no surrounding ``shard_map`` has made manual."""
    return tuple(x for x, size in mesh.shape.items() if size > 1 and x not in manual_axes())


def _get_vmapped_axes(mesh: Mesh) -> Axes:
    """The axes whose names a surrounding ``vmap`` binds."""
    bound = []
    for axis in mesh.axis_names:
        with contextlib.suppress(NameError):
            jax.lax.axis_size(axis)
            bound.append(axis)
    return tuple(axis for axis in bound if axis not in manual_axes())
