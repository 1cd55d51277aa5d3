"""Reports when a run's evaluations or checkpoints are not aligned with its rounds.

Evaluating or saving mid-round forces an extra synchronization.
"""

from collections.abc import Callable

from jdml.runtime.wording import format_bytes
from jdml.sharding.batches.samples import tree_nbytes
from jdml.train.running.schedule import DueActions, RunSchedule
from jdml.train.running.settings import EvalSettings, SaveSettings


class RoundMessages:
    """The messages about misaligned rounds, each logged once. All processes make the same calls."""

    def __init__(self, schedule: RunSchedule, log: Callable[[str], None]) -> None:
        self._schedule, self._step, self._rounds = schedule, schedule.step, schedule.rounds
        self._log = log
        self._logged: set[str] = set()

    def on_due(self, due: DueActions, number: int) -> None:
        """Reports the cost of a user-scheduled evaluation or checkpoint that interrupts a round."""
        if due.end:
            return
        schedule = self._schedule
        if due.evaluation and self._should_report_interruption(
            "eval_every", schedule.evaluation, number
        ):
            step, cost = self._step, "the workers wait for each other"
            if not step.results:
                size = tree_nbytes(step.abstract_state.params) // step.config.num_workers
                cost += f", and all-reduce their models of {format_bytes(size)} without a codec"
            self._report_interruption("eval_every", number, cost)
        if due.checkpoint and self._should_report_interruption(
            "save_every", schedule.saving, number
        ):
            state = format_bytes(tree_nbytes(self._step.abstract_state))
            cost = f"the workers wait for each other, and write {state}"
            self._report_interruption("save_every", number, cost)

    def _should_report_interruption(
        self, option: str, settings: SaveSettings | EvalSettings, number: int
    ) -> bool:
        is_new = settings.in_round == "log" and option not in self._logged
        return is_new and self._rounds.ends_are_known and not self._rounds.is_end(number)

    def _report_interruption(self, option: str, number: int, cost: str) -> None:
        method = self._rounds.method
        assert method is not None
        rounds = f"a round of {method.period} steps" if method.period else "a round"
        self._logged.add(option)
        self._log(
            f"{option}= interrupts {rounds} in step {number}: each time {cost}; without that "
            "option, Trainer.fit waits for the end of a round"
        )
