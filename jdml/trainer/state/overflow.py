"""Notices float16 and skipped steps outside the loop of ``fit``, which has its own checks."""

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.runtime.warn import warn, warn_once_per_job
from jdml.tracing.walk import get_dtype, walk_equations
from jdml.train import NotFiniteError, TrainStep
from jdml.train.monitor.metrics_log import Row
from jdml.train.running.skips import FLOAT16_ADVICE, METRICS, SkipCounter
from jdml.train.step.loss.gradients import Metrics
from jdml.trainer.task.task import Task


class SkippedStepMonitor:
    """Follows the steps that a user's own loop skips, by the rules of ``fit``.

    It reads each step's metrics when the next has begun, so that the devices never wait for it.
    """

    def __init__(self, step: TrainStep) -> None:
        self._skips = SkipCounter("step", step)
        self._may_skip = step.program.config.skip_not_finite or step.program.layout.scales_loss
        self._unread: Row = {}

    def add(self, number: int, metrics: Metrics) -> None:
        """Notes a step; raises ``NotFiniteError`` if ``fit`` had stopped at the one before."""
        if self._may_skip:
            row: Row = {name: metrics[name] for name in METRICS if name in metrics}
            if fault := self._read(row | {"step": number}):
                raise NotFiniteError(f"{fault}. {self._skips.advice}")

    def warn_if_untrained(self, caller: str, number: int) -> None:
        """Warns if all ``number`` steps of the state were skipped."""
        self._read({})
        if fault := self._skips.nothing_trained(caller, number):
            warn_once_per_job(f"{fault}. {self._skips.advice}")

    def _read(self, following: Row) -> str | None:
        row, self._unread = self._unread, following
        return self._skips.add(jax.device_get(row)) if row else None


def has_float16(task: Task) -> bool:
    """Whether the loss computes anything in float16, by ``precision=`` or by itself."""
    results = (x for equation in walk_equations(task.jaxpr) for x in equation.outvars)
    return any(get_dtype(x) == jnp.float16 for x in results)


def warn_of_overflow(caller: str, what: str, results: PyTree, task: Task) -> None:
    """Names float16 if it may have made a NaN or an infinity; -inf may come from a mask."""
    arrays = [np.asarray(x) for x in jax.tree.leaves(results)]
    floats = [x for x in arrays if x.dtype.kind == "f" and x.size]
    if not all(x.max() < np.inf for x in floats) and has_float16(task):
        warn(f"{caller}: {what} is not finite. {FLOAT16_ADVICE}")
