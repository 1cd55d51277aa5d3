"""Finds a step's *parameters*, which it trains, and its *weights*, which include frozen ones."""

import collections
from collections.abc import Collection, Mapping, Sequence

from jax.extend.core import JaxprEqn

from jdml.custom_step.analysis.batch_detection import BatchDetection
from jdml.custom_step.analysis.dim_sources import get_dims_key
from jdml.custom_step.analysis.sites import get_operands
from jdml.tracing.graph import DataflowGraph, DimId, GraphArray
from jdml.tracing.walk import is_float


def find_trained_arrays(
    graph: DataflowGraph,
    calls: Sequence[JaxprEqn],
    nnx_params: set[GraphArray],
    known_dims: Mapping[GraphArray, int | None],
) -> set[GraphArray]:
    """Returns the differentiated arrays, except for inputs such as adversarial examples."""
    differentiated: set[GraphArray] = set()
    possible_inputs: set[GraphArray] = set()
    for call in calls:
        operands = get_operands(graph, call)
        count = call.params["loss"].num_params
        arrays = {array for position, array in operands.items() if position < count}
        differentiated |= arrays
        possible_inputs |= _find_possible_inputs(graph, arrays, set(operands.values()) - arrays)
    if possible_inputs := possible_inputs - nnx_params:
        params = (differentiated - possible_inputs) | nnx_params
        differentiated -= _select_examples(graph, possible_inputs, params, known_dims)
    returned = {get_dims_key(graph, result) for result in graph.results if result.size > 1}
    updated = {array for array in differentiated if get_dims_key(graph, array) in returned}
    return updated or differentiated


def _find_possible_inputs(
    graph: DataflowGraph, differentiated: set[GraphArray], others: set[GraphArray]
) -> set[GraphArray]:
    """Selects the arrays whose first dim leads all differentiated arrays, or another operand."""
    get_groups = graph.get_dim_groups().get_groups
    leading = {get_groups(array)[:1] for array in differentiated}
    if len(leading) > 1:
        leading &= {get_groups(array)[:1] for array in others}
    matrices = (array for array in differentiated if len(array.shape) > 1 and array.shape[0] > 1)
    return {array for array in matrices if get_groups(array)[:1] in leading}


def _select_examples(
    graph: DataflowGraph,
    arrays: set[GraphArray],
    params: set[GraphArray],
    known_dims: Mapping[GraphArray, int | None],
) -> set[GraphArray]:
    """Selects the arrays that are clearly a batch if they are not taken for parameters."""
    detection = BatchDetection(graph, params, known_dims)
    roots: set[DimId] = set()
    for batch in detection.rule.batches:
        is_tied = any(batch in tie for tie in detection.rule.ties)
        # If the step trains nothing else, rows beside another batch are a soft prompt.
        others = [other for other in detection.rule.batches if not other.roots & batch.roots]
        is_prompt = not params and any(other.inputs for other in others)
        if batch.has_own_layer and not is_tied and not is_prompt:
            roots |= batch.roots
    examples = set()
    for array in arrays:
        root = graph.find_root(array.dims[0])
        # A kernel's rows are another argument's features, even if Muon multiplies them like data.
        is_width = graph.get_dim_groups().get_groups(array)[0] in detection.sources.trailing_groups
        if root in detection.sources.named or (root in roots and not is_width):
            examples.add(array)
    return examples


def find_param_leaves(graph: DataflowGraph, trained: Collection[GraphArray]) -> set[int]:
    """Returns the leaves that are trained, or are cast or reshaped to a trained array."""
    sources = collections.defaultdict(list)
    for node in graph.nodes:
        if len(node.operands) == 1 and node.name != "carry":
            for result in node.results:
                sources[result].append(node.operands[0])
    reached = set(trained)
    stack = list(trained)
    while stack:
        new = set(sources[stack.pop()]) - reached
        reached |= new
        stack += new
    leaves = enumerate(graph.scope.arguments)
    return {index for index, leaf in leaves if leaf in reached and is_float(leaf)}


def find_weight_leaves(graph: DataflowGraph, detection: BatchDetection) -> set[int]:
    """Returns the leaves that the forward passes use as kernels, biases or embedding tables."""
    contractions = detection.contractions
    kernels = graph.find_dependencies(use.weight for use in contractions if use.weight)
    for op in graph.matmuls:
        if op.kind == "lookup" and 0 in op.operands and is_float(op.operands[0]):
            kernels.add(op.operands[0])
    used = graph.find_dependencies(
        array for use in contractions for array in use.op.operands.values()
    )
    weights = set()
    for index, leaf in enumerate(graph.scope.arguments):
        is_kernel = leaf in kernels and len(leaf.shape) > 1
        if is_kernel or (leaf in used and detection.has_weight_dim(leaf)):
            weights.add(index)
    return weights
