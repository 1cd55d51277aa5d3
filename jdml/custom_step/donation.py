"""Advises which arguments to donate: those that the step updates, and none that it only reads.

A leaf's successor is recognized by its type and place, so it need not be the leaf's new value: in
``grads = step(params, batch)``, the gradients succeed the parameters, which the caller still needs.
"""

from collections.abc import Collection

import numpy as np
from jax.extend.core import JaxprEqn, Literal

from jdml.compiler.planning.memory_errors import StepTooLargeError, with_examples
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.gradient_call import gradient_p
from jdml.custom_step.tasks import list_copied_leaves
from jdml.runtime.wording import format_bytes
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_name_stack, get_size

_MIN_KEPT_FACTOR = 0.5
"""A smaller multiple of an array is a term of something else, as in ``grads + 0.01 * params``."""


def list_leaves_to_donate(analysis: StepAnalysis) -> list[int]:
    """Returns the large undonated leaves of the arguments that are safe to donate."""
    infos = analysis.step.infos
    copied = {index for index in list_copied_leaves(analysis) if not analysis.is_small(index)}
    updated = _select_updated(analysis, copied)
    arguments = {infos[index].argument for index in updated}
    # A whole argument is donated, so none of its parameters may be overwritten by a gradient.
    arguments -= {infos[index].argument for index in (copied - updated) & analysis.params}
    return sorted(index for index in copied if infos[index].argument in arguments)


def describe_donation(analysis: StepAnalysis, leaves: Collection[int], size: str) -> str:
    """Returns the advice to donate these leaves, whose size is described as ``size``."""
    infos = analysis.step.infos
    positions = {infos[index].argument for index in leaves}
    positions |= {info.argument for info in infos if info.is_donated}
    advice = f"donate_argnums={tuple(sorted(positions))} saves a second copy of the state, {size}"
    if all(_changes_in_place(analysis, index) for index in leaves):
        return advice
    return f"{advice}, if the loop continues with the returned state"


def with_step_advice(error: StepTooLargeError, analysis: StepAnalysis) -> StepTooLargeError:
    """Completes an out-of-memory error with the step's batch, and any donation that would help."""
    message = with_examples(str(error), analysis.describe_examples())
    if leaves := list_leaves_to_donate(analysis):
        size = f"which has {format_bytes(analysis.count_bytes(leaves))} before sharding"
        message = f"{message.rstrip('.')}. {describe_donation(analysis, leaves, size)}."
    return error if message == str(error) else StepTooLargeError(message)


def _select_updated(analysis: StepAnalysis, leaves: Collection[int]) -> set[int]:
    """Returns the leaves that change in place, or whose successor is their new value.

    Each leaf is labeled with its index, and counts as updated if that label reaches its successor.
    """
    updated = {index for index in leaves if _changes_in_place(analysis, index)}
    returned = set(leaves) - updated
    if not returned:
        return updated
    labels = [NO_LABELS] * len(analysis.leaves)
    for index in returned:
        labels[index] = frozenset({index})
    results = propagate_labels(analysis.trace.jaxpr, labels, _follow_updates)
    return updated | {index for index in returned if index in results[analysis.successors[index]]}


def _changes_in_place(analysis: StepAnalysis, index: int) -> bool:
    """Checks for an NNX variable or a Ref, whose new value the caller's object receives."""
    return index < analysis.step.num_variables or index in analysis.step.pure.written_back


def _follow_updates(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
    """Drops the labels unless a result may be an operand's new version; None passes them on."""
    kind = get_op_kind(equation)
    is_gradient = equation.primitive is gradient_p or "transpose(" in get_name_stack(equation)
    is_layer = kind in (OpKind.MATMUL, OpKind.CONVOLUTION)
    if is_gradient or is_layer or _multiplies_by_small_constant(equation):
        return [NO_LABELS] * len(equation.outvars)
    # A statistic, such as a norm, does not carry the array on.
    if kind not in CONTROL_FLOW and all(get_size(result) == 1 for result in equation.outvars):
        return [NO_LABELS] * len(equation.outvars)
    return None


def _multiplies_by_small_constant(equation: JaxprEqn) -> bool:
    if get_primitive_name(equation) != "mul":
        return False
    factors = [operand.val for operand in equation.invars if isinstance(operand, Literal)]
    return any(np.all(np.abs(factor) < _MIN_KEPT_FACTOR) for factor in factors)
