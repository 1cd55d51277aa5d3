"""Finds a step's parameters, which it trains, and its weights, which include frozen ones.

Not every differentiated array is a parameter: an adversarial attack or a gradient penalty
differentiates with respect to the examples.
"""

from collections.abc import Collection, Mapping, Sequence

from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray, GraphNode
from jdml.custom_step.analysis.batch_detection import BatchDetection
from jdml.custom_step.analysis.batch_rule import BatchRule, Candidate
from jdml.custom_step.analysis.contractions import is_in_backward_pass
from jdml.custom_step.analysis.dim_sources import get_dims_key
from jdml.custom_step.analysis.sites import get_operands
from jdml.tracing.primitives import OpKind
from jdml.tracing.walk import is_float


def find_trained_arrays(
    graph: DataflowGraph,
    calls: Sequence[JaxprEqn],
    nnx_params: set[GraphArray],
    known_dims: Mapping[GraphArray, int | None],
) -> set[GraphArray]:
    """Returns the arrays that the gradient ``calls`` differentiate in order to train them."""
    differentiated: set[GraphArray] = set()
    possible_examples: set[GraphArray] = set()
    for call in calls:
        operands = get_operands(graph, call)
        num_params = call.params["loss"].num_params
        with_gradient = {array for position, array in operands.items() if position < num_params}
        without_gradient = set(operands.values()) - with_gradient
        differentiated |= with_gradient
        possible_examples |= _select_shaped_like_batch(graph, with_gradient, without_gradient)
    possible_examples -= nnx_params
    if possible_examples:
        certain_params = (differentiated - possible_examples) | nnx_params
        differentiated -= _select_examples(graph, possible_examples, certain_params, known_dims)

    # An array counts as updated if some result has its dims, as `w - 0.1 * gradient` does.
    result_keys = {get_dims_key(graph, result) for result in graph.results if result.size > 1}
    updated = {array for array in differentiated if get_dims_key(graph, array) in result_keys}
    if not updated:  # The step returns only a gradient norm, for example.
        return differentiated
    return updated


def _select_shaped_like_batch(
    graph: DataflowGraph, with_gradient: set[GraphArray], without_gradient: set[GraphArray]
) -> set[GraphArray]:
    """Selects the differentiated operands of one loss whose dim 0 could be a batch dim."""

    def get_row_group(array: GraphArray) -> DimId | None:
        return graph.get_dim_groups().get_groups(array)[0] if array.dims else None

    # In a gradient with respect to the images alone, all differentiated arrays share their rows.
    batch_groups = set(map(get_row_group, with_gradient))
    if len(batch_groups) > 1:
        # With respect to (params, images), only the images share their rows with the labels.
        batch_groups &= set(map(get_row_group, without_gradient))
    selected = set()
    for array in with_gradient:
        has_several_rows = len(array.shape) > 1 and array.shape[0] > 1
        if has_several_rows and get_row_group(array) in batch_groups:
            selected.add(array)
    return selected


def _select_examples(
    graph: DataflowGraph,
    arrays: set[GraphArray],
    params: set[GraphArray],
    known_dims: Mapping[GraphArray, int | None],
) -> set[GraphArray]:
    """Selects the ``arrays`` that are clearly a batch, assuming ``params`` are the parameters."""
    detection = BatchDetection(graph, params, known_dims)
    sources = detection.sources
    batch_roots: set[DimId] = set()
    for batch in detection.rule.batches:
        is_ambiguous = any(batch in pair for pair in detection.rule.ambiguous_pairs)
        # Prompt tuning trains only `prompt[length, d]`, which enters a frozen model like a batch.
        may_be_trained_prompt = not params and _has_other_passed_batch(detection.rule, batch)
        if batch.is_layer_input and not is_ambiguous and not may_be_trained_prompt:
            batch_roots |= batch.roots
    examples = set()
    for array in arrays:
        row_root = graph.find_root(array.dims[0])
        row_group = graph.get_dim_groups().get_groups(array)[0]
        # The rows of w[d, f] are the features of x[batch, d], even if Muon multiplies w like data.
        rows_are_features = row_group in sources.trailing_groups
        is_detected_batch = row_root in batch_roots and not rows_are_features
        if is_detected_batch or row_root in sources.known_batch_roots:
            examples.add(array)
    return examples


def _has_other_passed_batch(rule: BatchRule, batch: Candidate) -> bool:
    """Checks whether the step's arguments hold a batch that is unrelated to ``batch``."""
    return any(other.inputs and other.roots.isdisjoint(batch.roots) for other in rule.batches)


def find_param_leaves(graph: DataflowGraph, trained: Collection[GraphArray]) -> set[int]:
    """Returns the leaves that are trained, or are cast or reshaped to a trained array."""

    def has_one_source(node: GraphNode) -> bool:
        feeds_next_iteration = node.name == "carry"  # the edge from a loop body's end to its start
        return len(node.operands) == 1 and not feeds_next_iteration

    reached = graph.find_dependencies(trained, has_one_source)
    leaves = enumerate(graph.scope.arguments)
    return {index for index, leaf in leaves if leaf in reached and is_float(leaf)}


def find_optimizer_state(
    graph: DataflowGraph,
    calls: Sequence[JaxprEqn],
    params: set[GraphArray],
    state_leaves: Collection[int],
) -> set[GraphArray]:
    """Selects the state that has only dims of weights, such as Adam's moments or an EMA."""
    leaves = graph.scope.arguments
    model_operands: list[GraphArray] = []
    for op in graph.matmuls:
        model_operands += op.operands.values()
    for call in calls:
        model_operands += get_operands(graph, call).values()
    read_by_model = graph.find_dependencies(model_operands)
    kernel_keys = {get_dims_key(graph, kernel) for kernel in _find_convolution_kernels(graph)}
    param_roots = {graph.find_root(dim) for param in params for dim in param.dims}

    selected = set()
    for index in state_leaves:
        key = get_dims_key(graph, leaves[index])
        roots = set(key) - {None}
        has_only_param_dims = bool(roots) and roots <= param_roots
        # An RNN's carry [1, d] has only such dims too, but the model reads it.
        if key in kernel_keys or (has_only_param_dims and leaves[index] not in read_by_model):
            selected.add(leaves[index])
    return selected


def _find_convolution_kernels(graph: DataflowGraph) -> set[GraphArray]:
    """Returns the leaves that are the kernel of a convolution, also after a cast."""
    operands = []
    for node in graph.nodes:
        if node.kind is OpKind.CONVOLUTION and not is_in_backward_pass(node):
            operands.append(node.operands[1])
    return {graph.scope.arguments[index] for index in find_param_leaves(graph, operands)}


def find_weight_leaves(graph: DataflowGraph, detection: BatchDetection) -> set[int]:
    """Returns the leaves that the forward passes use as kernels, biases or embedding tables."""
    layers = detection.contractions  # the matmuls and convolutions that data passes through
    kernels = graph.find_dependencies(layer.weight for layer in layers if layer.weight)
    for op in graph.matmuls:
        table = op.operands.get(0) if op.kind == "lookup" else None
        if table is not None and is_float(table):
            kernels.add(table)
    operands = [array for layer in layers for array in layer.op.operands.values()]
    read_by_layers = graph.find_dependencies(operands)
    weights = set()
    for index, leaf in enumerate(graph.scope.arguments):
        is_kernel = leaf in kernels and len(leaf.shape) > 1
        is_bias_or_scale = leaf in read_by_layers and detection.has_weight_dim(leaf)
        if is_kernel or is_bias_or_scale:
            weights.add(index)
    return weights
