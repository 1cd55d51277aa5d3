"""The steps after which a run saves, evaluates and ends."""

import dataclasses
from typing import NamedTuple

from jdml.train.running.settings import EvalSettings
from jdml.train.step.make import TrainStep


class Due(NamedTuple):
    """What the loop must do after a call of the step."""

    end: bool = False
    checkpoint: bool = False
    evaluation: bool = False
    evaluation_on_resume: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class Schedule:
    """What follows from the steps' numbers, and is therefore the same in all processes."""

    step: TrainStep
    num_steps: int
    has_checkpointer: bool
    save_every: int
    evaluation: EvalSettings

    def due(self, before: int, number: int, has_signal: bool, hook_stops: bool) -> Due:
        """What is due after the steps from ``before`` to ``number``."""
        finished, keeps_best = number == self.num_steps, self.evaluation.best is not None
        end = finished or has_signal or hook_stops
        saves = end or _crosses_multiple(before, number, self.save_every)
        is_regular = _crosses_multiple(before, number, self.evaluation.every)
        # After a signal time may be short, but the choice of the best model needs each evaluation.
        evaluates = finished or (keeps_best and not has_signal if end else is_regular)
        return Due(
            end,
            checkpoint=saves and self.has_checkpointer,
            evaluation=evaluates and self.evaluation.function is not None,
            evaluation_on_resume=keeps_best and is_regular and not evaluates,
        )

    def calls_in_group(self, number: int, most: int) -> int:
        """How many calls may follow step ``number`` at once; nothing is due before the last one."""
        per_call = self.step.steps_per_call
        intervals = [every for every in (self.save_every, self.evaluation.every) if every > 0]
        multiples = [(number // every + 1) * every for every in intervals]
        end = min(number + most * per_call, self.num_steps, *multiples)
        # The processes gather the metrics of local steps after a group. They wait for each other
        # in a round anyway, so a group that has one ends with one.
        for method, _ in self.step.methods if self.step.local_steps else ():
            if method.period is not None:
                first = method.first_exchange or method.period
                last_round = end - (end - first) % method.period
                end = last_round if last_round > number else end
        return max(-(-(end - number) // per_call), 1)


def check_length(first: int, num_steps: int, per_call: int) -> None:
    """Raises ``ValueError`` if the steps that are left do not fill whole calls of the step."""
    if first < num_steps and (num_steps - first) % per_call:
        raise ValueError(
            f"fit: {num_steps - first} steps are left from step {first} to num_steps={num_steps}, "
            f"which is not a multiple of steps_per_call={per_call}. Set num_steps to "
            f"{first + -(-(num_steps - first) // per_call) * per_call}, or use another "
            "steps_per_call in make_step."
        )


def _crosses_multiple(before: int, number: int, every: int) -> bool:
    return every > 0 and number // every > before // every
