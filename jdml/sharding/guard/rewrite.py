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
from jdml.sharding.fit import num_parts
from jdml.sharding.guard.contractions import (
    INPUTS,
    ROWS,
    Contraction,
    divide,
    is_plain,
    of_convolution,
    of_grouped_dot,
    of_matmul,
)
from jdml.sharding.guard.estimate import Axes, Estimate, Layout
from jdml.sharding.guard.indexing import agreeing_specs, is_batched
from jdml.sharding.guard.manual import (
    fft_on_shards,
    grouped_dot_on_shards,
    on_each_worker,
    on_shards,
    top_k_on_shards,
)
from jdml.sharding.platforms import platform
from jdml.tracing.graph import Graph, Node
from jdml.tracing.interpret import equations_of
from jdml.tracing.primitives import Kind, kind_of, name_of, named_axes
from jdml.tracing.ragged import GROUPED_DOT, RAGGED_DOT
from jdml.tracing.trace import graph_like, trace
from jdml.tracing.walk import aval_of, equations, rewritten

_AVOIDS_FAULTS = True
"""Tests set this to False, to see XLA's wrong numbers."""

_CONVOLUTION, _MATMUL, _GATHER, _FFT = "conv_general_dilated", "dot_general", "gather", "fft"
_TOP_K = "top_k"

Replacement = Callable[..., Any]


def needs_guard(mesh: Mesh) -> bool:
    """Whether the function that is being traced will be partitioned by XLA, or mapped."""
    return bool(_partitioned_axes(mesh) or _mapped_axes(mesh))


def call_guarded(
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
    if not needs_guard(mesh):
        return function(params, batch)
    traced = trace(function, params, batch, sample_dims=sample_dims)
    jaxpr = guarded(traced.jaxpr, traced.graph, specs, mesh, batch_axes)
    return traced.rebuild(jaxpr_as_fun(jaxpr)(*traced.inputs))


def guarded(
    jaxpr: ClosedJaxpr,
    graph: Graph,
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
    names = _guarded_primitives(jaxpr, mesh) if _AVOIDS_FAULTS and _partitioned_axes(mesh) else None
    if names:
        sizes = splitting_sizes(mesh)
        estimate = Estimate(graph_like(graph, jaxpr), weight_specs, sizes, batch_axes)
        jaxpr = _Guard(estimate, mesh).rewritten(jaxpr, names)
    mapped = _mapped_axes(mesh)
    return _mappable(jaxpr, mesh, mapped) if mapped else jaxpr


def _guarded_primitives(jaxpr: ClosedJaxpr, mesh: Mesh) -> set[str]:
    """The names of the jaxpr's primitives that XLA may partition badly on this mesh."""
    # On one or two axes, the sweeps have found only convolutions and FFTs to give wrong numbers.
    names = {_CONVOLUTION, _FFT, GROUPED_DOT}
    if len(_partitioned_axes(mesh)) > 2:
        names |= {_MATMUL, _GATHER}
    if platform(mesh) == "cpu":
        names.add(_TOP_K)
    if _has_split_workers(mesh):
        names |= {name_of(x) for x in equations(jaxpr) if is_batched(x)}
    return names.intersection(map(name_of, equations(jaxpr)))


class _Guard:
    """Decides for each node of a graph what has to be computed in its place."""

    def __init__(self, estimate: Estimate, mesh: Mesh) -> None:
        self._estimate, self._mesh = estimate, mesh
        self._partitioned = set(_partitioned_axes(mesh))
        self._has_split_workers = _has_split_workers(mesh)

    def rewritten(self, jaxpr: ClosedJaxpr, names: set[str]) -> ClosedJaxpr:
        rules = {
            _CONVOLUTION: self._convolution,
            _MATMUL: self._matmul,
            GROUPED_DOT: self._grouped_dot,
            _FFT: self._fft,
            _TOP_K: self._top_k,
            _GATHER: self._indexing,
        }
        # An equation of a function that is called several times has a node for each call.
        nodes: dict[int, collections.deque[Node]] = collections.defaultdict(collections.deque)
        for node in self._estimate.graph.nodes:
            if node.name in names:
                nodes[id(node.equations[-1])].append(node)

        def replace(equation: JaxprEqn) -> list[JaxprEqn]:
            if not (waiting := nodes.get(id(equation))):
                return [equation]
            node = waiting.popleft()
            function = (self._indexing if node.kind is Kind.SCATTER else rules[node.name])(node)
            return [equation] if function is None else _equations_of(function, equation)

        return rewritten(jaxpr, replace, skip=lambda x: kind_of(x) is Kind.REGION)

    def _convolution(self, node: Node) -> Replacement:
        """XLA gets no convolution at all, since too many of their layouts are wrong."""
        contraction = of_convolution(node)
        layouts = self._with_samples(contraction, self._layouts(node))
        division = divide(contraction, layouts, self._estimate.sizes)
        # The graph does not relate height and width on the two sides of a convolution.
        self._estimate.spread(node.results[0], contraction.layouts(division)[-1])
        return on_shards(node.equations[-1], contraction, division, self._mesh)

    def _matmul(self, node: Node) -> Replacement | None:
        contraction, layouts = of_matmul(node), self._layouts(node)
        division = divide(contraction, layouts, self._estimate.sizes)
        # If both operands differ between workers, the mapped dim will be a batched dim.
        gets_batched = all(map(self._estimate.graph.has_samples, node.operands))
        axes = set(self._estimate.sizes) if gets_batched else self._partitioned
        if is_plain(contraction, layouts, division, axes):
            return None
        return on_shards(node.equations[-1], contraction, division, self._mesh)

    def _grouped_dot(self, node: Node) -> Replacement:
        """XLA could not divide its blocks, whose rows depend on the data."""
        contraction, (left, right, _, result) = of_grouped_dot(node), self._layouts(node)
        division = divide(contraction, [left, right, result], self._estimate.sizes)
        return grouped_dot_on_shards(node.equations[-1], contraction, division, self._mesh)

    def _indexing(self, node: Node) -> Replacement | None:
        """Splits the batched dims of a gather or a scatter in the same way in all of its arrays."""
        equation, layouts = node.equations[-1], self._layouts(node)
        if not is_batched(equation):
            return None
        *of_operands, of_result = agreeing_specs(equation, layouts, self._has_split_workers)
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

    def _fft(self, node: Node) -> Replacement:
        """Each device transforms whole signals, which are split only along the other dims."""
        dims = range(len(node.operands[0].dims))[-len(node.params["fft_lengths"]) :]
        return fft_on_shards(node.equations[-1], self._whole_along(node, dims), self._mesh)

    def _top_k(self, node: Node) -> Replacement:
        """Each device searches its own rows; XLA for CPUs would gather those of all devices."""
        layout = self._whole_along(node, [node.params["axis"]])
        return top_k_on_shards(node.equations[-1], layout, self._mesh)

    def _whole_along(self, node: Node, dims: Sequence[int]) -> Layout:
        """The operand's layout, without a split of these dims or of one that it does not divide."""
        splits = enumerate(zip(node.operands[0].shape, self._layouts(node)[0], strict=True))
        return tuple(
            () if dim in dims or size % num_parts(axes, self._mesh) else axes
            for dim, (size, axes) in splits
        )

    def _layouts(self, node: Node) -> list[Layout]:
        """Those of the node's operands and result; with Explicit axes, their types have them."""
        equation, estimate = node.equations[-1], self._estimate
        if not _is_explicit(equation):
            return [estimate.of(array) for array in (*node.operands, *node.results)]
        types = [aval_of(variable) for variable in (*equation.invars, *equation.outvars)]
        return [estimate.layout_of_spec(x.sharding.spec, x.ndim) for x in types]

    def _with_samples(self, contraction: Contraction, layouts: list[Layout]) -> list[Layout]:
        """If the graph has lost the samples, takes a convolution's rows for them.

        Otherwise every device would compute the whole batch. In a kernel's gradient, both operands
        come from the batch, and its rows are summed over.
        """
        estimate = self._estimate
        from_batch = list(map(estimate.graph.has_samples, contraction.arrays))
        if not from_batch[0] or any(map(estimate.classes.has_batch, contraction.arrays)):
            return layouts
        assumed = contraction.layouts({INPUTS if from_batch[1] else ROWS: estimate.batch_axes})
        return [
            tuple(a or b for a, b in zip(new, old, strict=True))
            for new, old in zip(assumed, layouts, strict=True)
        ]


def _mappable(jaxpr: ClosedJaxpr, mesh: Mesh, mapped: Axes) -> ClosedJaxpr:
    """The jaxpr with regions around the operations that ``vmap`` over these axes would refuse."""

    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        params = equation.params
        # JAX maps a ragged_dot only if all three operands have the mapped dim, as their first.
        is_ragged = name_of(equation) == RAGGED_DOT
        in_groups = params.get("axis_index_groups") and set(mapped) & named_axes(equation)
        if is_ragged or in_groups:
            return _equations_of(on_each_worker(equation, mesh, mapped), equation)
        # A callback or a foreign function can run only where no axis is automatic.
        if "vmap_method" in params and params["vmap_method"] is None:
            return _equations_of(on_each_worker(equation, mesh, mesh.axis_names), equation)
        return [equation]

    return rewritten(jaxpr, replace, skip=lambda x: name_of(x) == "custom_vmap_call")


def _equations_of(function: Replacement, equation: JaxprEqn) -> list[JaxprEqn]:
    """The equations of ``function``, which has Auto axes, for the place of ``equation``."""
    if _is_explicit(equation):
        specs = [aval_of(x).sharding.spec for x in equation.outvars]
        out_sharding = specs if equation.primitive.multiple_results else specs[0]
        function = jax.sharding.auto_axes(function, out_sharding=out_sharding)
    return equations_of(function, equation)


def _is_explicit(equation: JaxprEqn) -> bool:
    return any(aval_of(x).sharding.mesh.explicit_axes for x in equation.outvars)


def splitting_sizes(mesh: Mesh) -> dict[str, int]:
    """The sizes of the axes that can split the arrays of the function that is being traced."""
    mapped = _mapped_axes(mesh)
    return {axis: mesh.shape[axis] for axis in _partitioned_axes(mesh) if axis not in mapped}


def _has_split_workers(mesh: Mesh) -> bool:
    """Whether a ``vmap`` maps over several workers, each of which has several devices."""
    return num_parts(_mapped_axes(mesh), mesh) > 1 and bool(splitting_sizes(mesh))


def _partitioned_axes(mesh: Mesh) -> Axes:
    """The axes longer than 1 that no surrounding ``shard_map`` has made manual."""
    return tuple(x for x, size in mesh.shape.items() if size > 1 and x not in manual_axes())


def _mapped_axes(mesh: Mesh) -> Axes:
    """The axes whose names a surrounding ``vmap`` binds."""
    bound = []
    for axis in mesh.axis_names:
        with contextlib.suppress(NameError):
            jax.lax.axis_size(axis)
            bound.append(axis)
    return tuple(axis for axis in bound if axis not in manual_axes())
