"""Checks whether averaging the model state across workers can be deferred.

Here each worker has its own weights, as in local SGD. By default, every step averages the workers'
model states, such as BatchNorm statistics. ``local_steps="auto"`` avoids that communication by
averaging only when the model is read. This gives the same result under two conditions: the loss and
its metrics do not read state that differs between workers, and the update is ``A · old + b`` with
the same ``A`` on all workers::

    mean = 0.9 * mean + 0.1 * x.mean()   # can be deferred
    peak = maximum(peak, x.max())        # STATE_IS_NOT_AFFINE
    loss = ((x - mean) ** 2).mean()      # STATE_IS_READ

The check propagates labels through the loss's jaxpr. An unknown primitive counts as non-affine.
"""

import jax
from jax.extend.core import JaxprEqn

from jdml.compiler.gradient_passes.fp8_scales import get_fp8_scales
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.linearity import is_affine
from jdml.tracing.origins import find_forwarded_arguments
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.signature import is_prng_key
from jdml.tracing.walk import is_float
from jdml.train.task.sync_reason import SyncReason
from jdml.train.task.task import Task

# Each value has a set of labels, and `labels >= _AFFINE` tests for one. An empty (falsy) set means
# that the value is equal on all workers.
_PER_WORKER: Labels = frozenset({"differs between workers"})
_AFFINE: Labels = frozenset({"is affine in the old state that differs"})
_NON_AFFINE: Labels = frozenset({"is another function of that state"})


def find_state_sync_reason(task: Task) -> SyncReason | None:
    """Returns why the workers' states must be averaged in every step, or None if they need not."""
    state = jax.tree.leaves(task.model_state)
    # With a moving average, the state is always stored per worker.
    if not state or task.average is not None:
        return None
    if get_fp8_scales(task.model_state):  # FP8 scales are updated by the backward pass.
        return SyncReason.STATE_IS_READ
    jaxpr, num_params = task.jaxpr, len(jax.tree.leaves(task.params))
    # The jaxpr's arguments start with the parameters and the state, and its results end with the
    # new state. A leaf is unchanged if its result is just its own argument.
    origins = find_forwarded_arguments(jaxpr)[-len(state) :]
    is_changed = [origin != num_params + i for i, origin in enumerate(origins)]
    # The step mixes each worker's own key into the model's random keys.
    state_labels = [_PER_WORKER if is_prng_key(x) else NO_LABELS for x in state]
    batch_labels = [_PER_WORKER] * (len(jaxpr.in_avals) - num_params - len(state))
    # Iterate to a fixed point: a leaf that differs between workers can make another leaf differ in
    # the next step.
    while True:
        results = propagate_labels(
            jaxpr, [*[_PER_WORKER] * num_params, *state_labels, *batch_labels], _affine_rule
        )
        loss_labels, new_labels = results[: -len(state)], results[-len(state) :]
        leaves = zip(state_labels, new_labels, is_changed, strict=True)
        next_labels = [_AFFINE if changes and labels else old for old, labels, changes in leaves]
        if next_labels == state_labels:
            break
        state_labels = next_labels
    if any(labels - _PER_WORKER for labels in loss_labels):
        return SyncReason.STATE_IS_READ
    return (
        SyncReason.STATE_IS_NOT_AFFINE
        if any(labels >= _NON_AFFINE for labels in new_labels)
        else None
    )


def _affine_rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
    """Returns the labels of an equation's outputs, or None for the default propagation."""
    labels, kind = NO_LABELS.union(*operands), get_op_kind(equation)
    if get_primitive_name(equation) == "axis_index":
        return [_PER_WORKER]
    if not labels >= _AFFINE or _is_affine(equation, operands):
        return None
    # The default propagation handles the bodies of control flow. Only a while loop, or a cond whose
    # predicate differs between workers, is non-affine in itself.
    if kind in CONTROL_FLOW - {OpKind.WHILE} and not (kind is OpKind.COND and operands[0]):
        return None
    return [labels | _NON_AFFINE] * len(equation.outvars)


def _is_affine(equation: JaxprEqn, operands: list[Labels]) -> bool:
    """Checks whether the result is affine in the operands that differ between workers."""
    # A collective would combine the workers' own states instead of their mean.
    if get_op_kind(equation) is OpKind.COLLECTIVE:
        return False
    # Integer state is not averaged; the step takes the first worker's value.
    is_cast = get_primitive_name(equation) == "convert_element_type"
    if is_cast and is_float(equation.invars[0].aval) != is_float(equation.outvars[0].aval):
        return False
    return is_affine(equation, [position for position, labels in enumerate(operands) if labels])
