"""Detects float16 overflow and skipped steps outside the training loop of ``fit``.

A dynamic loss scale or ``skip_not_finite`` skips non-finite steps, so a custom loop could run
without ever learning. ``fit`` has its own checks for this; these cover ``Trainer.step``, evaluation
and prediction.
"""

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import Metrics, PyTree
from jdml.runtime.warn import warn, warn_once_per_job
from jdml.runtime.warning_categories import NumericalWarning
from jdml.step.call.nans import FLOAT16_ADVICE
from jdml.tracing.walk import get_dtype, walk_equations
from jdml.train import NotFiniteError, TrainStep
from jdml.train.monitor.metrics_log import Row
from jdml.train.running.skips import METRICS, SkipCounter
from jdml.train.task.task import Task


class SkippedStepMonitor:
    """Counts the skipped steps of a custom training loop, with the same limits as ``fit``.

    A step's metrics are read only after the next step is dispatched, which keeps the devices busy.
    """

    def __init__(self, step: TrainStep) -> None:
        self._skips = SkipCounter("step", step)
        self._may_skip = step.config.skip_not_finite or step.layout.scales_loss
        self._unread: Row = {}

    def add(self, number: int, metrics: Metrics) -> None:
        """Records a step; raises ``NotFiniteError`` if ``fit`` would have stopped before it."""
        if self._may_skip:
            record: Row = {name: metrics[name] for name in METRICS if name in metrics}
            if problem := self._count_previous_step(record | {"step": number}):
                raise NotFiniteError(f"{problem}. {self._skips.advice}")

    def warn_if_untrained(self, caller: str, number: int) -> None:
        """Warns if all ``number`` steps of the state were skipped."""
        self._count_previous_step({})
        if problem := self._skips.nothing_trained(caller, number):
            warn_once_per_job(f"{problem}. {self._skips.advice}", NumericalWarning)

    def _count_previous_step(self, following: Row) -> str | None:
        """Processes the pending record, queues ``following``, and returns any error message."""
        record, self._unread = self._unread, following
        return self._skips.add(jax.device_get(record)) if record else None


def has_float16(task: Task) -> bool:
    """Checks whether the loss computes anything in float16, with or without ``precision=``."""
    results = (x for equation in walk_equations(task.jaxpr) for x in equation.outvars)
    return any(get_dtype(x) == jnp.float16 for x in results)


def warn_of_overflow(caller: str, what: str, results: PyTree, task: Task) -> None:
    """Warns if the loss uses float16 and a result is NaN or +inf; -inf may come from a mask."""
    arrays = [np.asarray(x) for x in jax.tree.leaves(results)]
    floats = [x for x in arrays if x.dtype.kind == "f" and x.size]
    if not all(x.max() < np.inf for x in floats) and has_float16(task):
        warn(f"{caller}: {what} is not finite. {FLOAT16_ADVICE}", NumericalWarning)
