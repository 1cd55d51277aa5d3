"""What is to be trained, as far as it is known before a mesh is chosen."""

import dataclasses
import functools
from typing import Any

import jax
import optax
from jax.extend.core import ClosedJaxpr

from jdml._typing import PyTree
from jdml.partition.pipeline import Pipeline
from jdml.sharding.samples import common_rows
from jdml.tracing.primitives import named_axes
from jdml.tracing.walk import equations
from jdml.train.saving.record import Json
from jdml.train.step.assembly import WORKERS
from jdml.trainer.options import Options
from jdml.trainer.task.average import MovingAverage
from jdml.trainer.task.loss import PureLoss

RULES = 2
"""The version of what a step computes. Checkpoints record it, and a run keeps its own.

Under version 1, that of jdml 0.4, the optimizer's masks see the full paths, writes to parameters
are dropped, state keeps its first dtype, the moving average has no warm-up and no statistics, and
the micro-batches that the user asks for are averaged.
"""


def rules_of(record: Json) -> int:
    """The version under which the run with this newest checkpoint has begun, or a new one does."""
    return record.get("inputs", {}).get("rules", 1) if record else RULES


@dataclasses.dataclass(frozen=True, eq=False)
class Task:
    """A loss with the shapes of its arguments, and its optimizer.

    Attributes:
      loss: The user's loss in its ``precision``, without other rewrites.
      params, model_state, batch: Shapes; the batch is that of all devices together.
      trained: The parameters without the frozen ones.
      optimizer: The user's chain.
      has_workers: Whether the chain exchanges between workers.
      average: The moving average that the model's state holds, if any.
      rules: The version of the rules under which the run has begun; see :data:`RULES`.
      whole_batch: Whether micro-batches give the result of the whole batch, where they can.
      scales_loss: Whether the chain has a loss scale.
      is_batch_placed: Whether the example lies on a mesh, as the later batches then will.
      given_pipeline: The user's loss, if that is a result of ``pipeline`` itself.
      options: The user's options, with those filled in that have been chosen.
    """

    loss: PureLoss
    params: PyTree
    model_state: PyTree
    batch: PyTree
    trained: PyTree
    optimizer: optax.GradientTransformation
    has_workers: bool
    average: MovingAverage | None
    scales_loss: bool
    rules: int
    whole_batch: bool
    is_batch_placed: bool
    given_pipeline: Pipeline | None
    options: Options

    @property
    def accumulate(self) -> int:
        """The number of micro-batches that a step accumulates; 1 while it is left open."""
        given = self.options.accumulate
        return 1 if given == "auto" else given

    @property
    def may_accumulate(self) -> bool:
        """Whether that number is left to the Trainer, and nothing rules out an exact result."""
        options = self.options
        by_parts = options.loss_per_part or options.privacy is not None
        return options.accumulate == "auto" and not by_parts

    def with_options(self, **chosen: Any) -> "Task":
        """The task with the Trainer's choice of some options."""
        return dataclasses.replace(self, options=dataclasses.replace(self.options, **chosen))

    @functools.cached_property
    def has_own_pipeline(self) -> bool:
        """Whether the loss itself exchanges between stages, as ``jdml.partition.pipeline`` does."""
        return any("stage" in named_axes(equation) for equation in equations(self.jaxpr))

    @property
    def stage_layers(self) -> list[int]:
        """The layers of each part of the given pipeline, by which its parameters are arranged."""
        return list(self.given_pipeline.division.layers) if self.given_pipeline else []

    @property
    def is_left_to_jdml(self) -> bool:
        """Whether jdml lays out the activations, as it must to choose ``seq`` or ``stage``."""
        return self.options.rules is None and self.options.constrain_activations

    @property
    def sample_dims(self) -> PyTree:
        """The dim of the samples in each leaf of the batch."""
        return self.options.sample_dims

    @property
    def num_rows(self) -> int:
        """The samples of the batch; if its leaves differ in them, their largest common divisor."""
        return common_rows(self.batch, self.sample_dims)

    @property
    def keywords_of_loss(self) -> dict[str, Any]:
        """What ``infer_specs`` and ``explain_specs`` need besides parameters and batch."""
        return {"model_state": self.model_state, "sample_dims": self.sample_dims}

    @functools.cached_property
    def jaxpr(self) -> ClosedJaxpr:
        """The traced loss, which may name the axis of workers."""
        trace = jax.make_jaxpr(self.loss, axis_env=[(WORKERS, 1)] if self.has_workers else [])
        return trace(self.params, self.model_state, self.batch, jax.eval_shape(jax.random.key, 0))
