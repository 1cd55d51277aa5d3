"""Traces a function of weights and a batch, and builds its dataflow graph.

This is the entry point for analyses that work on a ``DataflowGraph``. The graph records which
arrays depend on the weights or on the batch, and which dims must be sharded together.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import Jaxpr

from jdml._typing import PyTree
from jdml.compiler.analysis.batch_dims import mark_batch_dims, mark_drawn_samples
from jdml.compiler.analysis.capacity_dims import find_capacity_dims
from jdml.compiler.analysis.drawn_samples import find_drawn_samples
from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray
from jdml.compiler.analysis.graph_rules import add_jaxpr
from jdml.tracing.call import TracedCall, replace_leaves, trace_call


class TracedGraph(NamedTuple):
    """A traced function call with its dataflow graph.

    Attributes:
      jaxpr: The jaxpr, with its constants.
      inputs: The leaves of the arguments that the jaxpr takes.
      graph: The dataflow graph of the jaxpr.
      rebuild: Builds the function's result pytree from the jaxpr's outputs.
    """

    jaxpr: Jaxpr
    inputs: list[Any]
    graph: DataflowGraph
    rebuild: Callable[[Sequence[Any]], PyTree]


def trace_graph(
    function: Callable[..., PyTree],
    params: PyTree,
    batch: PyTree,
    *others: PyTree,
    sample_dims: int | Sequence[int | None] = 0,
    axis_names: Sequence[str] = (),
) -> TracedGraph:
    """Traces ``function(params, batch, *others)`` with :func:`trace_call`, and builds its graph.

    Args:
      function: A function of pytrees. Its arguments may be given as ``jax.ShapeDtypeStruct``.
      params: The weights.
      batch: The data.
      *others: Further arguments.
      sample_dims: The batch dim of each leaf of ``batch``, or one dim for all leaves that have it.
        None marks a leaf that all examples share.
      axis_names: Axes that the function may use in collectives, in addition to those of enclosing
        ``vmap`` or ``shard_map`` calls.
    """
    call = trace_call(function, params, batch, *others, axis_names=axis_names)
    num_weights, num_data = len(jax.tree.leaves(params)), len(jax.tree.leaves(batch))
    positions = [sample_dims] * num_data if isinstance(sample_dims, int) else sample_dims
    graph = build_graph_from_call(call, num_weights, positions)
    return TracedGraph(call.jaxpr, call.inputs, graph, call.rebuild)


def build_graph_from_call(
    call: TracedCall,
    num_weights: int,
    sample_dims: Sequence[int | None],
    enters_shard_maps: bool = False,
) -> DataflowGraph:
    """Builds the dataflow graph of a traced call.

    Args:
      call: A call whose argument leaves are the weights, then the batch, then anything else.
      num_weights: The number of weight leaves.
      sample_dims: The batch dim of each batch leaf, or None for a leaf that all examples share.
      enters_shard_maps: Whether to include the operations inside ``shard_map`` calls.
    """
    graph = build_graph(call.jaxpr, enters_shard_maps)
    # Leaves that the jaxpr does not take get placeholders, so that positions match the arguments.
    placeholders = [GraphArray((), (), None) for _ in call.is_input]
    arrays = replace_leaves(placeholders, call.is_input, graph.scope.arguments)
    data = zip(arrays[num_weights:][: len(sample_dims)], sample_dims, strict=True)
    dims = {x: x.dims[i] for x, i in data if i is not None and i < len(x.dims)}
    mark_arguments(graph, arrays[:num_weights], dims)
    return graph


def rebuild_graph(graph: DataflowGraph, jaxpr: Jaxpr) -> DataflowGraph:
    """Builds the graph of a rewritten jaxpr that takes the same arguments as ``graph``."""
    new = build_graph(jaxpr)
    arrays = dict(zip(graph.scope.arguments, new.scope.arguments, strict=True))
    weights = [arrays.get(x, x) for x in graph.weights]  # Non-array leaves keep their placeholders.
    # Arguments are added first, so their dims have the same ids in both graphs.
    dims = {arrays[x]: next(filter(graph.get_example_layout, x.dims)) for x in graph.batch}
    mark_arguments(new, weights, dims)
    return new


def build_graph(
    jaxpr: Jaxpr, enters_shard_maps: bool = False, while_iterations: int = 1
) -> DataflowGraph:
    """Builds the graph of a jaxpr, in which no argument is marked as a weight or a batch yet."""
    graph = DataflowGraph(jaxpr, enters_shard_maps, while_iterations)
    graph.scope.arguments = [graph.new_array(aval) for aval in jaxpr.in_avals]
    graph.results = add_jaxpr(graph, jaxpr, graph.scope)
    return graph


def mark_arguments(
    graph: DataflowGraph, weights: list[GraphArray], sample_dims: dict[GraphArray, DimId]
) -> None:
    """Records the weight and batch arguments, and propagates both through the graph."""
    graph.weights, graph.batch = weights, list(sample_dims)
    graph.from_weights = graph.find_dependents(graph.weights)
    graph.from_batch = graph.find_dependents(graph.batch)
    mark_batch_dims(graph, sample_dims.values())
    if samples := find_drawn_samples(graph):
        mark_drawn_samples(graph, samples)
    graph.set_capacity_dims(find_capacity_dims(graph))
