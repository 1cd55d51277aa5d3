"""Finds statistics that the body of a ``shard_map`` takes over the rows of one shard.

A worker that evaluates a ``shard_map`` over its own axis cuts its batch into smaller shards than
the user's mesh does. That changes ``x - x.mean(0)``, but neither ``x @ w`` nor
``psum(x.sum(), axis)``.
"""

import jax
from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.graph import GraphArray
from jdml.compiler.analysis.trace import build_graph
from jdml.tracing.dim_links import get_mixed_dims
from jdml.tracing.primitives import OpKind
from jdml.tracing.walk import is_float

_LOCAL_KINDS = (OpKind.ELEMENTWISE, OpKind.REARRANGE, OpKind.ANNOTATION)


def find_shard_statistic(shard_map: JaxprEqn, axis: str) -> str | None:
    """Returns a line that applies a statistic of the rows that ``axis`` gives one shard."""
    graph = build_graph(shard_map.params["jaxpr"].with_consts(()))
    get_groups = graph.get_dim_groups().get_groups
    row_groups = set()
    for array, spec in zip(graph.scope.arguments, shard_map.params["in_specs"], strict=True):
        for group, entry in zip(get_groups(array), spec, strict=False):
            if axis in jax.tree.leaves(entry):
                row_groups.add(group)
    needed = graph.find_dependencies(graph.results)
    statistics: set[GraphArray] = set()
    for node in graph.nodes:
        if needed.isdisjoint(node.results):
            continue
        # Integers may only regroup the rows, as the counts and the sort of dropless experts do.
        has_floats = is_float(node.results[0])
        if node.kind in (OpKind.REDUCTION, OpKind.ALONG_DIM):
            groups = get_groups(node.operands[0])
            if any(
                groups[position] in row_groups for position in get_mixed_dims(node.equations[-1])
            ):
                if node.kind is OpKind.REDUCTION:
                    statistics.update(node.results)
                elif has_floats and node.name != "sort":
                    return node.line
        elif has_floats and node.kind in _LOCAL_KINDS and not statistics.isdisjoint(node.operands):
            reaches_rows = not row_groups.isdisjoint(get_groups(node.results[0]))
            if reaches_rows or (node.name == "div" and node.operands[1] in statistics):
                return node.line
            statistics.update(node.results)
    return None
