"""Finds the lookups in which the program, and not the data, says which example a row comes from.

``states[lengths - 1, arange(batch)]`` selects each sequence's last state, as in Flax's ``nn.RNN``.
It looks like a lookup of any example's row, for which ``partitioning`` would shard the features of
all states. But XLA can recognize the ``arange`` and send nothing, as it does for GPUs. Otherwise it
sends only the selected rows. So such a lookup gets no constraints.

Neither does a write into a cache that a loop carries or the step is given, which would have to be
resharded as a whole.
"""

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode, MatmulOp
from jdml.tracing.dim_links import get_indexed_dims
from jdml.tracing.primitives import OpKind


def find_lookups_of_own_rows(graph: DataflowGraph) -> set[GraphArray]:
    """Returns the results of the gathers and scatters that are left to XLA."""
    lookups = [op for op in graph.matmuls if op.kind == "lookup"]
    # The last dim of the indices has one entry for each indexed dim of the table.
    by_several_dims = [op for op in lookups if op.operands[1].shape[-1] > 1]
    writes = [op for op in lookups if 0 not in op.operands]
    if not (by_several_dims or writes):
        return set()
    producers = {array: node for node in graph.nodes for array in node.results}
    found = {op.result for op in writes if _writes_into_cache(graph, op, producers)}
    variable = graph.find_dependents(graph.scope.arguments) if by_several_dims else set()
    for op in by_several_dims:
        index = _find_example_index(graph, op, producers)
        if index is not None and index not in variable:
            found.add(op.result)
    return found


def _writes_into_cache(
    graph: DataflowGraph, op: MatmulOp, producers: dict[GraphArray, GraphNode]
) -> bool:
    write = producers[op.result]
    if write.name != "scatter":
        return False
    target = write.operands[0]
    while (source := producers.get(target)) is not None and source.name == "link":
        target = source.operands[0]
    return target in graph.batch or (source is not None and source.name in ("carry", "row"))


def _find_example_index(
    graph: DataflowGraph, op: MatmulOp, producers: dict[GraphArray, GraphNode]
) -> GraphArray | None:
    """Returns the part of the indices that indexes the table's batch dim, or None."""
    lookup = producers[op.result]
    indexed_dims = get_indexed_dims(lookup.equations[-1])
    source = producers.get(op.operands[1])
    while source is not None and source.kind is OpKind.ANNOTATION:  # calls and loops
        source = producers.get(source.operands[0])
    if source is None or source.name != "concatenate" or len(source.operands) != len(indexed_dims):
        return None
    dim_groups = graph.get_dim_groups()
    table_groups = dim_groups.get_groups(lookup.operands[0])
    for dim, index in zip(indexed_dims, source.operands, strict=True):
        if table_groups[dim] in dim_groups.batch - dim_groups.capacity:
            return index
    return None
