"""Evaluates the state of a run, with one result for all processes."""

import functools
from collections.abc import Callable
from typing import Any

from jdml._checks import abridged
from jdml.runtime.messages import all_gather, raising_in_all
from jdml.train.monitor.metrics_log import MetricsLog, Row
from jdml.train.monitor.step_logger import EVALUATION_FAILED
from jdml.train.monitor.time_breakdown import TimeBreakdown
from jdml.train.running.live_state import LiveState
from jdml.train.running.settings import EvalSettings

_EVALUATION_DUE = "evaluation_due"
"""Marks a row whose evaluation a signal has put off until the run resumes."""


class RunEvaluator:
    """Calls ``settings.function`` on the training state. Every process makes the same calls."""

    def __init__(
        self,
        settings: EvalSettings,
        live: LiveState,
        metrics_log: MetricsLog,
        times: TimeBreakdown,
        log: Callable[[str], object],
    ) -> None:
        self._settings, self._live, self._metrics_log = settings, live, metrics_log
        self._times, self._log = times, log
        self._differing_metrics: set[str] = set()

    def evaluate(self) -> dict[str, Any]:
        """The metrics of process 0; if the function fails in one process, all raise an error."""
        assert self._settings.function is not None
        step = self._live.step
        with self._times.measure("evaluating"):
            state = step.for_caller(self._live.read())
            evaluate = functools.partial(self._settings.function, state)
            metrics = raising_in_all(evaluate, "an evaluation") or {}
            own = {name: x.tolist() if hasattr(x, "tolist") else x for name, x in metrics.items()}
        return self._get_process0_metrics(own) if step.placer.is_active else own

    def stops_early(self) -> bool:
        """Whether the evaluations so far finish the run."""
        return self._settings.stop_when is not None and self._settings.stop_when(
            self._metrics_log.rows
        )

    def defer(self) -> None:
        """Leaves the evaluation of the last step to :meth:`catch_up`."""
        self._replace_last_row(self._metrics_log.rows[-1] | {_EVALUATION_DUE: True})

    def run_pending(self) -> None:
        """On a resume, evaluates the last step if that has failed or was put off."""
        row = dict(self._metrics_log.rows[-1]) if self._metrics_log.rows else {}
        is_missing = row.pop(EVALUATION_FAILED, False) or row.pop(_EVALUATION_DUE, False)
        if is_missing and row["step"] == self._live.number and self._settings.function:
            self._replace_last_row(row | self.evaluate())

    def _get_process0_metrics(self, local_metrics: dict[str, Any]) -> dict[str, Any]:
        """The log decides when a run stops early, so all processes need the same one."""
        first, *others = all_gather(local_metrics, "the results of an evaluation")
        # repr, because NaN does not equal itself
        names = {name for x in others for name in x if repr(x[name]) != repr(first.get(name))}
        if new := sorted(names - self._differing_metrics):
            self._differing_metrics.update(new)
            self._log(
                f"evaluate gives each process another {abridged(new, 3)}, and the run uses that of "
                "process 0; for one value of all rows, pass the same batches in all processes"
            )
        return first

    def _replace_last_row(self, row: Row) -> None:
        self._metrics_log.back_to(row["step"] - 1)
        self._metrics_log.append(row)
