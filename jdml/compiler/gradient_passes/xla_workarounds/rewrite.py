"""Replaces the equations that XLA may partition incorrectly, or that ``vmap`` cannot handle.

Training and evaluation steps run this pass after differentiation, so it also covers the backward
pass. It predicts each array's layout. It then wraps affected matmuls, convolutions, pooling
gradients, FFTs, Pallas kernels and ``top_k`` calls in a ``shard_map``, and adds sharding
constraints to batched gathers and scatters, and to operations that move rows. Other equations are
left unchanged. The package docstring lists the XLA bugs.

A step may also run under a ``vmap`` over workers. Operations without a usable batching rule are
then wrapped to run separately on each worker.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.expert_regions import is_routed_matmul
from jdml.compiler.analysis.graph import DataflowGraph, GraphNode
from jdml.compiler.analysis.pallas_grids import PALLAS_CALL
from jdml.compiler.analysis.ragged import GROUPED_DOT, RAGGED_DOT
from jdml.compiler.analysis.trace import rebuild_graph
from jdml.compiler.float8_dot import is_float8_dot
from jdml.compiler.gradient_passes.auto_sharding.sequence_parallel import MODEL
from jdml.compiler.gradient_passes.grouped_matmuls.rewrite import shard_expert_regions
from jdml.compiler.gradient_passes.xla_workarounds.contractions import (
    BATCH,
    IN_FEATURES,
    EinsumContraction,
    describe_convolution,
    describe_grouped_dot,
    describe_matmul,
    is_safe_for_xla,
    partition_contraction,
)
from jdml.compiler.gradient_passes.xla_workarounds.cumulative import (
    CUMULATIVE_OPERATIONS,
    accumulate_on_shards,
)
from jdml.compiler.gradient_passes.xla_workarounds.edges import concatenate_edges, find_interior
from jdml.compiler.gradient_passes.xla_workarounds.indexing import (
    choose_consistent_specs,
    is_batched_indexing,
    replace_scatter_of_rows,
)
from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import (
    constrained,
    contraction_on_shards,
    fft_on_shards,
    grouped_dot_on_shards,
    on_each_worker,
    top_k_on_shards,
)
from jdml.compiler.gradient_passes.xla_workarounds.mean_pooling import find_repetitions
from jdml.compiler.gradient_passes.xla_workarounds.moves import (
    describe_update,
    is_move_at_risk,
    is_range_gather,
    replace_move,
)
from jdml.compiler.gradient_passes.xla_workarounds.pallas_kernels import replace_pallas_call
from jdml.compiler.gradient_passes.xla_workarounds.partitioned_calls import replace_partitioned_call
from jdml.compiler.gradient_passes.xla_workarounds.rotations import (
    Rotation,
    find_rotations,
    rotate_on_shards,
)
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import (
    Axes,
    AxesPerDim,
    ShardingEstimate,
)
from jdml.sharding.constrain import manual_axes
from jdml.sharding.mesh import SEQ
from jdml.sharding.platforms import platform
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.components import group_by
from jdml.tracing.interpret import trace_replacement
from jdml.tracing.primitives import (
    CUSTOM_PARTITIONING,
    PRIMITIVE_KINDS,
    OpKind,
    get_named_axes,
    get_op_kind,
    get_primitive_name,
)
from jdml.tracing.walk import get_aval, rewrite_jaxpr, walk_equations

_WORKAROUNDS_ENABLED = True
"""Tests set this to False to reproduce XLA's wrong results."""

_CONVOLUTION, _MATMUL, _GATHER, _FFT = "conv_general_dilated", "dot_general", "gather", "fft"
_TOP_K, _CONCATENATE, _ADD = "top_k", "concatenate", "add_any"

_MAX_SAFE_AXES = 2
"""On more axes, XLA can reshard the arrays of a matmul or gather with needless communication."""

Replacement = Callable[..., Any]


def needs_workarounds(mesh: Mesh) -> bool:
    """Checks whether the function being traced is partitioned by XLA or vmapped over the mesh."""
    return bool(_get_partitioned_axes(mesh) or _get_vmapped_axes(mesh))


def apply_workarounds(
    jaxpr: Jaxpr,
    graph: DataflowGraph,
    weight_specs: Sequence[P],
    mesh: Mesh,
    batch_axes: Sequence[str],
) -> Jaxpr:
    """Returns an equivalent jaxpr that XLA computes correctly on this mesh.

    Args:
      jaxpr: A jaxpr that will not be differentiated further.
      graph: The dataflow graph of the jaxpr, or of the same function with fewer constraints.
      weight_specs: The spec of each of the graph's weights.
      mesh: The mesh that the jaxpr will run on.
      batch_axes: The axes that shard the batch, excluding the axes of an enclosing map.
    """
    uneven = _find_uneven_axes(graph, mesh, batch_axes)
    names = _find_affected_primitives(jaxpr, mesh, uneven) if _WORKAROUNDS_ENABLED else None
    if names:
        sizes = get_sharding_axis_sizes(mesh)
        estimate = ShardingEstimate(rebuild_graph(graph, jaxpr), weight_specs, sizes, batch_axes)
        jaxpr = _WorkaroundPass(estimate, mesh, uneven).rewrite(jaxpr, names)
        if GROUPED_DOT in names:
            jaxpr = shard_expert_regions(jaxpr, estimate, mesh)
    mapped = _get_vmapped_axes(mesh)
    return _make_vmappable(jaxpr, mesh, mapped) if mapped else jaxpr


def _find_uneven_axes(graph: DataflowGraph, mesh: Mesh, batch_axes: Sequence[str]) -> list[Axes]:
    """Returns the axes that may shard a dim unevenly: ``seq``, and those of an uneven batch."""
    sizes = get_sharding_axis_sizes(mesh)
    example_axes = tuple(axis for axis in batch_axes if axis in sizes)
    uneven: list[Axes] = [(SEQ,)] if SEQ in sizes else []
    if graph.has_uneven_batch(count_shards(example_axes, mesh)):
        uneven.append(example_axes)
    return uneven


def _find_affected_primitives(jaxpr: Jaxpr, mesh: Mesh, uneven: Sequence[Axes]) -> set[str]:
    """Returns the names of the jaxpr's primitives that XLA may partition badly on this mesh."""
    present = set(map(get_primitive_name, walk_equations(jaxpr)))
    # Inside a shard_map, a kernel needs even the axes of size 1 to be manual.
    is_partly_manual = 0 < len(manual_axes()) < len(mesh.axis_names)
    names = {PALLAS_CALL, CUSTOM_PARTITIONING} if is_partly_manual else set()
    if not _get_partitioned_axes(mesh):
        return names & present
    names |= {_CONVOLUTION, _FFT, GROUPED_DOT, PALLAS_CALL}
    uneven_counts = [count_shards(axes, mesh) for axes in uneven]
    moves = (x for x in walk_equations(jaxpr) if is_move_at_risk(x, uneven_counts, mesh))
    names |= set(map(get_primitive_name, moves))
    if len(_get_partitioned_axes(mesh)) > _MAX_SAFE_AXES:
        names |= {_MATMUL, _GATHER}
    if MODEL in _get_partitioned_axes(mesh) and any(map(is_float8_dot, walk_equations(jaxpr))):
        names.add(_MATMUL)
    if uneven:
        names |= {name for name in present if PRIMITIVE_KINDS.get(name) is OpKind.SCATTER}
    if SEQ in _get_partitioned_axes(mesh):
        names.update(CUMULATIVE_OPERATIONS)
        names.update((_CONCATENATE, _ADD))
    if platform(mesh) == "cpu":
        names.add(_TOP_K)
    if _has_multi_device_workers(mesh):
        names |= {get_primitive_name(x) for x in walk_equations(jaxpr) if is_batched_indexing(x)}
    return names & present


class _WorkaroundPass:
    """The rewrite rules. Each returns a replacement function, or None to keep the equation."""

    def __init__(self, estimate: ShardingEstimate, mesh: Mesh, uneven: Sequence[Axes]) -> None:
        self._estimate, self._mesh = estimate, mesh
        self._uneven = uneven
        self._rotations = find_rotations(estimate.graph)
        self._repetitions = find_repetitions(estimate.graph) if uneven else {}
        self._partitioned = set(_get_partitioned_axes(mesh))
        self._has_multi_device_workers = _has_multi_device_workers(mesh)

    def rewrite(self, jaxpr: Jaxpr, names: set[str]) -> Jaxpr:
        """Applies the rules to the primitives in ``names``, except inside a ``shard_map``."""
        rules = {
            _CONVOLUTION: self._replace_convolution,
            _MATMUL: self._replace_matmul,
            GROUPED_DOT: self._replace_grouped_dot,
            _FFT: self._replace_fft,
            _TOP_K: self._replace_top_k,
            _GATHER: self._replace_gather,
            PALLAS_CALL: self._replace_pallas_call,
            CUSTOM_PARTITIONING: self._replace_custom_partitioning,
            _CONCATENATE: self._replace_concatenation,
            _ADD: lambda node: None,  # It only ends the gradient of a rotation.
            **dict.fromkeys(CUMULATIVE_OPERATIONS, self._replace_cumulative),
        }
        rules_by_kind = {
            OpKind.SCATTER: self._replace_scatter,
            OpKind.REARRANGE: self._replace_move,
            OpKind.WINDOW: self._replace_move,
        }
        # An equation of a function that is called several times has a node for each call.
        selected = [node for node in self._estimate.graph.nodes if node.name in names]
        nodes = group_by(selected, lambda node: id(node.equations[-1]))

        def replace(equation: JaxprEqn) -> list[JaxprEqn]:
            if not (pending := nodes.get(id(equation))):
                return [equation]
            node = pending.pop(0)
            if pattern := self._replace_pattern(node):
                first, whole = pattern
                sources = first.equations[-1].invars[:1]
                return _trace_with_auto_axes(whole, equation.replace(invars=sources))
            rule = rules.get(node.name) or rules_by_kind[node.kind]
            function = rule(node)
            return [equation] if function is None else _trace_with_auto_axes(function, equation)

        return rewrite_jaxpr(jaxpr, replace, skip=lambda x: get_op_kind(x) is OpKind.SHARD_MAP)

    def _replace_convolution(self, node: GraphNode) -> Replacement:
        """Partitions every convolution manually, because XLA gets too many layouts wrong."""
        result = get_aval(node.equations[-1].outvars[0])
        if not all(array.size for array in (*node.operands, *node.results)):
            return lambda *_: jax.lax.full(result.shape, 0, result.dtype)  # It sums nothing.
        contraction = describe_convolution(node)
        layouts = self._assume_batch_sharding(contraction, self._get_layouts(node))
        partitioning = partition_contraction(contraction, layouts, self._estimate.sizes)
        # The graph does not link a convolution's input and output spatial dims, so record the
        # result's layout for later operations.
        self._estimate.propagate(node.results[0], contraction.layouts(partitioning)[-1])
        return contraction_on_shards(node.equations[-1], contraction, partitioning, self._mesh)

    def _replace_matmul(self, node: GraphNode) -> Replacement | None:
        """Partitions a matmul manually, unless its layouts are safe to leave to XLA."""
        contraction, layouts = describe_matmul(node), self._get_layouts(node)
        partitioning = partition_contraction(contraction, layouts, self._estimate.sizes)
        # If both operands differ between workers, the vmapped dim becomes a batch dim of the
        # matmul, and the worker axes do not count.
        gets_batched = all(map(self._estimate.graph.depends_on_samples, node.operands))
        axes = set(self._estimate.sizes) if gets_batched else self._partitioned
        has_few_axes = len(self._partitioned) <= _MAX_SAFE_AXES
        is_safe = has_few_axes or is_safe_for_xla(contraction, layouts, partitioning, axes)
        # XLA would scale an fp8 product after its all-reduce, which then could neither become a
        # reduce-scatter nor merge with others. A scale per shard applies before the sum.
        sums_over_model = MODEL in contraction.summed_axes(partitioning)
        if is_safe and not (sums_over_model and is_float8_dot(node.equations[-1])):
            return None
        return contraction_on_shards(node.equations[-1], contraction, partitioning, self._mesh)

    def _replace_grouped_dot(self, node: GraphNode) -> Replacement | None:
        """Partitions a grouped matmul that no expert region can have, such as a batch of them."""
        if is_routed_matmul(node.equations[-1]):
            return None
        contraction, (left, right, _, result) = describe_grouped_dot(node), self._get_layouts(node)
        partitioning = partition_contraction(
            contraction, [left, right, result], self._estimate.sizes
        )
        return grouped_dot_on_shards(node.equations[-1], contraction, partitioning, self._mesh)

    def _replace_gather(self, node: GraphNode) -> Replacement | None:
        if is_range_gather(node.equations[-1]):
            return self._replace_move(node)
        return self._replace_indexing(node)

    def _replace_scatter(self, node: GraphNode) -> Replacement | None:
        """Prepares a scatter for sharded rows, and keeps a batched one within its worker."""
        equation = node.equations[-1]
        if describe_update(equation):
            return self._replace_move(node)
        scatter = None
        if self._uneven:
            layout = self._get_layouts(node)[2]
            scatter = replace_scatter_of_rows(equation, layout, self._uneven, self._mesh)
        return self._replace_indexing(node, scatter) if self._has_multi_device_workers else scatter

    def _replace_indexing(
        self, node: GraphNode, replacement: Replacement | None = None
    ) -> Replacement | None:
        """Constrains all arrays of a gather or scatter to shard their batched dims the same way."""
        equation, layouts = node.equations[-1], self._get_layouts(node)
        if not is_batched_indexing(equation):
            return replacement
        *operand_specs, result_spec = choose_consistent_specs(
            equation, layouts, self._has_multi_device_workers
        )
        if all(spec is None for spec in operand_specs):
            return replacement
        return constrained(equation, operand_specs, [result_spec], self._mesh, replacement)

    def _replace_move(self, node: GraphNode) -> Replacement | None:
        counts = [count_shards(axes, self._mesh) for axes in self._uneven]
        return replace_move(node.equations[-1], self._get_layouts(node), counts, self._mesh)

    def _replace_concatenation(self, node: GraphNode) -> Replacement | None:
        """Avoids the all-to-alls of concatenating a few rows and an array that ``seq`` shards."""
        equation, dim = node.equations[-1], node.params["dimension"]
        interior = find_interior(equation, self._estimate.sizes.get(SEQ, 1))
        if interior is None or SEQ not in (layout := self._get_layouts(node)[interior])[dim]:
            return None
        # `jnp.pad` attaches one end after the other, so the next concatenation needs this layout.
        self._estimate.propagate(node.results[0], layout)
        return concatenate_edges(equation, interior, layout[dim], self._mesh)

    def _replace_pattern(self, last: GraphNode) -> tuple[GraphNode, Replacement] | None:
        """Returns the first of several operations, and a function of its operand for them all."""
        if repetition := self._repetitions.get(last.results[0]):
            arrays = repetition.nodes[0].operands[0], last.results[0]
            for layout in map(self._estimate.get_layout, arrays):
                if not repetition.suits([count_shards(axes, self._mesh) for axes in layout]):
                    return None
            return repetition.nodes[0], repetition.repeat
        rotation = self._rotations.get(last.results[0])
        if rotation and (rotate := self._replace_rotation(rotation)):
            return rotation.nodes[0], rotate
        return None

    def _replace_rotation(self, rotation: Rotation) -> Replacement | None:
        """Returns a roll as a function of its source, if ``seq`` shards that or the result."""
        arrays = rotation.source, rotation.nodes[-1].results[0]
        for layout in map(self._estimate.get_layout, arrays):
            is_even = not any(
                size % count_shards(axes, self._mesh)
                for size, axes in zip(rotation.source.shape, layout, strict=True)
            )
            if is_even and layout[rotation.dim] == (SEQ,) and rotation.suits(self._mesh.shape[SEQ]):
                for array in arrays:
                    self._estimate.propagate(array, layout)
                return rotate_on_shards(rotation, layout, self._mesh)
        return None

    def _replace_cumulative(self, node: GraphNode) -> Replacement | None:
        """Accumulates each shard on its device, if the operand or the result is sharded."""
        layout = max(self._get_layouts(node), key=lambda x: len(x[node.params["axis"]]))
        return accumulate_on_shards(node.equations[-1], layout, self._mesh)

    def _replace_fft(self, node: GraphNode) -> Replacement:
        """Runs the FFT on each device, with the transformed dims unsharded."""
        dims = range(len(node.operands[0].dims))[-len(node.params["fft_lengths"]) :]
        return fft_on_shards(node.equations[-1], self._unshard_dims(node, dims), self._mesh)

    def _replace_top_k(self, node: GraphNode) -> Replacement:
        """Runs ``top_k`` on each device's local rows. On CPUs, XLA would gather all rows."""
        layout = self._unshard_dims(node, [node.params["axis"]])
        return top_k_on_shards(node.equations[-1], layout, self._mesh)

    def _replace_custom_partitioning(self, node: GraphNode) -> Replacement:
        return replace_partitioned_call(node, self._estimate, self._mesh)

    def _replace_pallas_call(self, node: GraphNode) -> Replacement | None:
        return replace_pallas_call(node, self._estimate, self._mesh)

    def _unshard_dims(self, node: GraphNode, dims: Sequence[int]) -> AxesPerDim:
        """Returns the operand's layout with ``dims`` replicated."""
        layout = self._get_layouts(node)[0]
        return tuple(() if dim in dims else axes for dim, axes in enumerate(layout))

    def _get_layouts(self, node: GraphNode) -> list[AxesPerDim]:
        """Returns the operand and result layouts: exact with Explicit axes, otherwise estimated."""
        equation, estimate = node.equations[-1], self._estimate
        if not _is_explicit(equation):
            return [estimate.get_layout(array) for array in (*node.operands, *node.results)]
        types = [get_aval(variable) for variable in (*equation.invars, *equation.outvars)]
        return [estimate.spec_to_layout(x.sharding.spec, x.ndim) for x in types]

    def _assume_batch_sharding(
        self, contraction: EinsumContraction, layouts: list[AxesPerDim]
    ) -> list[AxesPerDim]:
        """Shards a convolution over the batch axes if the graph lost track of the batch dim.

        Otherwise every device would compute the global batch. In a kernel's gradient, both operands
        depend on the batch, and the examples are in the contracted (input feature) dim.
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


def _make_vmappable(jaxpr: Jaxpr, mesh: Mesh, mapped: Axes) -> Jaxpr:
    """Wraps the operations that a ``vmap`` over ``mapped`` would reject in a ``shard_map``."""

    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        params = equation.params
        # JAX can vmap a ragged_dot only if all three operands are mapped along dim 0.
        is_ragged = get_primitive_name(equation) == RAGGED_DOT
        is_grouped_collective = params.get("axis_index_groups") and set(mapped) & get_named_axes(
            equation
        )
        if is_ragged or is_grouped_collective:
            return _trace_with_auto_axes(on_each_worker(equation, mesh, mapped), equation)
        # A callback or FFI call can only run where all mesh axes are manual.
        if "vmap_method" in params and params["vmap_method"] is None:
            return _trace_with_auto_axes(on_each_worker(equation, mesh, mesh.axis_names), equation)
        return [equation]

    return rewrite_jaxpr(jaxpr, replace, skip=lambda x: get_primitive_name(x) == "custom_vmap_call")


def _trace_with_auto_axes(function: Replacement, equation: JaxprEqn) -> list[JaxprEqn]:
    """Traces ``function`` as the replacement for ``equation``, treating Explicit axes as Auto."""
    if _is_explicit(equation):
        specs = [get_aval(x).sharding.spec for x in equation.outvars]
        out_sharding = specs if equation.primitive.multiple_results else specs[0]
        function = jax.sharding.auto_axes(function, out_sharding=out_sharding)
    return trace_replacement(function, equation)


def _is_explicit(equation: JaxprEqn) -> bool:
    return any(get_aval(x).sharding.mesh.explicit_axes for x in equation.outvars)


def get_sharding_axis_sizes(mesh: Mesh) -> dict[str, int]:
    """Returns the sizes of the axes that can shard arrays in the function being traced."""
    mapped = _get_vmapped_axes(mesh)
    return {axis: mesh.shape[axis] for axis in _get_partitioned_axes(mesh) if axis not in mapped}


def _has_multi_device_workers(mesh: Mesh) -> bool:
    """Checks whether a ``vmap`` maps over several workers that each have several devices."""
    return count_shards(_get_vmapped_axes(mesh), mesh) > 1 and bool(get_sharding_axis_sizes(mesh))


def _get_partitioned_axes(mesh: Mesh) -> Axes:
    """Returns the axes of size above 1 that no enclosing ``shard_map`` has made manual."""
    return tuple(x for x, size in mesh.shape.items() if size > 1 and x not in manual_axes())


def _get_vmapped_axes(mesh: Mesh) -> Axes:
    """Returns the mesh axes whose names an enclosing ``vmap`` binds."""
    bound = []
    for axis in mesh.axis_names:
        with contextlib.suppress(NameError):
            jax.lax.axis_size(axis)
            bound.append(axis)
    return tuple(axis for axis in bound if axis not in manual_axes())
