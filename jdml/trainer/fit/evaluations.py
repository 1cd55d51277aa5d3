"""The evaluation callback that ``Trainer.fit`` passes to the training loop.

It evaluates the ``validation`` batches, calls the user's ``on_evaluation``, and merges the metrics.
"""

import dataclasses
import os
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from flax.traverse_util import flatten_dict

from jdml._typing import PyTree
from jdml.sharding.multihost.arrays import is_global, to_host
from jdml.train.task.inference.evaluation import ValidationSet
from jdml.trainer.state.overflow import warn_of_overflow
from jdml.trainer.state.trainer_state import TrainerState


@dataclasses.dataclass
class EvaluationCallback:
    """The ``evaluate`` argument of ``jdml.train.run``, for a Trainer.

    Attributes:
      state: The Trainer's state.
      validation: Evaluates the batches of ``validation=``.
      on_evaluation: The user's function, with the Trainer bound as its argument.
      prefix: The prefix of each metric's name.
      checks_loss: Whether the first call, which traces the validation, should warn if a value that
        the loss reads has changed since the run started.
    """

    state: TrainerState
    validation: ValidationSet | None
    on_evaluation: Callable[[], Any] | None
    prefix: str
    checks_loss: bool

    def __call__(self, params: PyTree, model_state: PyTree = ()) -> dict[str, Any]:
        if self.checks_loss and self.validation is not None:
            self.checks_loss = False
            self.state.task.model_loss.warn_if_changed("the validation")
        metrics = self._validate(params, model_state)
        if self.on_evaluation is None:
            return metrics
        # The user's function reads the Trainer, which must show the weights under evaluation.
        with self.state.override_weights((params, model_state)):
            user_metrics = _to_log_entries(self.on_evaluation(), self.prefix)
        if duplicates := sorted(user_metrics.keys() & metrics.keys()):
            raise ValueError(
                f"fit: on_evaluation and validation= both give {duplicates[0]}; return it "
                "under another name, as in {'test': trainer.evaluate(test)}."
            )
        return metrics | user_metrics

    def get_recheck_fn(self, best: str) -> Callable[..., dict[str, Any]] | None:
        """Returns a function that recomputes the metric ``best`` for a saved model.

        A continued run needs it, because its validation batches may be new. Returns None if the
        metric comes from ``on_evaluation``, which may have side effects and so is not repeated.

        Raises:
          ValueError: no evaluation can produce this metric.
        """
        names = []
        if self.validation is not None:
            is_loss = best == f"{self.prefix}loss"  # This case needs no trace.
            known = ["loss"] if is_loss else self.validation.evaluation.metric_names()
            names = [self.prefix + name for name in known]
        if best in names:
            return self._validate
        if self.on_evaluation is None:
            raise ValueError(f"fit: best={best!r}, but the validation gives {', '.join(names)}.")
        if not best.startswith(self.prefix):
            raise ValueError(
                f"fit: best={best!r}, but the results of evaluations get a prefix; pass "
                f"best={self.prefix + best!r}."
            )
        return None

    def _validate(self, params: PyTree, model_state: PyTree = ()) -> dict[str, Any]:
        if self.validation is None:
            return {}
        metrics = self.validation((params, model_state), self.prefix)
        loss_name = f"{self.prefix}loss"
        warn_of_overflow("fit", loss_name, metrics[loss_name], self.state.task)
        return metrics


def _to_log_entries(results: Any, prefix: str) -> dict[str, Any]:
    """Flattens the results of ``on_evaluation`` to JSON values, named like ``outer/inner``."""
    if isinstance(results, os.PathLike):  # The callback returned the path from ``export``.
        return {}
    if not isinstance(results, Mapping | None):
        raise ValueError(
            f"fit: on_evaluation returned a {type(results).__name__}; expected None, or a dict "
            "such as {'auc': 0.9}."
        )
    entries = {}
    for keys, value in flatten_dict(dict(results or {})).items():
        name = "/".join(map(str, keys))
        array = np.asarray(to_host(value) if is_global(value) else value)
        if array.dtype.kind in "OSc":  # objects, bytes or complex numbers
            raise ValueError(
                f"fit: on_evaluation returned a {type(value).__name__} as {name!r}; the log takes "
                "real numbers, text, and arrays of these. Write anything else to a file."
            )
        entries[prefix + name.removeprefix(prefix)] = array.tolist()
    return entries
