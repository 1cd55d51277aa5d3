"""Computes the gradient of mean pooling without overlap by repeating each element.

JAX writes that gradient as interior padding and a second pooling. The constraints that keep both
correct on uneven shards (see ``moves``) would make XLA store the padded array, and exchange halos::

    dx = reduce_window_sum(pad(dy, (k - 1, k - 1, k - 1)), k)      # before
    dx = repeat(dy, k)                                             # after
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode


class Repetition(NamedTuple):
    """A padding and a pooling that together repeat each element, and append zeros.

    Attributes:
      nodes: The two operations.
    """

    nodes: tuple[GraphNode, GraphNode]

    def suits(self, shard_counts: Sequence[int]) -> bool:
        """Checks that each device has the sources of its results, with these shards per dim."""
        padding, pooling = self.nodes
        shapes = padding.operands[0].shape, pooling.results[0].shape
        dims = zip(*shapes, pooling.params["window_dimensions"], shard_counts, strict=True)
        return all(
            shards == 1 or count * math.ceil(before / shards) == math.ceil(after / shards)
            for before, after, count, shards in dims
        )

    def repeat(self, source: jax.Array) -> jax.Array:
        """Computes the pooling's result from the padding's operand."""
        pooling = self.nodes[-1]
        for dim, count in enumerate(pooling.params["window_dimensions"]):
            if count > 1:
                source = jnp.repeat(source, count, axis=dim)
        sizes = zip(pooling.results[0].shape, source.shape, strict=True)
        return jnp.pad(source, [(0, size - repeated) for size, repeated in sizes])


def find_repetitions(graph: DataflowGraph) -> dict[GraphArray, Repetition]:
    """Returns the gradients of such poolings, keyed by their result."""
    paddings = {node.results[0]: node for node in graph.nodes if node.name == "pad"}
    repetitions = {}
    for node in graph.nodes:
        padding = paddings.get(node.operands[0]) if node.name == "reduce_window_sum" else None
        if padding is None or not graph.is_zero(padding.operands[1]):
            continue
        if padding.has_scope_of(node) and _is_repetition(padding, node):
            repetitions[node.results[0]] = Repetition((padding, node))
    return repetitions


def _is_repetition(padding: GraphNode, pooling: GraphNode) -> bool:
    params = pooling.params
    steps = {*params["window_strides"], *params["base_dilation"], *params["window_dilation"]}
    if steps != {1} or any(map(any, params["padding"])):
        return False
    dims = zip(padding.params["padding_config"], params["window_dimensions"], strict=True)
    return all(
        before == interior == window - 1 <= after for (before, after, interior), window in dims
    )
