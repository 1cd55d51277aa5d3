"""Tells the arrays that a step without gradients only reads from those that it carries."""

from collections.abc import Sequence

from jax.sharding import NamedSharding

from jdml.compiler.analysis.graph import GraphNode
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.tracing.primitives import OpKind

_COPYING_KINDS = (OpKind.ANNOTATION, OpKind.REARRANGE, OpKind.SCATTER)


def find_model_leaves(analysis: StepAnalysis) -> set[int]:
    """Returns the unchanged leaves of the arguments with weights, also an optimizer's."""
    infos = analysis.step.infos
    arguments = {infos[index].argument for index in analysis.weights}
    leaves = {index for index, info in enumerate(infos) if info.argument in arguments}
    return leaves - analysis.changed_leaves - analysis.batch_dims.keys()


def find_resting_leaves(
    analysis: StepAnalysis, shardings: Sequence[NamedSharding | None]
) -> list[int]:
    """Returns the unchanged leaves that stay where they are, while the step reads a copy.

    They exclude the inputs that may differ in each call, such as a position or a temperature.
    """
    model = find_model_leaves(analysis) - analysis.side_inputs
    resting = {index for index in model if not analysis.is_small(index)}
    for index, sharding in enumerate(shardings):
        if sharding is not None and not sharding.is_fully_replicated:
            resting.add(index)
    return sorted(resting - analysis.changed_leaves - analysis.batch_dims.keys())


def find_caches(analysis: StepAnalysis) -> set[int]:
    """Returns the state that belongs to the examples and not to the model, such as a KV cache.

    That is a leaf of the batch that is updated in place, or one of which the step writes a part.
    """
    graph = analysis.graph
    caches = set()
    for index in analysis.changed_leaves:
        is_in_place = index < analysis.step.num_variables or analysis.step.infos[index].is_donated
        if is_in_place and index in analysis.batch_dims:
            caches.add(index)
        elif not analysis.is_small(index):
            new = graph.results[analysis.successors[index]]
            if new in graph.find_dependents([analysis.leaves[index]], _copies_elements):
                caches.add(index)
    return caches


def _copies_elements(node: GraphNode) -> bool:
    return node.kind in _COPYING_KINDS or node.name == "select_n"
