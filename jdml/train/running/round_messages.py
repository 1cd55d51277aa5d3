"""Reports when a run's length, evaluations or checkpoints are not aligned with its rounds.

In distributed training methods such as local SGD and DiLoCo, a *round* is a series of steps without
communication that ends with an exchange between workers. Evaluating or saving mid-round forces an
extra synchronization. Ending mid-round wastes the last steps if the method's result is the model of
its last exchange.
"""

from collections.abc import Callable

from jdml.runtime.wording import counted, format_bytes
from jdml.train.running.history import tree_nbytes
from jdml.train.running.rounds import last_exchange_step
from jdml.train.running.schedule import DueActions, RunSchedule
from jdml.train.running.settings import EvalSettings, SaveSettings


class RoundMessages:
    """The messages about misaligned rounds, each logged once. All processes make the same calls."""

    def __init__(self, schedule: RunSchedule, log: Callable[[str], None]) -> None:
        self._schedule, self._step, self._rounds = schedule, schedule.step, schedule.rounds
        self._log = log
        self._logged: set[str] = set()

    def before_run(self, first: int) -> None:
        """Reports in advance if a new run will end mid-round.

        This is not predicted after a resume, when the method's step count may differ from the
        run's.
        """
        if first == 0 and (method := self._rounds.method) is not None:
            num_steps = self._schedule.num_steps
            self._report_unfinished_round(last_exchange_step(method, num_steps), num_steps)

    def after_run(self, number: int) -> None:
        """Reports that the run ended mid-round at step ``number``, unless already reported."""
        if self._rounds.ends_are_known:
            self._report_unfinished_round(self._rounds.last_end_up_to(number), number)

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

    def _report_unfinished_round(self, last: int | None, number: int) -> None:
        """Reports what is lost by ending at step ``number``, with the last exchange at ``last``.

        ``last`` is 0 if there was no exchange, and None if it is unknown.
        """
        method = self._rounds.method
        assert method is not None
        has_result, message = bool(self._step.results), ""
        if last == 0 and (has_result or self._step.program.config.num_workers > 1):
            model = (
                "has learned nothing"
                if has_result
                else "is a mean of models that were never synchronized"
            )
            message = (
                f"the run ends in step {number}, before the first exchange of {method.name}, so "
                f"the trained model {model}; take more steps, or shorter rounds"
            )
        elif has_result and last is not None and last < number:
            remedy = f"{last + method.period} steps would end a round" if method.period else ""
            message = (
                f"the trained model is that of {method.name}'s last exchange, in step {last}, and "
                f"lacks the {counted(number - last, 'step')} after it{remedy and '; '}{remedy}"
            )
        if message and message not in self._logged:
            self._logged.add(message)
            self._log(message)
