"""Keeps the best model of a run in ``best/``.

Its checkpoint holds the trained parameters and the model's state. The record's ``data`` has the
``position`` in the batches, and ``since``, the first step evaluated on the present data.
"""

import math
from collections.abc import Callable, Mapping, Sequence

import jax

from jdml._typing import PyTree
from jdml.runtime import storage
from jdml.runtime.messages import all_gather, raising_in_all
from jdml.train.monitor.metrics_log import Row
from jdml.train.running import recovery
from jdml.train.running.live_state import LiveState
from jdml.train.running.settings import BestMode
from jdml.train.saving.checkpointer import Checkpointer

_EvalFn = Callable[[PyTree], Mapping[str, float]]

_METRIC_RTOL = 1e-3
"""The relative change of a metric that other devices may cause for the same model and data."""


def get_model(live: LiveState) -> dict[str, PyTree]:
    """The trained parameters and the model's state, without a worker dim."""
    state = live.step.for_caller(live.read())
    return dict(zip(("params", "model_state"), live.step.consensus(state), strict=True))


class BestModelKeeper:
    """The best model so far. Every process makes the same calls.

    Args:
      saved: A checkpointer that keeps one step.
      metric: The name of the metric.
      mode: Whether its smallest or its largest value is the best.
      say: Shows a line.
    """

    def __init__(
        self, checkpointer: Checkpointer, metric: str, mode: BestMode, log: Callable[[str], None]
    ) -> None:
        self._checkpointer, self._metric, self._log = checkpointer, metric, log
        self._first_comparable_step = self._first_tracked_step = 0
        self._sign = 1 if mode == "min" else -1
        self._best_step, self._best_value = -1, self._sign * math.inf

    def resume(
        self, live: LiveState, rows: Sequence[Row], eval_fn: _EvalFn | None, is_finished: bool
    ) -> None:
        """Finds the best model of earlier starts, for a run that goes on from ``live``.

        Args:
          live: The state.
          rows: The log so far.
          measure: Evaluates a model. Without it, the logged values are trusted.
          is_finished: Whether no step is left, so that the state's model is the last one.
        """
        step, logged = live.number, {row["step"]: row for row in rows}
        kept = self._checkpointer.latest_step()
        # A run that was killed repeats the steps after its checkpoint, maybe with other results.
        if kept is not None and kept <= step:
            about = self._checkpointer.metadata(kept)
            value = about["metrics"].get(self._metric)
            self._first_comparable_step = (about["data"] or {}).get("since", 0)
            if eval_fn is not None:
                self._best_step, self._best_value = (
                    kept,
                    self._reevaluate(live, kept, value, eval_fn),
                )
            # The kept model counts only if the log agrees with its metric, or lacks its step.
            elif value is not None and (
                kept not in logged or logged[kept].get(self._metric) == value
            ):
                self._best_step, self._best_value = kept, value
        elif kept is not None:
            self._log(
                f"the best model so far, of step {kept}, is newer than the run's checkpoint, and "
                "will be replaced as its steps are repeated; a smaller save_every avoids that"
            )
        if self._best_step < 0:  # without a kept model, earlier evaluations are no misses
            self._first_tracked_step = step
        # Earlier starts may not have had best=, so the present model is offered too.
        if step <= self._best_step:
            return
        is_logged = self._metric in logged.get(step, {})
        is_same_data = eval_fn is None or (
            self._best_step >= 0 and self._first_comparable_step <= step
        )
        if is_logged and is_same_data:
            self.save_if_best(live, get_model(live), logged[step])
        elif eval_fn is not None and (is_logged or is_finished):
            model = get_model(live)
            self.save_if_best(live, model, raising_in_all(lambda: eval_fn(model), "an evaluation"))

    def _reevaluate(
        self, live: LiveState, saved_step: int, saved_value: float | None, eval_fn: _EvalFn
    ) -> float:
        """Evaluates the kept model; if its value has changed, earlier evaluations are ignored."""
        model = self._checkpointer.restore(get_model(live), saved_step).state
        value = self._get_metric(raising_in_all(lambda: eval_fn(model), "an evaluation"))
        if saved_value is not None and math.isclose(value, saved_value, rel_tol=_METRIC_RTOL):
            return saved_value
        if saved_value is not None:
            self._first_comparable_step = live.number + 1
            self._log(
                f"the best model so far, of step {saved_step}, had {self._metric} {saved_value:.4g}, and has "
                f"{value:.4g} on the present validation batches; only values on these count"
            )
        return self._sign * math.inf if math.isnan(value) else value

    def save_if_best(self, live: LiveState, model: PyTree, metrics: Mapping[str, float]) -> None:
        """Saves the state's model if its metric is the best so far, unless it holds a NaN."""
        step, value = live.number, self._get_metric(metrics)
        if step <= self._best_step:  # the run has gone back, and its log has lost the kept step
            self._best_step, self._best_value = -1, self._sign * math.inf
        if self._is_better(value) and not recovery.find_non_finite_paths(model):
            self._best_step, self._best_value = step, value
            self._remove_steps_from(step)
            data = {"position": live.position(), "since": self._first_comparable_step}
            self._checkpointer.save(step, model, data, {self._metric: value}, wait=True)

    def _get_metric(self, metrics: Mapping[str, float]) -> float:
        metrics = all_gather(dict(metrics), "the choice of the best model")[0]  # as in the log
        if self._metric not in metrics:
            raise ValueError(
                f"run: best={self._metric!r}, but the evaluation gives {sorted(metrics)}."
            )
        if isinstance(value := metrics[self._metric], str | list):
            raise ValueError(
                f"run: best={self._metric!r} is a {type(value).__name__}, not a number."
            )
        return float(value)

    def is_best_step(self, step: int) -> bool:
        """Whether the model of this step is the best."""
        return self._best_step == step

    def count_evals_since_best(self, rows: Sequence[Row]) -> int:
        """The number of evaluations in the log since the best one."""
        first = max(self._best_step + 1, self._first_comparable_step, self._first_tracked_step)
        return sum(self._metric in row for row in rows if row["step"] >= first)

    def select_model(self, step: int, model: PyTree) -> tuple[PyTree, int]:
        """The best model and its step, for a run that has ended at ``step`` with ``model``."""
        if self._best_step in (-1, step):
            return model, step
        return self._checkpointer.restore(model, self._best_step).state, self._best_step

    def summary(self, step: int, rows: Sequence[Row]) -> str:
        """A line that tells the user why the run returns the model of this step."""
        values = [(row[self._metric], row["step"]) for row in rows if self._metric in row]
        better = [
            (value, at)
            for value, at in values
            if self._is_better(value) and at >= self._first_comparable_step and at != step
        ]
        if self._best_step < 0:
            return (
                f"no kept model has a finite {self._metric}; the result is that of step {step}. "
                "Check the validation data for a NaN, or for a label beyond the classes"
            )
        if not better:
            extreme = "lowest" if self._sign == 1 else "highest"
            return (
                f"{self._metric} was {extreme} at step {step}: {_format_metric(self._best_value)}"
            )
        value, at = min(better, key=lambda pair: self._sign * pair[0])
        return (
            f"the result is that of step {step}, with {self._metric} {_format_metric(self._best_value)}; "
            f"step {at} had {_format_metric(value)}, but its parameters were not kept"
        )

    def _is_better(self, value: float) -> bool:
        return self._sign * value < self._sign * self._best_value

    def _remove_steps_from(self, step: int) -> None:
        """Removes the models of abandoned steps, because saved steps must increase."""
        if abandoned := [kept for kept in self._checkpointer.steps() if kept >= step]:
            self._checkpointer.close()  # Orbax remembers the steps; the next save opens it again
            all_gather(None, "listing the best model")
            if jax.process_index() == 0:
                for kept in abandoned:
                    storage.remove(self._checkpointer.folder / str(kept))
            all_gather(None, "removing the best model")


def _format_metric(value: float) -> str:
    """Four decimals, unless they would hide a small value."""
    return f"{value:.3g}" if 0 < abs(value) < 0.01 else f"{value:.4f}"
