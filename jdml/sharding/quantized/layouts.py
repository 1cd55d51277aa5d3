"""Follows the sharding of each marked weight to its matmuls, and that of its gradient back.

The classes of dims do not suffice here: the square kernels of an attention layer have the same two
classes, and FSDP may split either. A wrong layout would cost bytes, but change no value.
"""

import collections
import math
from collections.abc import Callable, Iterable, Mapping

from jax.sharding import PartitionSpec as P

from jdml.sharding.quantized.marks import find_marks
from jdml.sharding.xla_workarounds.sharding_estimate import AxesPerDim, ShardingEstimate
from jdml.tracing.graph import GraphArray, GraphNode
from jdml.tracing.primitives import OpKind, name_of

Layouts = dict[GraphArray, AxesPerDim]

_Edge = tuple[GraphArray, GraphArray, GraphNode]


def is_constraint(node: GraphNode) -> bool:
    """Whether the node is a sharding constraint."""
    return name_of(node.equations[-1]) == "sharding_constraint"


def find_sharded_dim(layout: AxesPerDim, axis: str) -> int | None:
    """The dim whose shards a gather over this axis concatenates, if there is one."""
    return next((dim for dim, axes in enumerate(layout) if axes[-1:] == (axis,)), None)


def find_fsdp_layouts(estimate: ShardingEstimate, axis: str) -> tuple[Layouts, Layouts]:
    """The layouts of the arrays that ``axis`` shards: those made of weights, and of gradients."""
    graph, marks = estimate.graph, find_marks(estimate.graph)
    edges = [
        (operand, result, node)
        for node in graph.nodes
        if node.kind in (OpKind.ELEMENTWISE, OpKind.ANNOTATION, OpKind.REARRANGE)
        for operand in node.operands
        for result in node.results
    ]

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

    stored = _propagate_layouts(
        {x: estimate.get_layout(x) for x in graph.weights}, edges, forward, axis
    )
    weights = {x.params["mark"]: x.results[0] for x in marks if not x.params["is_gradient"]}
    of_gradients = {}
    for node in (x for x in marks if x.params["is_gradient"]):
        weight, (gradient,) = weights.get(node.params["mark"]), node.operands
        # Under a vmap over the samples there is a gradient for each, and no sum to send.
        if weight in stored and weight.shape == gradient.shape:
            of_gradients[gradient] = stored[weight]
    of_weights = {x: stored[x] for x in weights.values() if x in stored}
    reversed_edges = [(result, operand, node) for operand, result, node in edges]
    return (
        _propagate_layouts(of_weights, edges, forward, axis),
        _propagate_layouts(of_gradients, reversed_edges, backward, axis),
    )


def get_constraint_layout(constraint: GraphNode, estimate: ShardingEstimate) -> AxesPerDim:
    """The axes that a constraint names."""
    spec = getattr(constraint.equations[-1].params["sharding"], "spec", P())
    return estimate.spec_to_layout(spec, len(constraint.results[0].dims))


def _propagate_layouts(
    known: Layouts,
    edges: Iterable[_Edge],
    move: Callable[[AxesPerDim, _Edge], AxesPerDim],
    axis: str,
) -> Layouts:
    """Carries layouts along the edges, for as long as the axis shards a dim."""
    leaving = collections.defaultdict(list)
    for edge in edges:
        leaving[edge[0]].append(edge)
    found: Layouts = {}
    waiting = collections.deque(known.items())
    while waiting:
        array, layout = waiting.popleft()
        if array not in found and find_sharded_dim(layout, axis) is not None:
            found[array] = layout
            waiting.extend((edge[1], move(layout, edge)) for edge in leaving[array])
    return found


def _transfer_layout(layout: AxesPerDim, edge: _Edge, sizes: Mapping[str, int]) -> AxesPerDim:
    """The layout at the other end of an edge; a dim loses axes that do not divide it."""
    moved = []
    for dim, size in zip(_find_source_dims(*edge), edge[1].shape, strict=True):
        axes = () if dim is None else layout[dim]
        moved.append(() if size % math.prod(sizes[axis] for axis in axes) else axes)
    return tuple(moved)


def _find_source_dims(source: GraphArray, target: GraphArray, node: GraphNode) -> list[int | None]:
    """For each dim of the target, the dim of the source that it continues."""
    dims: list[int | None] = list(range(len(source.dims)))
    if node.name == "transpose":
        order = list(node.params["permutation"])
        return order if target in node.results else [order.index(dim) for dim in dims]
    if node.name in ("row", "rows", "stack", "unstack"):
        stacked = node.params.get("axis", 0)
        if len(target.dims) > len(source.dims):
            return [*dims[:stacked], None, *dims[stacked:]]
        return dims[:stacked] + dims[stacked + 1 :]
    if node.name in ("reshape", "squeeze", "broadcast_in_dim") and source.size == target.size:
        # Of dims that are merged or divided, the major one stays split.
        starts = {math.prod(source.shape[:i]): i for i, n in enumerate(source.shape) if n > 1}
        return [starts.get(math.prod(target.shape[:i])) for i in range(len(target.dims))]
    return dims if len(source.dims) == len(target.dims) else [None] * len(target.dims)
