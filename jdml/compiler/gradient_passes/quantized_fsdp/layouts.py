"""Tracks FSDP sharding forward from each weight, and backward from each weight's gradient.

The quantized FSDP pass must know which dim to gather or scatter, even after a weight is cast,
transposed or reshaped. A *layout* lists the mesh axes that shard each dim. For example, if ``w``
has the layout ``(("fsdp",), ())``, then ``w.T.astype(bfloat16)`` has ``((), ("fsdp",))``. Tracking
starts at the marks, and stops at any primitive that is not elementwise, a rearrangement or an
annotation.

The dimension groups that ``ShardingEstimate`` relies on are not enough here: the square kernels of
an attention layer have the same two groups, and FSDP may shard either. A wrong layout would cause
extra communication, but change no value.
"""

import collections
import math
from collections.abc import Callable, Iterable, Mapping

from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import GraphArray, GraphNode
from jdml.compiler.gradient_passes.quantized_fsdp.marks import find_marks
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import (
    AxesPerDim,
    ShardingEstimate,
    without_axes,
)
from jdml.sharding.mesh import SEQ
from jdml.tracing.components import group_by
from jdml.tracing.dim_links import get_links_by_dim
from jdml.tracing.primitives import OpKind, get_primitive_name

Layouts = dict[GraphArray, AxesPerDim]

_Edge = tuple[GraphArray, GraphArray, GraphNode]
"""``(source, target, node)``: a step through a node, in either direction."""


def is_constraint(node: GraphNode) -> bool:
    """Checks whether the node is a sharding constraint."""
    return get_primitive_name(node.equations[-1]) == "sharding_constraint"


def find_sharded_dim(layout: AxesPerDim, axis: str) -> int | None:
    """Returns the dim that has ``axis`` as its minor-most mesh axis, or None.

    A gather over ``axis`` concatenates adjacent shards of that dim.
    """
    return next((dim for dim, axes in enumerate(layout) if axes[-1:] == (axis,)), None)


def find_fsdp_layouts(estimate: ShardingEstimate, axis: str) -> tuple[Layouts, Layouts]:
    """Finds the weight and gradient arrays that are sharded over the FSDP ``axis``.

    Returns:
      The layouts of the arrays derived from marked weights, and the layouts of the arrays that flow
      into their gradients.
    """
    graph, marks = estimate.graph, find_marks(estimate.graph)
    edges = [
        (operand, result, node)
        for node in graph.nodes
        if node.kind in (OpKind.ELEMENTWISE, OpKind.ANNOTATION, OpKind.REARRANGE)
        for operand in node.operands
        for result in node.results
    ]

    # Both transfer functions return () to stop the tracking at an edge.
    def backward(layout: AxesPerDim, edge: _Edge) -> AxesPerDim:
        return (
            ()
            if estimate.dim_groups.has_batch_dim(edge[1])
            else _transfer_layout(layout, edge, estimate.sizes)
        )

    def forward(layout: AxesPerDim, edge: _Edge) -> AxesPerDim:
        _, result, node = edge
        if not graph.is_weight(result):
            return ()
        if is_constraint(node):
            return get_constraint_layout(node, estimate)
        return _transfer_layout(layout, edge, estimate.sizes)

    def get_stored_layout(weight: GraphArray) -> AxesPerDim:
        # XLA gathers over `seq` before the codec, and scatters over it after the codec.
        return without_axes(estimate.get_layout(weight), () if axis == SEQ else (SEQ,))

    # First carry the layouts from the stored weights to their marks. Then give each marked gradient
    # the layout of its weight, and propagate from the marks in both directions.
    stored = _propagate_layouts(
        {x: get_stored_layout(x) for x in graph.weights}, edges, forward, axis
    )
    weights = {x.params["mark"]: x.results[0] for x in marks if not x.params["is_gradient"]}
    gradient_layouts = {}
    for node in (x for x in marks if x.params["is_gradient"]):
        weight, (gradient,) = weights.get(node.params["mark"]), node.operands
        # The shapes differ for per-example gradients under a vmap, which have no sum to send.
        if weight in stored and weight.shape == gradient.shape:
            gradient_layouts[gradient] = stored[weight]
    weight_layouts = {x: stored[x] for x in weights.values() if x in stored}
    reversed_edges = [(result, operand, node) for operand, result, node in edges]
    return (
        _propagate_layouts(weight_layouts, edges, forward, axis),
        _propagate_layouts(gradient_layouts, reversed_edges, backward, axis),
    )


def get_constraint_layout(constraint: GraphNode, estimate: ShardingEstimate) -> AxesPerDim:
    """Returns the layout that a sharding constraint specifies."""
    spec = getattr(constraint.equations[-1].params["sharding"], "spec", P())
    return estimate.spec_to_layout(spec, len(constraint.results[0].dims))


def _propagate_layouts(
    known: Layouts,
    edges: Iterable[_Edge],
    transfer: Callable[[AxesPerDim, _Edge], AxesPerDim],
    axis: str,
) -> Layouts:
    """Propagates layouts breadth-first along the edges, as long as ``axis`` still shards a dim."""
    outgoing = group_by(edges, lambda edge: edge[0])
    layouts: Layouts = {}
    queue = collections.deque(known.items())
    while queue:
        array, layout = queue.popleft()
        if array not in layouts and find_sharded_dim(layout, axis) is not None:
            layouts[array] = layout
            queue.extend((edge[1], transfer(layout, edge)) for edge in outgoing[array])
    return layouts


def _transfer_layout(layout: AxesPerDim, edge: _Edge, sizes: Mapping[str, int]) -> AxesPerDim:
    """Returns the layout of an edge's target. A dim that its axes do not divide is unsharded."""
    target_layout = []
    for dim, size in zip(_find_source_dims(*edge), edge[1].shape, strict=True):
        axes = () if dim is None else layout[dim]
        target_layout.append(() if size % math.prod(sizes[axis] for axis in axes) else axes)
    return tuple(target_layout)


def _find_source_dims(source: GraphArray, target: GraphArray, node: GraphNode) -> list[int | None]:
    """Returns the source dim that corresponds to each target dim, or None if there is none."""
    dims: list[int | None] = list(range(len(source.dims)))
    # "row" slices an operand of a scan, and "rows" stacks a result.
    if node.name in ("row", "rows"):
        return [None, *dims] if len(target.dims) > len(source.dims) else dims[1:]
    # A broadcast that adds dims and elements ends the tracking.
    only_moves_dims = node.name in ("transpose", "reshape", "squeeze", "broadcast_in_dim")
    if node.name in ("stack", "unstack") or (only_moves_dims and source.size == target.size):
        # When a reshape merges or splits dims, it links the major one, which carries the sharding.
        arrays = [*node.operands, *node.results]
        links = get_links_by_dim(node.equations[-1], arrays.index(target))
        source_dims = {dim: link.dims[arrays.index(source)] for dim, link in links.items()}
        return [source_dims.get(dim) for dim in range(len(target.dims))]
    return dims if len(source.dims) == len(target.dims) else [None] * len(target.dims)
