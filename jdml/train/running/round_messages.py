"""Tells the user where a run's length, evaluations or checkpoints do not suit its rounds."""

from collections.abc import Callable

from jdml.runtime.wording import counted, format_bytes
from jdml.train.running.history import tree_nbytes
from jdml.train.running.rounds import last_exchange_step
from jdml.train.running.schedule import DueActions, RunSchedule
from jdml.train.running.settings import EvalSettings, SaveSettings


class RoundMessages:
    """Says each line once. Every process makes the same calls."""

    def __init__(self, schedule: RunSchedule, log: Callable[[str], None]) -> None:
        self._schedule, self._step, self._rounds = schedule, schedule.step, schedule.rounds
        self._log = log
        self._logged: set[str] = set()

    def before_run(self, first: int) -> None:
        """Says how a new run will end; a resumed method may count other steps than the run."""
        if first == 0 and (method := self._rounds.method) is not None:
            num_steps = self._schedule.num_steps
            self._report_unfinished_round(last_exchange_step(method, num_steps), num_steps)

    def after_run(self, number: int) -> None:
        """Says how the run has ended, unless that was foreseen."""
        if self._rounds.ends_are_known:
            self._report_unfinished_round(self._rounds.last_end_up_to(number), number)

    def on_due(self, due: DueActions, number: int) -> None:
        """Names the cost of the user's own evaluations and checkpoints, if they cut a round."""
        if due.end:
            return
        schedule = self._schedule
        if due.evaluation and self._should_report_interruption(
            "eval_every", schedule.evaluation, number
        ):
            step, cost = self._step, "the workers wait for each other"
            if not step.results:
                size = tree_nbytes(step.abstract_state.params) // step.program.config.num_workers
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
        is_new = settings.in_round == "say" and option not in self._logged
        return is_new and self._rounds.ends_are_known and not self._rounds.is_end(number)

    def _report_interruption(self, option: str, number: int, cost: str) -> None:
        method = self._rounds.method
        assert method is not None
        rounds = f"a round of {method.period} steps" if method.period else "a round"
        self._logged.add(option)
        self._log(
            f"{option}= cuts {rounds} in step {number}: each time {cost}; without that option, "
            "Trainer.fit waits for the end of a round"
        )

    def _report_unfinished_round(self, last: int | None, number: int) -> None:
        method = self._rounds.method
        assert method is not None
        has_result, line = bool(self._step.results), ""
        if last == 0 and (has_result or self._step.program.config.num_workers > 1):
            model = "has learned nothing" if has_result else "is a mean of models that never met"
            line = (
                f"the run ends in step {number}, before the first exchange of {method.name}, so "
                f"the trained model {model}; take more steps, or shorter rounds"
            )
        elif has_result and last is not None and last < number:
            remedy = f"{last + method.period} steps would end a round" if method.period else ""
            line = (
                f"the trained model is that of {method.name}'s last exchange, in step {last}, and "
                f"lacks the {counted(number - last, 'step')} after it{remedy and '; '}{remedy}"
            )
        if line and line not in self._logged:
            self._logged.add(line)
            self._log(line)
