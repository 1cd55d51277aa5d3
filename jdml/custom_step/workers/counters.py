"""Recognizes the arrays of the state to which a step only adds, such as a histogram.

``step.consensus`` merges the states of the workers. For an integer array that differs between them,
it asks here: returning the first worker's counter would lose counts.
"""

from jax.extend.core import JaxprEqn

from jdml.custom_step.gradient_call import gradient_p
from jdml.custom_step.workers.state_variation import StateArray, WorkerAnalysis
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import CONTROL_FLOW, get_op_kind, get_primitive_name

_OLD_VALUE = frozenset({"the old value, plus any increments"})
_ADDITIONS = ("add", "convert_element_type", "scatter-add", "sharding_constraint")


def is_counter(array: StateArray) -> bool:
    """Checks whether any step adds to this array. One with an entry per example does not count."""
    steps = filter(None, (reference() for reference in array.steps))
    return any(_adds_to(step, array) for step in steps)


def _adds_to(step: WorkerAnalysis, array: StateArray) -> bool:
    analysis = step.analysis
    index = next((index for index, other in step.state.items() if other is array), None)
    if index is None or index not in analysis.successors or index in analysis.batch_dims:
        return False
    result_index = analysis.successors[index]  # the result with the array's new value
    arguments = [NO_LABELS] * len(analysis.leaves)
    arguments[index] = _OLD_VALUE
    results = propagate_labels(analysis.trace.jaxpr, arguments, _follow_additions)
    is_unchanged = result_index in analysis.forwarded
    return bool(results[result_index]) and not is_unchanged


def _follow_additions(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
    """Lets a label survive only additions. None asks for the default, which passes labels on."""
    if equation.primitive is gradient_p:  # A model may count in its forward pass.
        loss = equation.params["loss"]
        results = propagate_labels(loss.jaxpr, operands, _follow_additions)
        return [NO_LABELS] * loss.num_params + results
    if get_op_kind(equation) in CONTROL_FLOW or get_primitive_name(equation) in _ADDITIONS:
        return None
    return [NO_LABELS] * len(equation.outvars)
