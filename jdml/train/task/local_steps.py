"""Resolves ``local_steps="auto"``.

With methods such as local SGD, the workers exchange weights only once per round. With local steps,
they do not communicate at all in between, not even to average metrics. ``lay_out_task`` turns local
steps on whenever that does not change the result.
"""

import jax
from jax.sharding import Mesh

from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.mesh import WORKERS
from jdml.step.build.gradients.running_totals import has_running_totals
from jdml.tracing.primitives import OpKind, get_named_axes, get_op_kind
from jdml.tracing.walk import walk_equations
from jdml.train.step.state_roles import StateShardings
from jdml.train.task.local_state import find_state_sync_reason
from jdml.train.task.sync_reason import SyncReason
from jdml.train.task.task import Task


def with_local_steps(task: Task, mesh: Mesh, state: StateShardings) -> Task:
    """Records in the task whether it has rounds, and whether or why not it gets local steps.

    ``state`` is that of any step with the task's optimizer on this mesh.
    """
    if mesh.shape.get(WORKERS, 1) == 1 or state.method_with_rounds is None:
        return task
    if task.options.local_steps != "auto":
        return task.replace(has_rounds=True)
    reason = _find_sync_reason(task, state)
    return task.replace(has_rounds=True, has_auto_local_steps=reason is None, sync_reason=reason)


def _find_sync_reason(task: Task, state: StateShardings) -> SyncReason | None:
    """Returns the first reason why the workers must synchronize in every step, or None."""
    given = {
        SyncReason.PRIVACY: task.options.privacy is not None,
        SyncReason.LOSS_SCALE: task.scales_loss,
        SyncReason.SKIPS: task.options.skip_not_finite,
    }
    if reason := next((reason for reason, holds in given.items() if holds), None):
        return reason
    collectives = (x for x in walk_equations(task.jaxpr) if get_op_kind(x) is OpKind.COLLECTIVE)
    if any(WORKERS in get_named_axes(x) for x in collectives):
        return SyncReason.LOSS_EXCHANGES
    if state.traced.reads_loss:
        return SyncReason.CHAIN_READS_LOSS
    if _counts_examples(task):
        return SyncReason.STATE_COUNTS
    return find_state_sync_reason(task)


def _counts_examples(task: Task) -> bool:
    """Checks for running totals in the model state, which the workers add up in every step."""
    arguments = task.params, task.model_state, task.batch, jax.eval_shape(jax.random.key, 0)
    dims = resolve_sample_dims(task.caller, task.batch, task.sample_dims)
    return has_running_totals(task.loss, arguments, dims)
