"""Finds out whether each worker can keep the model's state for itself without changing a result.

By default a step averages the workers' states. That can be put off until the model is read if
training does not read what differs between them, and if the new state is ``A · old + b`` with the
same ``A`` on all workers, as BatchNorm's running statistics are.
"""

import jax
from jax.extend.core import JaxprEqn

from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.origins import find_forwarded_arguments
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind, name_of
from jdml.tracing.signature import is_prng_key
from jdml.tracing.walk import is_float
from jdml.train.step.loss.fp8_scales import get_fp8_scales
from jdml.trainer.task.sync_reason import SyncReason
from jdml.trainer.task.task import Task

_PER_WORKER: Labels = frozenset({"differs between workers"})
_AFFINE: Labels = frozenset({"is affine in the old state that differs"})
_NON_AFFINE: Labels = frozenset({"is another function of that state"})

_LINEAR = frozenset(
    {"add", "add_any", "sub", "neg", "copy", "stop_gradient", "reduce_sum", "broadcast_in_dim"}
    | {"concatenate", "reshape", "slice", "split", "squeeze", "stack", "transpose", "unstack"}
)


def find_state_sync_reason(task: Task) -> SyncReason | None:
    """Why the mean of the workers' states must be taken in every step, if it must."""
    state = jax.tree.leaves(task.model_state)
    if not state or task.average is not None:  # with a moving average it is local in any case
        return None
    if get_fp8_scales(task.model_state):  # their new values come from the backward pass
        return SyncReason.STATE_IS_READ
    jaxpr, first = task.jaxpr, len(jax.tree.leaves(task.params))
    origins = find_forwarded_arguments(jaxpr)[-len(state) :]
    is_changed = [origin != first + i for i, origin in enumerate(origins)]
    # The step mixes each worker's own key into the model's random keys.
    of_state = [_PER_WORKER if is_prng_key(x) else NO_LABELS for x in state]
    others = [_PER_WORKER] * (len(jaxpr.in_avals) - first - len(state))
    while True:  # a leaf may begin to differ only in a later step, from another one
        results = propagate_labels(
            jaxpr, [*[_PER_WORKER] * first, *of_state, *others], _affine_rule
        )
        of_loss, new = results[: -len(state)], results[-len(state) :]
        rows = zip(of_state, new, is_changed, strict=True)
        marked = [_AFFINE if changes and labels else old for old, labels, changes in rows]
        if marked == of_state:
            break
        of_state = marked
    if any(labels - _PER_WORKER for labels in of_loss):
        return SyncReason.STATE_IS_READ
    return SyncReason.STATE_IS_NOT_AFFINE if any(labels >= _NON_AFFINE for labels in new) else None


def _affine_rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
    labels, kind = NO_LABELS.union(*operands), get_op_kind(equation)
    if name_of(equation) == "axis_index":
        return [_PER_WORKER]
    if not labels >= _AFFINE or _is_affine(equation, operands):
        return None
    # ``follow`` looks into the bodies; only a condition that differs makes the result another one.
    if kind in CONTROL_FLOW - {OpKind.WHILE} and not (kind is OpKind.COND and operands[0]):
        return None
    return [labels | _NON_AFFINE] * len(equation.outvars)


def _is_affine(equation: JaxprEqn, operands: list[Labels]) -> bool:
    """Whether the result is affine in the operands that differ between workers."""
    match name_of(equation):
        case "mul":
            return not all(operands)
        case "div":
            return not operands[1] and is_float(equation.outvars[0].aval)
        case "select_n":
            return not operands[0]
        case "convert_element_type":  # of integers, the step takes the first worker's
            return is_float(equation.invars[0].aval) == is_float(equation.outvars[0].aval)
        case name:
            return name in _LINEAR or get_op_kind(equation) is OpKind.ANNOTATION
