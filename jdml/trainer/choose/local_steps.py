"""Chooses whether workers exchange nothing between the rounds of their method."""

from jdml.tracing.primitives import Kind, kind_of, named_axes
from jdml.tracing.walk import equations
from jdml.train.running.rounds import method_with_rounds
from jdml.train.step.assembly import WORKERS
from jdml.trainer.build.step import BuiltStep
from jdml.trainer.task.local_state import reason_in_state
from jdml.trainer.task.task import Task
from jdml.trainer.task.waiting import Waiting


def with_local_steps(task: Task, built: BuiltStep) -> Task:
    """The task with local steps, or with the reason against them, if they are left to jdml.

    Args:
      task: What is trained.
      built: Any step with its chain and its mesh.
    """
    num_workers = built.mesh.shape.get(WORKERS, 1)
    if num_workers == 1 or method_with_rounds(built.step) is None:
        return task
    if task.options.local_steps != "auto":
        return task.replace(has_rounds=True)
    reason = _reason_to_wait(task, num_workers)
    return task.replace(has_rounds=True, has_chosen_local_steps=reason is None, waiting=reason)


def _reason_to_wait(task: Task, num_workers: int) -> Waiting | None:
    given = {
        Waiting.OLD_RUN: task.rules_version < 3,
        Waiting.PRIVACY: task.options.privacy is not None,
        Waiting.LOSS_SCALE: task.scales_loss,
        Waiting.SKIPS: task.options.skip_not_finite,
    }
    if reason := next((reason for reason, holds in given.items() if holds), None):
        return reason
    collectives = (x for x in equations(task.jaxpr) if kind_of(x) is Kind.COLLECTIVE)
    if any(WORKERS in named_axes(x) for x in collectives):
        return Waiting.LOSS_EXCHANGES
    if task.masks.used.reads_loss(task.optimized, num_workers):
        return Waiting.CHAIN_READS_LOSS
    return reason_in_state(task)
