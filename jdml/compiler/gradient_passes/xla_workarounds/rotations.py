"""Runs ``jnp.roll`` along a sharded dim, and its gradient, with one message to a neighbor.

JAX writes a roll as two slices and a concatenation, and its gradient as a split, two paddings and a
sum. XLA would move data for each of these operations::

    y = concatenate([x[k:], x[:k]])                      # before
    y = concatenate([x[k:], ppermute(x[:k])])            # after, on each device's shard

Shards that are uneven, or shorter than the shift, are left to the other rules.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

import jax
from jax.sharding import Mesh

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode
from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import map_over_shards
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import AxesPerDim


class Rotation(NamedTuple):
    """Operations that together compute ``concatenate([x[cut:], x[:cut]])`` along ``dim``.

    Attributes:
      nodes: The operations. The first reads ``x``, and the last computes the result.
    """

    nodes: tuple[GraphNode, ...]
    dim: int
    cut: int

    @property
    def source(self) -> GraphArray:
        return self.nodes[0].operands[0]

    @property
    def shift(self) -> int:
        """The number of rows that wrap around: positive from the start, negative from the end."""
        size = self.source.shape[self.dim]
        return self.cut if 2 * self.cut <= size else self.cut - size

    def suits(self, num_shards: int) -> bool:
        """Checks whether each of this many shards needs rows of only one neighbor."""
        shard_size, remainder = divmod(self.source.shape[self.dim], num_shards)
        return num_shards > 1 and remainder == 0 and 0 < abs(self.shift) <= shard_size


def find_rotations(graph: DataflowGraph) -> dict[GraphArray, Rotation]:
    """Returns the rolls and their gradients, keyed by the result of their last operation."""
    parts = (node for node in graph.nodes if node.name in ("slice", "split", "pad"))
    producers = {result: node for node in parts for result in node.results}
    rotations = {}
    for node in graph.nodes:
        if node.name not in ("concatenate", "add_any") or len(node.operands) != 2:
            continue
        first, second = map(producers.get, node.operands)
        if first is None or second is None or first.name != second.name:
            continue
        rotation = None
        if (node.name, first.name) == ("concatenate", "slice"):
            rotation = _match_slices(first, second, node)
        elif (node.name, first.name) == ("add_any", "pad"):
            rotation = _match_paddings(first, second, node, producers, graph)
        if rotation is None or rotation.source.shape != node.results[0].shape:
            continue
        if all(map(node.has_scope_of, rotation.nodes)):  # The replacement reads the source.
            rotations[node.results[0]] = rotation
    return rotations


def _match_slices(tail: GraphNode, head: GraphNode, last: GraphNode) -> Rotation | None:
    dim = last.params["dimension"]
    source = tail.operands[0]
    cut = tail.params["start_indices"][dim]
    ranges = [
        (x.params["start_indices"][dim], x.params["limit_indices"][dim]) for x in (tail, head)
    ]
    if head.operands[0] is source and ranges == [(cut, source.shape[dim]), (0, cut)]:
        return Rotation((tail, head, last), dim, cut)
    return None


def _match_paddings(
    tail: GraphNode,
    head: GraphNode,
    last: GraphNode,
    producers: Mapping[GraphArray, GraphNode],
    graph: DataflowGraph,
) -> Rotation | None:
    split = producers.get(head.operands[0])
    if split is None or split.name != "split":
        return None
    if list(split.results) != [head.operands[0], tail.operands[0]]:
        return None
    dim = split.params["axis"]
    cut, rest = map(int, split.params["sizes"])
    for node, padding in ((tail, (0, cut, 0)), (head, (rest, 0, 0))):
        expected = [padding if i == dim else (0, 0, 0) for i in range(len(node.results[0].dims))]
        if not graph.is_zero(node.operands[1]) or list(node.params["padding_config"]) != expected:
            return None
    return Rotation((split, tail, head, last), dim, cut)


def rotate_on_shards(
    rotation: Rotation, layout: AxesPerDim, mesh: Mesh
) -> Callable[..., jax.Array]:
    """Returns the rotation as a function of its source, which has this layout."""
    dim = rotation.dim
    axes = layout[dim]

    def on_device(shard: jax.Array) -> jax.Array:
        num_shards = jax.lax.axis_size(axes)
        step = -1 if rotation.shift > 0 else 1
        neighbors = [(index, (index + step) % num_shards) for index in range(num_shards)]
        head = jax.lax.slice_in_dim(shard, None, rotation.shift, axis=dim)
        tail = jax.lax.slice_in_dim(shard, rotation.shift, None, axis=dim)
        if rotation.shift > 0:
            head = jax.lax.ppermute(head, axes, neighbors)
        else:
            tail = jax.lax.ppermute(tail, axes, neighbors)
        return jax.lax.concatenate([tail, head], dim)

    return map_over_shards(on_device, mesh, [layout], layout)
