"""Runs the user's evaluation function during training, with one result for all processes.

An evaluation that fails, or that is skipped because a signal stops the run, is flagged in the
metrics log and runs when training resumes.
"""

import functools
from collections.abc import Callable
from typing import Any

from jdml._checks import abridged
from jdml.runtime.messages import all_gather, raising_in_all
from jdml.train.monitor.metrics_log import MetricsLog
from jdml.train.monitor.step_logger import EVALUATION_FAILED
from jdml.train.monitor.time_breakdown import TimeBreakdown
from jdml.train.running.live_state import LiveState
from jdml.train.running.settings import EvalSettings

_EVALUATION_DUE = "evaluation_due"
"""Flags a log record whose evaluation a stop signal has deferred until the run resumes."""


class RunEvaluator:
    """The evaluations of a training loop. All processes must make the same calls."""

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
        self._differing_metrics: set[str] = set()  # Names already reported to differ by process.

    def evaluate(self) -> dict[str, Any]:
        """Evaluates the current state, and returns the metrics of process 0.

        If the evaluation function raises in one process, all processes raise.
        """
        assert self._settings.function is not None
        train_step = self._live.step
        with self._times.measure("evaluating"):
            state = train_step.for_caller(self._live.read())
            evaluate = functools.partial(self._settings.function, state)
            metrics = raising_in_all(evaluate, "an evaluation") or {}
            local_metrics = {
                name: x.tolist() if hasattr(x, "tolist") else x for name, x in metrics.items()
            }
        return (
            self._get_process0_metrics(local_metrics)
            if train_step.placer.is_active
            else local_metrics
        )

    def stops_early(self) -> bool:
        """Returns whether the early stopping condition is met."""
        return self._settings.stop_when is not None and self._settings.stop_when(
            self._metrics_log.lazy_rows
        )

    def defer(self) -> None:
        """Flags the last step, so that :meth:`run_pending` evaluates it after a resume."""
        self._metrics_log.replace_last(self._metrics_log.lazy_rows[-1] | {_EVALUATION_DUE: True})

    def run_pending(self) -> None:
        """After a resume, evaluates the last step if its evaluation failed or was deferred."""
        row = dict(self._metrics_log.lazy_rows[-1]) if self._metrics_log.lazy_rows else {}
        is_missing = row.pop(EVALUATION_FAILED, False) or row.pop(_EVALUATION_DUE, False)
        if is_missing and row["step"] == self._live.number and self._settings.function:
            self._metrics_log.replace_last(row | self.evaluate())

    def _get_process0_metrics(self, local_metrics: dict[str, Any]) -> dict[str, Any]:
        """Returns the metrics of process 0, and reports those that differ in other processes.

        Early stopping is decided from the metrics log, so all processes must log the same values.
        """
        first, *others = all_gather(local_metrics, "the results of an evaluation")
        # Values are compared by repr, because NaN does not equal itself.
        names = {name for x in others for name in x if repr(x[name]) != repr(first.get(name))}
        if new := sorted(names - self._differing_metrics):
            self._differing_metrics.update(new)
            self._log(
                f"evaluate gives each process a different {abridged(new, 3)}, and the run uses "
                "that of process 0; for one value over all examples, pass the same batches in all "
                "processes"
            )
        return first
