"""The steps after which a run saves, evaluates and ends."""

import dataclasses
from typing import NamedTuple

from jdml.train.running.rounds import RoundTracker, last_exchange_step
from jdml.train.running.settings import EvalSettings, SaveSettings
from jdml.train.step.make import TrainStep


class DueActions(NamedTuple):
    """What the loop must do after a call of the step."""

    end: bool = False
    checkpoint: bool = False
    evaluation: bool = False
    evaluation_on_resume: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class RunSchedule:
    """What follows from the steps' numbers and their rounds, and is the same in all processes."""

    step: TrainStep
    num_steps: int
    has_checkpointer: bool
    saving: SaveSettings
    evaluation: EvalSettings
    rounds: RoundTracker
    keep_every: int = 0

    def due(self, before: int, number: int, has_signal: bool, hook_stops: bool) -> DueActions:
        """What is due after the steps from ``before`` to ``number``."""
        finished, keeps_best = number == self.num_steps, self.evaluation.best is not None
        end = finished or has_signal or hook_stops
        last_round = self.rounds.last_end_up_to(before)

        def is_due(settings: SaveSettings | EvalSettings) -> bool:
            offset = _get_offset(settings)
            if not self.waits_for_round(settings):
                return _crosses_multiple(before + offset, number + offset, settings.every)
            has_passed = _crosses_multiple(last_round + offset, number + offset, settings.every)
            return has_passed and self.rounds.is_end(number)

        saves = end or is_due(self.saving) or _crosses_multiple(before, number, self.keep_every)
        is_regular = is_due(self.evaluation)
        can_evaluate = self.evaluation.function is not None
        # After a signal time may be short, so the resumed run takes an evaluation that is due.
        evaluates = finished or (keeps_best and not has_signal if end else is_regular)
        return DueActions(
            end,
            checkpoint=saves and self.has_checkpointer,
            evaluation=evaluates and can_evaluate,
            evaluation_on_resume=has_signal and is_regular and can_evaluate and not evaluates,
        )

    def calls_in_group(self, number: int, max_calls: int) -> int:
        """How many calls may follow step ``number`` at once; nothing is due before the last one."""
        per_call = self.step.steps_per_call
        due = [self._next_due(number, x) for x in (self.saving, self.evaluation) if x.every > 0]
        if self.keep_every:
            due.append(number + self.keep_every - number % self.keep_every)
        end = min(number + max_calls * per_call, self.num_steps, *due)
        # The processes gather the metrics of local steps after a group. They wait for each other
        # in a round anyway, so a group that has one ends with one.
        end = self.rounds.last_expected_end(number, end)
        return max(-(-(end - number) // per_call), 1)

    def waits_for_round(self, settings: SaveSettings | EvalSettings) -> bool:
        """Whether these wait for the end of a round; not in a run that is shorter than one."""
        method = self.rounds.method
        has_round = method is not None and last_exchange_step(method, self.num_steps) != 0
        return settings.in_round == "wait" and self.rounds.ends_are_known and has_round

    def _next_due(self, number: int, settings: SaveSettings | EvalSettings) -> int:
        """The first step after ``number`` at which these may be due."""
        since = self.rounds.last_end_up_to(number) if self.waits_for_round(settings) else number
        multiple = since + settings.every - (since + _get_offset(settings)) % settings.every
        return multiple if multiple > number else self.rounds.next_possible_end(number)


def check_length(first: int, num_steps: int, per_call: int) -> None:
    """Raises ``ValueError`` if the steps that are left do not fill whole calls of the step."""
    if first < num_steps and (num_steps - first) % per_call:
        raise ValueError(
            f"fit: {num_steps - first} steps are left from step {first} to num_steps={num_steps}, "
            f"which is not a multiple of steps_per_call={per_call}. Set num_steps to "
            f"{first + -(-(num_steps - first) // per_call) * per_call}, or use another "
            "steps_per_call in make_step."
        )


def _get_offset(settings: SaveSettings | EvalSettings) -> int:
    return settings.offset if isinstance(settings, EvalSettings) else 0


def _crosses_multiple(before: int, number: int, every: int) -> bool:
    return every > 0 and number // every > before // every
