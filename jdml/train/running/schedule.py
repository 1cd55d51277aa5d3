"""Decides after which steps the training loop saves, evaluates and ends.

Saves and evaluations are due at multiples of their intervals. With a method such as local SGD,
whose workers only communicate at the end of a round, they can be postponed until then.
"""

import dataclasses
from typing import NamedTuple

from jdml.train.running.rounds import RoundTracker
from jdml.train.running.settings import EvalSettings, SaveSettings
from jdml.train.step.make import TrainStep


class DueActions(NamedTuple):
    """The actions that the loop must take after a call of the step.

    ``evaluation_on_resume`` means that an evaluation is due, but a stop signal defers it.
    """

    end: bool = False
    checkpoint: bool = False
    evaluation: bool = False
    evaluation_on_resume: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class RunSchedule:
    """The schedule of a run, which is the same in all processes.

    ``keep_every`` is the interval of the checkpoints that are never deleted, or 0.
    """

    step: TrainStep
    num_steps: int
    has_checkpointer: bool
    saving: SaveSettings
    evaluation: EvalSettings
    rounds: RoundTracker
    keep_every: int = 0

    def due(self, before: int, number: int, has_signal: bool, hook_stops: bool) -> DueActions:
        """Returns the actions that are due after advancing from step ``before`` to ``number``.

        A run that ends is saved, if it has a checkpointer. For evaluations, the first matching rule
        applies:

        1. The last step is evaluated.
        2. After a stop signal (``has_signal``), nothing is evaluated.
        3. If a hook stops the run, it is evaluated only if it keeps the best parameters.
        4. Otherwise the interval decides.
        """
        finished = number == self.num_steps
        keeps_best = self.evaluation.best is not None
        end = finished or has_signal or hook_stops
        last_round = self.rounds.last_end_up_to(before)

        def is_due(settings: SaveSettings | EvalSettings) -> bool:
            offset = _get_offset(settings)
            if not self.waits_for_round(settings):
                return _crosses_multiple(before + offset, number + offset, settings.every)
            has_passed = _crosses_multiple(last_round + offset, number + offset, settings.every)
            return has_passed and self.rounds.is_end(number)

        saves = end or is_due(self.saving) or _crosses_multiple(before, number, self.keep_every)
        is_eval_step = is_due(self.evaluation)
        can_evaluate = self.evaluation.function is not None
        # Time may be short after a signal, so a due evaluation is deferred until the run resumes.
        wants_final_eval = keeps_best and not has_signal
        evaluates = finished or (wants_final_eval if end else is_eval_step)
        return DueActions(
            end,
            checkpoint=saves and self.has_checkpointer,
            evaluation=evaluates and can_evaluate,
            evaluation_on_resume=has_signal and is_eval_step and can_evaluate and not evaluates,
        )

    def calls_in_group(self, number: int, max_calls: int) -> int:
        """Returns the number of calls to dispatch after step ``number`` until an action is due."""
        per_call = self.step.steps_per_call
        due = [self._next_due(number, x) for x in (self.saving, self.evaluation) if x.every > 0]
        if self.keep_every:
            due.append(number + self.keep_every - number % self.keep_every)
        end = min(number + max_calls * per_call, self.num_steps, *due)
        # The processes gather their metrics after each group. They synchronize at the end of a
        # round anyway, so a group that contains a round end should stop at one.
        end = self.rounds.last_expected_end(number, end)
        num_calls = (end - number + per_call - 1) // per_call  # rounded up
        return max(num_calls, 1)

    def waits_for_round(self, settings: SaveSettings | EvalSettings) -> bool:
        """Returns whether this action waits for a round to end. It does not if none ever will."""
        return settings.in_round == "wait" and self.rounds.has_round_within(self.num_steps)

    def _next_due(self, number: int, settings: SaveSettings | EvalSettings) -> int:
        """Returns the first step after ``number`` at which this save or evaluation may be due."""
        since = self.rounds.last_end_up_to(number) if self.waits_for_round(settings) else number
        multiple = since + settings.every - (since + _get_offset(settings)) % settings.every
        # If that multiple has passed, the action is still waiting for its round to end.
        return multiple if multiple > number else self.rounds.next_possible_end(number)


def check_length(first: int, num_steps: int, per_call: int) -> None:
    """Raises ``ValueError`` unless the remaining steps are a multiple of the steps per call."""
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
    """Checks whether ``(before, number]`` contains a multiple of ``every``; False if that is 0."""
    return every > 0 and number // every > before // every
