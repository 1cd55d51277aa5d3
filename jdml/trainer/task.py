"""What is to be trained, as far as it is known before a mesh is chosen."""

import dataclasses
import functools
from typing import Any, Literal, TypedDict

import jax
import optax
from jax.extend.core import ClosedJaxpr

from jdml._typing import PyTree
from jdml.rewrite.precision import Precision
from jdml.sharding import Rules
from jdml.sharding.host_batches import HostBatch
from jdml.sharding.samples import common_rows
from jdml.train import Privacy
from jdml.train.step_parts.config import Zero
from jdml.train.step_parts.frozen import Frozen
from jdml.train.step_parts.offload import Memory
from jdml.trainer.average import MovingAverage
from jdml.trainer.loss import PureLoss

WORKERS = "data"
"""The axis whose positions are workers, if the optimizer asks for workers."""

RULES = 2
"""The version of what a step computes. Checkpoints record it, and a run keeps its own.

Under version 1, that of jdml 0.4, the optimizer's masks see the full paths, writes to parameters
are dropped, state keeps its first dtype, the moving average has no warm-up and no statistics, and
the micro-batches that the user asks for are averaged.
"""


class StepOptions(TypedDict, total=False):
    """The keywords that a ``Trainer`` passes on to :func:`jdml.train.make_step`."""

    frozen: Frozen | None
    privacy: Privacy | None
    accumulate: int | Literal["auto"]
    sample_dims: PyTree
    host_batch: HostBatch
    loss_per_part: bool
    rules: Rules | None
    zero: Zero
    optimizer_memory: Memory
    skip_not_finite: bool
    local_steps: bool
    compiler_options: dict[str, Any] | None
    constrain_activations: bool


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
      precision: The dtype that matmuls get, or None for the model's own.
      scales_loss: Whether the chain has a loss scale.
      options: Further arguments of ``make_step``.
    """

    loss: PureLoss
    params: PyTree
    model_state: PyTree
    batch: PyTree
    trained: PyTree
    optimizer: optax.GradientTransformation
    has_workers: bool
    average: MovingAverage | None
    precision: Precision | None
    scales_loss: bool
    rules: int
    whole_batch: bool
    options: StepOptions

    @property
    def accumulate(self) -> int:
        """The number of micro-batches that a step accumulates; 1 while it is left open."""
        given = self.options.get("accumulate", "auto")
        return 1 if given == "auto" else given

    @property
    def may_accumulate(self) -> bool:
        """Whether that number is left to the Trainer, and nothing rules out an exact result."""
        options = self.options
        by_parts = options.get("loss_per_part") or options.get("privacy") is not None
        return options.get("accumulate", "auto") == "auto" and not by_parts

    def with_micro_batches(self, count: int) -> "Task":
        """The task with the Trainer's choice of ``accumulate``."""
        return dataclasses.replace(self, options=self.options | {"accumulate": count})

    @property
    def is_left_to_jdml(self) -> bool:
        """Whether jdml lays out the activations, as it must to choose ``seq`` or ``stage``."""
        return self.options.get("rules") is None and self.options.get("constrain_activations", True)

    @property
    def sample_dims(self) -> PyTree:
        """The dim of the samples in each leaf of the batch."""
        return self.options.get("sample_dims", 0)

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
