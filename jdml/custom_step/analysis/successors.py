"""Pairs each leaf of a step's state with its successor, the result that holds its new value.

In ``params, loss = step(params, x)``, each array of ``params`` has a successor, and ``x`` has none.
The pairs tell which arguments are state, which must keep its sharding and may be donated.

Leaves and results are indices into the flattened arguments and outputs. Both start with the step's
``num_variables`` NNX variables, in the same order.
"""

import collections
from collections.abc import Callable, Hashable

from jax.extend.core import Literal

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray
from jdml.custom_step.analysis.dim_sources import get_dims_key
from jdml.custom_step.arguments import FlatUserStep, StepTrace
from jdml.sharding.paths import leaves_with_paths


def find_forwarded_leaves(trace: StepTrace) -> dict[int, int]:
    """Returns result index → leaf index, for the results that are unchanged leaves."""
    jaxpr = trace.jaxpr
    leaf_by_variable = {variable: leaf for leaf, variable in enumerate(jaxpr.invars)}
    forwarded = {}
    for result, variable in enumerate(jaxpr.outvars):
        if not isinstance(variable, Literal) and variable in leaf_by_variable:
            forwarded[result] = leaf_by_variable[variable]
    return forwarded


def select_reused_leaves(step: FlatUserStep, forwarded: dict[int, int]) -> dict[int, int]:
    """Selects from ``forwarded`` the unchanged NNX variables, and each donated leaf once.

    The caller gets these leaves back as they are. Any other result is a copy, which must survive
    when a later step donates the original.
    """
    result_by_leaf: dict[int, int] = {}
    for result, leaf in forwarded.items():
        if result == leaf < step.num_variables:
            result_by_leaf[leaf] = result
        elif step.infos[leaf].is_donated:
            result_by_leaf.setdefault(leaf, result)
    return {result: leaf for leaf, result in result_by_leaf.items()}


def find_successors(step: FlatUserStep, trace: StepTrace, graph: DataflowGraph) -> dict[int, int]:
    """Returns leaf index → result index. Arrays of one type match by dataflow, then by paths."""
    leaves = graph.scope.arguments
    successors = {}
    # NNX variables and Refs change in place, so their results are known.
    in_place = {index: index for index in range(step.num_variables)} | step.pure.written_back
    for leaf, result in in_place.items():
        if leaves[leaf].shape == graph.results[result].shape:
            successors[leaf] = result
    # A result's path starts with its positions in `(variables, outputs)` and in the outputs.
    result_paths = ["/".join(path.split("/")[2:]) for path, _ in leaves_with_paths(trace.results)]

    def match_by(get_key: Callable[[GraphArray, str], Hashable]) -> None:
        """Pairs the remaining leaves and results that agree in shape, dtype and key."""
        taken = set(successors.values())
        unmatched = collections.defaultdict(list)
        for result, array in enumerate(graph.results):
            if result >= step.num_variables and result not in taken:
                key = get_key(array, result_paths[result])
                unmatched[array.shape, array.dtype, key].append(result)
        for leaf, array in enumerate(leaves):
            if leaf < step.num_variables or leaf in successors:
                continue
            key = get_key(array, step.infos[leaf].path.partition("/")[2])
            if matches := unmatched[array.shape, array.dtype, key]:
                # In `return loss, params, scale`, both scalars match the argument `scale`. State is
                # usually returned in order, so prefer a result after that of the previous leaf.
                previous = successors.get(leaf - 1, -1)
                later = (result for result in matches if result > previous)
                successors[leaf] = next(later, matches[0])
                matches.remove(successors[leaf])

    # Arrays have the same dims key if the step combines them elementwise, like w and `w - update`.
    match_by(lambda array, path: (get_dims_key(graph, array), path))
    match_by(lambda array, path: get_dims_key(graph, array))
    # An array outside of any container has an empty path. `object()` keeps it from matching.
    match_by(lambda array, path: path or object())
    return successors
