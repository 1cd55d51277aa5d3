"""Traces a function of weights and a batch, and builds its graph."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr

from jdml._typing import PyTree
from jdml.tracing.batch_dims import mark_batch_dims
from jdml.tracing.call import TracedCall, replace_leaves, trace_call
from jdml.tracing.graph import DataflowGraph, DimId, GraphArray
from jdml.tracing.graph_rules import add_jaxpr


class TracedGraph(NamedTuple):
    """A traced call of a function of weights and a batch, with its graph; see ``TracedCall``."""

    jaxpr: ClosedJaxpr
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
    """Traces ``function(params, batch, *others)`` like :func:`trace_call`, and builds its graph.

    Args:
      function: Any function of pytrees.
      params: Its weights; shapes suffice, as for the other arguments.
      batch: Its data.
      *others: Further arguments.
      sample_dims: The dim that numbers the samples in each leaf of the batch, or one for all leaves
        that have it. None marks a leaf that all samples share.
      axis_names: Axes that the function may use in collectives, besides those of surrounding maps.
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
    """The graph of a call whose first leaves are weights; ``sample_dims`` is for the next ones."""
    graph = _build_graph(call.jaxpr, enters_shard_maps)
    placeholders = [GraphArray((), (), None) for _ in call.is_input]
    arrays = replace_leaves(placeholders, call.is_input, graph.scope.arguments)
    data = zip(arrays[num_weights:][: len(sample_dims)], sample_dims, strict=True)
    dims = {x: x.dims[i] for x, i in data if i is not None and i < len(x.dims)}
    _mark_arguments(graph, arrays[:num_weights], dims)
    return graph


def rebuild_graph(graph: DataflowGraph, jaxpr: ClosedJaxpr) -> DataflowGraph:
    """The graph of a rewritten jaxpr, whose weights and samples are those of ``graph``."""
    new = _build_graph(jaxpr)
    arrays = dict(zip(graph.scope.arguments, new.scope.arguments, strict=True))
    weights = [arrays.get(x, x) for x in graph.weights]  # leaves that are no arrays stay
    # Arguments come first, so their dims have the same numbers in both graphs.
    dims = {arrays[x]: next(filter(graph.get_example_layout, x.dims)) for x in graph.batch}
    _mark_arguments(new, weights, dims)
    return new


def _build_graph(jaxpr: ClosedJaxpr, enters_shard_maps: bool = False) -> DataflowGraph:
    graph = DataflowGraph(jaxpr, enters_shard_maps)
    graph.scope.arguments = [graph.new_array(aval) for aval in jaxpr.in_avals]
    graph.results = add_jaxpr(graph, jaxpr, graph.scope)
    return graph


def _mark_arguments(
    graph: DataflowGraph, weights: list[GraphArray], sample_dims: dict[GraphArray, DimId]
) -> None:
    graph.weights, graph.batch = weights, list(sample_dims)
    graph.from_weights = graph.find_dependents(graph.weights)
    graph.from_batch = graph.find_dependents(graph.batch)
    mark_batch_dims(graph, sample_dims.values())
