"""Tracks the model with the best validation metric, and saves it in the run's ``best/`` folder.

That checkpoint holds only the trainable parameters and the model state. Its ``data`` entry has the
``position`` in the training data, the ``mode`` of the metric, and ``since``, the first step that
was evaluated on the current validation data. Metrics of earlier steps are not comparable.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import jax

from jdml._typing import PyTree
from jdml.migrations.checkpoints import migrate_best_model
from jdml.runtime.messages import all_gather, raising_in_all
from jdml.train.monitor.log_rows import find_row, rows_back_to, summarize
from jdml.train.monitor.metrics_log import Row
from jdml.train.running import recovery
from jdml.train.running.live_state import LiveState
from jdml.train.saving.best_step import BestMode, get_default_mode, is_loss
from jdml.train.saving.checkpointer import Checkpointer
from jdml.train.saving.folder import remove_step
from jdml.train.saving.leaves import by_path
from jdml.train.saving.reading import newest_record

_EvalFn = Callable[[PyTree], Mapping[str, float]]

_METRIC_RTOL = 1e-3
"""The relative difference in a metric that different hardware may cause for the same inputs."""


def get_model(live: LiveState) -> dict[str, PyTree]:
    """Returns the trainable parameters and the model state, merged across workers."""
    return dict(zip(("params", "model_state"), live.model(), strict=True))


def find_mode(folder: Path, metric: str, log: Callable[[str], None]) -> BestMode:
    """Returns the mode for a run without ``best_mode=``, whose ``best/`` is ``folder``.

    Raises:
      ValueError: the metric is no loss, and the folder holds no model that it has selected.
    """
    record = newest_record(folder)
    if metric not in record.get("metrics", {}):
        return get_default_mode("fit", metric)
    mode: BestMode = (record["data"] or {}).get("mode", "min")
    if not is_loss(metric):
        log(f"best={metric!r} continues with best_mode={mode!r}; pass the other to change that")
    return mode


class BestModelKeeper:
    """The best model of a run so far. All processes must make the same calls.

    Args:
      checkpointer: The checkpointer of ``best/``, which retains one step.
      metric: The name of the metric by which models are compared.
      mode: Whether the smallest or the largest value is best.
      log: Prints a message.
    """

    def __init__(
        self, checkpointer: Checkpointer, metric: str, mode: BestMode, log: Callable[[str], None]
    ) -> None:
        self._checkpointer, self._metric, self._log = checkpointer, metric, log
        # Early stopping ignores evaluations before either step: those on other validation data, and
        # those before a resume that found no usable best model.
        self._first_comparable_step = self._first_tracked_step = 0
        # A smaller sign * value is always better. A best step of -1 means that there is none yet.
        self._mode, self._sign = mode, 1 if mode == "min" else -1
        self._best_step, self._best_value = -1, self._sign * math.inf

    def resume(
        self, live: LiveState, rows: Sequence[Row], eval_fn: _EvalFn | None, is_finished: bool
    ) -> None:
        """Recovers the best model so far when a run resumes.

        Args:
          live: The restored training state.
          rows: The records of the metrics log so far.
          eval_fn: Evaluates a model, in case the validation data has changed. If None, the logged
            values are trusted.
          is_finished: Whether no steps remain, so that the current model is the final one.
        """
        step = live.number
        saved_step = self._checkpointer.latest_step()
        # Use the saved best model only if it is not newer than the checkpoint. A killed run repeats
        # the later steps, possibly with other results.
        if saved_step is not None and saved_step <= step:
            metadata = self._checkpointer.metadata(saved_step)
            value = metadata["metrics"].get(self._metric)
            self._first_comparable_step = (metadata["data"] or {}).get("since", 0)
            if eval_fn is not None:
                value = self._reevaluate(live, saved_step, value, eval_fn)
                self._best_step, self._best_value = saved_step, value
            # The saved model is valid if the log agrees with its metric, or lacks its step.
            elif value is not None and (
                (row := find_row(rows, saved_step)) is None or row.get(self._metric) == value
            ):
                self._best_step, self._best_value = saved_step, value
        elif saved_step is not None:
            self._log(
                f"the best model so far, of step {saved_step}, is newer than the run's checkpoint, "
                "and will be replaced as its steps are repeated; a smaller save_every avoids that"
            )
        # Without a saved model, earlier evaluations do not count toward early stopping.
        if self._best_step < 0:
            self._first_tracked_step = step
        # The run may not have used best= before, so the current model is a candidate too.
        # A finished run keeps its best model, even if other validation data prefers the last one.
        is_settled = is_finished and self._best_step >= 0 and self._first_comparable_step > step
        if step <= self._best_step or is_settled:
            return
        logged = find_row(rows, step) or {}
        is_logged = self._metric in logged
        is_same_data = eval_fn is None or (
            self._best_step >= 0 and self._first_comparable_step <= step
        )
        if is_logged and is_same_data:
            self.save_if_best(live, get_model(live), logged)
        elif eval_fn is not None and (is_logged or is_finished):
            model = get_model(live)
            self.save_if_best(live, model, raising_in_all(lambda: eval_fn(model), "an evaluation"))

    def _reevaluate(
        self, live: LiveState, saved_step: int, saved_value: float | None, eval_fn: _EvalFn
    ) -> float:
        """Reevaluates the saved model. If its metric changed, earlier evaluations are ignored."""
        model = self._read_model(get_model(live), saved_step)
        value = self._get_metric(raising_in_all(lambda: eval_fn(model), "an evaluation"))
        if saved_value is not None and math.isclose(value, saved_value, rel_tol=_METRIC_RTOL):
            return saved_value
        if saved_value is not None:
            self._first_comparable_step = live.number + 1
            self._log(
                f"the best model so far, of step {saved_step}, had {self._metric} "
                f"{saved_value:.4g}, and has {value:.4g} on the current validation batches; only "
                "values on these count"
            )
        return self._sign * math.inf if math.isnan(value) else value

    def save_if_best(self, live: LiveState, model: PyTree, metrics: Mapping[str, float]) -> None:
        """Saves ``model`` if its metric is the best so far and its values are finite."""
        step, value = live.number, self._get_metric(metrics)
        if step <= self._best_step:  # a rollback has discarded the best step
            self._best_step, self._best_value = -1, self._sign * math.inf
        if self._is_better(value) and not recovery.find_non_finite_paths(model):
            self._best_step, self._best_value = step, value
            self._remove_steps_from(step)
            data = {"position": live.position(), "since": self._first_comparable_step}
            data["mode"] = self._mode
            # The folder's model is this run's, although the run has not restored from it.
            self._checkpointer.ancestry.add(newest_record(self._checkpointer.folder))
            self._checkpointer.save(step, model, data, {self._metric: value}, wait=True)

    def _get_metric(self, metrics: Mapping[str, float]) -> float:
        # Like the metrics log, use the values of process 0.
        metrics = all_gather(dict(metrics), "the choice of the best model")[0]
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
        """Returns whether the model of ``step`` is the best so far."""
        return self._best_step == step

    def count_evals_since_best(self, rows: Sequence[Row]) -> int:
        """Counts the logged evaluations since the best one, for early stopping."""
        first = max(self._best_step + 1, self._first_comparable_step, self._first_tracked_step)
        return sum(self._metric in row for row in rows_back_to(rows, first))

    def select_model(self, step: int, model: PyTree) -> tuple[PyTree, int]:
        """Returns the best model and its step, given the run's final ``step`` and ``model``."""
        if self._best_step in (-1, step):
            return model, step
        return self._read_model(model, self._best_step), self._best_step

    def _read_model(self, like: PyTree, step: int) -> PyTree:
        """Reads a saved model, with the structure and the types of ``like``."""
        arrays = by_path(like)
        stored, substitutes = migrate_best_model(self._checkpointer.metadata(step), arrays)
        arrays |= substitutes
        target = jax.tree.unflatten(jax.tree.structure(like), map(stored.get, arrays))
        for path, x in by_path(self._checkpointer.restore(target, step).state).items():
            dtype = arrays[path].dtype
            arrays[path] = x if x.dtype == dtype else x.astype(dtype)
        return jax.tree.unflatten(jax.tree.structure(like), arrays.values())

    def summary(self, step: int, rows: Sequence[Row], is_rewound: bool = False) -> str:
        """Returns a message that explains why the run returns the model of ``step``."""
        outline = summarize(rows).outline
        values = [(row[self._metric], row["step"]) for row in outline if self._metric in row]
        better = [
            (value, logged_step)
            for value, logged_step in values
            if self._is_better(value)
            and logged_step >= self._first_comparable_step
            and logged_step != step
        ]
        if self._best_step < 0:
            return (
                f"no saved model has a finite {self._metric}; the result is that of step {step}. "
                "Check the validation data for a NaN, or for a label beyond the classes"
            )
        if not better:
            extreme = "lowest" if self._sign == 1 else "highest"
            return (
                f"{self._metric} was {extreme} at step {step}: {_format_metric(self._best_value)}"
            )
        value, logged_step = min(better, key=lambda pair: self._sign * pair[0])
        reason = "its parameters were not kept"
        if is_rewound:
            reason = "it is not in this folder: rewinding does not copy the original run's best/"
        return (
            f"the result is that of step {step}, with {self._metric} "
            f"{_format_metric(self._best_value)}; step {logged_step} had {_format_metric(value)}, "
            f"but {reason}"
        )

    def _is_better(self, value: float) -> bool:
        return self._sign * value < self._sign * self._best_value

    def _remove_steps_from(self, step: int) -> None:
        """Removes the models of abandoned steps, because saved steps must increase."""
        if abandoned := [
            saved_step for saved_step in self._checkpointer.steps() if saved_step >= step
        ]:
            self._checkpointer.close()  # Orbax remembers the steps; the next save opens it again
            all_gather(None, "listing the best model")
            if jax.process_index() == 0:
                for saved_step in abandoned:
                    remove_step(self._checkpointer.folder, saved_step)
            all_gather(None, "removing the best model")


def _format_metric(value: float) -> str:
    """Formats a value with four decimals, or three significant digits if it is small."""
    return f"{value:.3g}" if 0 < abs(value) < 0.01 else f"{value:.4f}"
