"""The step hook of a run with a privacy budget."""

from collections.abc import Callable, Mapping
from typing import Any

from jdml.train.privacy.budget import PrivacyBudget
from jdml.train.running.settings import HookResult, StepHook
from jdml.train.state import TrainState


def with_budget(inner: StepHook | None, budget: PrivacyBudget, steps_per_call: int) -> StepHook:
    """Wraps a hook to log ``epsilon``, and to stop the run when the budget is spent."""

    def between(
        state: TrainState,
        number: int,
        metrics: Mapping[str, Any] | None,
        stopping: Callable[[], int],
    ) -> HookResult:
        result = None if inner is None else inner(state, number, metrics, stopping)
        result = result or HookResult(state, number)
        is_spent = budget.steps_left < steps_per_call
        row = {**result.row, "epsilon": budget.epsilon}
        return result._replace(row=row, stop=result.stop or is_spent)

    return between
