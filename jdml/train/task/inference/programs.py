"""Bundles evaluation and prediction, which share the mesh and the layout of one training step.

``TrainerState`` caches one bundle per planner, so that repeated calls reuse the compiled programs.
"""

from collections.abc import Callable
from typing import Any

from jdml._typing import PyTree
from jdml.train.task.inference.context import ForwardContext
from jdml.train.task.inference.evaluation import Evaluation
from jdml.train.task.inference.prediction import Prediction
from jdml.train.task.planner import TaskPlanner


class InferencePrograms:
    """The callables ``evaluate`` and ``predict``. The arguments are those of ``ForwardContext``."""

    def __init__(
        self, planner: TaskPlanner, read: Callable[[Any], PyTree], log: Callable[[str], None]
    ) -> None:
        context = ForwardContext(planner, read, log)
        self.evaluate = Evaluation(context)
        self.predict = Prediction(context)
