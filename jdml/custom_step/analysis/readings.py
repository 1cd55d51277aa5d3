"""Lists the plausible choices of a step's batch dim, for the planner to try in order.

A *reading* is a ``StepAnalysis`` under one such choice. Most steps have one. A second arises if the
batch detection has preferred dim 0 of a smaller argument to dim 0 of the largest data. That is
wrong in the first line below and right in the second, and the shapes cannot tell them apart::

    weather[batch, lat, lon], land[lat, lon]   # The layers get [lat × lon, batch, width].
    frames[time, batch, width], labels[batch]  # The layers get [batch, time, width].

The dataflow usually can: a model mixes latitudes or times before its layers, but not examples.
"""

import math
from collections.abc import Iterator
from typing import Any

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.tracing.primitives import OpKind


def list_readings(detected: StepAnalysis) -> list[StepAnalysis]:
    """Returns ``detected`` and any other reading of its trace, the most promising first.

    A reading with independent examples needs no communication between layers, so it precedes one
    without. Otherwise the batch that more devices can share wins, and in a tie ``detected``.
    """
    leaf = _find_passed_over_leaf(detected)
    if leaf is None:
        return [detected]
    other = _read_by_leading_dim(detected, leaf)
    if len(other.sites) < len(detected.sites):  # A loss would be left without examples.
        return [detected]
    is_detected_mixed = _mixes_examples(detected, other)
    is_other_mixed = _mixes_examples(other, detected)
    if is_detected_mixed != is_other_mixed:
        return [other, detected] if is_detected_mixed else [detected]
    if leaf not in detected.batch_dims:  # Large data that all examples share is no contradiction.
        return [detected]
    num_parts = detected.site_builder.num_parts
    return sorted([detected, other], key=lambda reading: -math.gcd(reading.batch_size, num_parts))


def _find_passed_over_leaf(analysis: StepAnalysis) -> int | None:
    """Returns the index of the largest data, if its dim 0 enters the layers but is no batch dim."""
    graph = analysis.graph
    data = []
    for index, leaf in enumerate(analysis.leaves):
        if leaf in analysis.layer_sources and index not in analysis.weights:
            data.append(index)
    if not data or not analysis.batch_dims:
        return None
    largest = max(data, key=lambda index: analysis.leaves[index].size)
    leaf = analysis.leaves[largest]
    if not leaf.shape or leaf.shape[0] == 1 or analysis.batch_dims.get(largest) == 0:
        return None
    # What `sample_dims` says of this array or of the detected batch is final.
    if not analysis.step.given_dims.keys().isdisjoint([largest, *analysis.batch_dims]):
        return None
    root = graph.find_root(leaf.dims[0])
    is_scanned = root in map(graph.find_root, graph.unshardable_dims)
    if is_scanned or _get_group(analysis, leaf, 0) in analysis.detection.weight_groups:
        return None
    if largest in analysis.batch_dims:
        return largest
    for batch in analysis.detection.rule.batches:
        for layer in batch.contractions:
            is_in_input = root in map(graph.find_root, layer.activation.dims)
            if is_in_input and root in map(graph.find_root, layer.op.result.dims):
                return largest  # as for weather[batch, nodes, width] beside a graph's edges
    return None


def _read_by_leading_dim(detected: StepAnalysis, leaf: int) -> StepAnalysis:
    """Returns the reading in which the examples are in dim 0 of this leaf."""
    group = _get_group(detected, detected.leaves[leaf], 0)
    known_dims: dict[int, int | None] = dict.fromkeys(detected.batch_dims)
    for index, array in enumerate(detected.leaves):
        groups = detected.graph.get_dim_groups().get_groups(array)
        if group in groups:
            known_dims[index] = groups.index(group)
    known_dims |= detected.step.given_dims
    return StepAnalysis(detected.step, detected.trace, known_dims, detected.site_builder.num_parts)


def _mixes_examples(reading: StepAnalysis, other: StepAnalysis) -> bool:
    """Checks whether a layer's input combines the examples of ``reading``, and not of ``other``."""
    # Both graphs come from one trace, so their dims have the same ids.
    groups = reading.graph.get_dim_groups()
    own_groups = _get_batch_groups(reading)
    other_groups = _get_batch_groups(other) - own_groups
    for dim, array in _iter_mixed_dims(reading.graph):
        is_across_examples = groups.group_by_dim[dim] in own_groups
        # Batch normalization sums over both dims, so it favors neither.
        keeps_other = not other_groups.isdisjoint(groups.get_groups(array))
        if is_across_examples and keeps_other and array in reading.layer_sources:
            return True
    return False


def _iter_mixed_dims(graph: DataflowGraph) -> Iterator[tuple[DimId, GraphArray]]:
    """Yields each dim that an operation mixes, and the array to send if that dim is sharded."""
    for collective in graph.collectives:
        yield collective.dim, collective.array
    # That list omits matmuls and lookups.
    for node in graph.nodes:
        numbers: Any = node.params.get("dimension_numbers")
        if node.name == "dot_general":
            (positions, _), _ = numbers
            dims = [node.operands[0].dims[position] for position in positions]
        elif node.kind is OpKind.GATHER:
            dims = [node.operands[0].dims[position] for position in numbers.start_index_map]
        elif node.kind is OpKind.SCATTER and not numbers.operand_batching_dims:
            dims = list(node.operands[1].dims[:-1])  # such as the edges that are summed into nodes
        else:
            continue
        for dim in dims:
            yield dim, node.results[0]


def _get_batch_groups(analysis: StepAnalysis) -> set[DimId]:
    groups = {batch.group for batch in analysis.detection.rule.batches}
    for index, dim in analysis.batch_dims.items():
        groups.add(_get_group(analysis, analysis.leaves[index], dim))
    return groups


def _get_group(analysis: StepAnalysis, array: GraphArray, position: int) -> DimId:
    return analysis.graph.get_dim_groups().get_groups(array)[position]
