"""Implements ``step.restore``, which reads a checkpoint into the shards of a step's plan."""

from collections.abc import Callable
from typing import Any

from jdml._checks import refuse
from jdml.custom_step.creation import PlannedState
from jdml.custom_step.step_log import StepLog
from jdml.train.saving.checkpointer import Checkpointer, Restored


def restore_state(
    checkpointer: Checkpointer,
    function: Callable[..., Any],
    plan_state: Callable[[dict[str, Any]], PlannedState],
    kwargs: dict[str, Any],
    log: StepLog,
) -> Restored:
    """Restores or creates the state that ``plan_state`` plans for these keyword arguments."""
    if not isinstance(checkpointer, Checkpointer):
        refuse("restore", "checkpointer", checkpointer, "a jdml.train.Checkpointer(folder)")
    planned = plan_state(kwargs)
    checkpointer.wait()  # Otherwise only some processes might see a save that is just ending.
    if checkpointer.latest_step() is None:
        return checkpointer.restore(planned.create(), missing_ok=True)
    return checkpointer.restore(planned.hand_over(planned.abstract_leaves), say=log)
