"""What a step computes: the user's program for one device, as pure functions and shapes."""

import dataclasses
import functools
import weakref
from collections.abc import Hashable, MutableMapping
from typing import Any

import jax
import optax
from jax.extend.core import ClosedJaxpr

from jdml._behavior import TrainerBehavior
from jdml._typing import PyTree
from jdml.partition.pipeline import Pipeline
from jdml.sharding.samples import batch_size_gcd
from jdml.tracing.primitives import get_named_axes
from jdml.tracing.walk import walk_equations
from jdml.train.saving.record import Json
from jdml.train.step.assembly import WORKERS
from jdml.trainer.options import TrainerOptions
from jdml.trainer.task.effects import LossEffects
from jdml.trainer.task.loss import ModelLoss, PureLoss
from jdml.trainer.task.masks import MaskChoice
from jdml.trainer.task.moving_average import MovingAverage
from jdml.trainer.task.per_worker_loss import PerWorkerLossReason
from jdml.trainer.task.sync_reason import SyncReason


def get_run_behavior(record: Json) -> TrainerBehavior:
    """Returns the behavior stored in a checkpoint's record, or the latest for an empty record."""
    if not record:
        return TrainerBehavior.latest()
    return TrainerBehavior(record.get("inputs", {}).get("rules", 1))


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class Task:
    """A loss with the shapes of its arguments, and its optimizer.

    Attributes:
      model_loss: The user's loss as a pure function; it also makes the model from arrays.
      loss: The same in its ``precision`` and with the devices' kernels, without other rewrites.
      params, model_state, batch: Shapes; the batch is that of all devices together.
      first_state: The shapes of the model's state as the user creates it.
      effects: What the loss does to the model.
      frozen: The paths of the parameters that the optimizer does not change.
      optimized: The parameters that the optimizer gets, with None for the others.
      trained: The parameters of the training state: also frozen ones that the loss writes to.
      masks: How the user's chain is called.
      optimizer: That chain, for the tree of ``trained``.
      has_workers: Whether the chain exchanges between workers.
      own_losses: Why each worker has a loss of its own; None if there is one loss.
      scales_loss: Whether the chain has a loss scale.
      is_batch_placed: Whether the example lies on a mesh, as the later batches then will.
      given_pipeline: The user's loss, if that is a result of ``pipeline`` itself.
      options: The user's options; ``frozen`` names the parameters that ``trained`` lacks.
      behavior: The flags of the release that started the run.
      whole_batch: Whether micro-batches give the result of the whole batch, where they can.
      has_rounds: Whether several workers with their own weights exchange only in some steps.
      has_chosen_local_steps: Whether ``local_steps="auto"`` has found that they change no result.
      waiting: Otherwise its reason against them, if the workers have rounds.
      is_for_example: False for the task of a later batch with other shapes.
      notes: Sentences on what the user might not expect of the program.
    """

    model_loss: ModelLoss
    loss: PureLoss
    params: PyTree
    model_state: PyTree
    batch: PyTree
    initial_state: PyTree
    effects: LossEffects
    frozen: frozenset[str]
    optimized: PyTree
    trained: PyTree
    masks: MaskChoice
    optimizer: optax.GradientTransformation
    has_workers: bool
    per_worker_reason: PerWorkerLossReason | None
    scales_loss: bool
    is_batch_placed: bool
    custom_pipeline: Pipeline | None
    options: TrainerOptions
    behavior: TrainerBehavior = dataclasses.field(default_factory=TrainerBehavior.latest)
    whole_batch: bool = True
    has_rounds: bool = False
    has_auto_local_steps: bool = False
    sync_reason: SyncReason | None = None
    is_for_example: bool = True
    notes: tuple[str, ...] = ()
    # By the loss, and then by the batch's shapes. The results of ``replace`` share it.
    _traces: MutableMapping[PureLoss, dict[Hashable, ClosedJaxpr]] = dataclasses.field(
        default_factory=weakref.WeakKeyDictionary, repr=False
    )

    def replace(self, **changes: Any) -> "Task":
        """The task with other values of some fields."""
        return dataclasses.replace(self, **changes)

    def with_notes(self, *lines: str) -> "Task":
        """The task with further :attr:`notes`."""
        return self.replace(notes=(*self.notes, *lines))

    @property
    def loss_per_worker(self) -> bool:
        """Whether each worker has a loss of its own, on its part of the batch."""
        return self.per_worker_reason is not None

    @property
    def workers_share_loss(self) -> bool:
        """Whether there are workers, and they compute one loss on the whole batch."""
        return self.has_workers and not self.loss_per_worker

    @property
    def local_steps(self) -> bool:
        """Whether the workers exchange nothing between their rounds."""
        return self.has_auto_local_steps or self.options.asks_for_local_steps

    @property
    def loss_axes(self) -> list[str]:
        """The axes that the loss may name in collectives."""
        return [WORKERS] if self.loss_per_worker else []

    @property
    def average(self) -> MovingAverage | None:
        """The moving average that the model's state holds, if any."""
        return self.model_loss.average

    @property
    def accumulate(self) -> int:
        """The number of micro-batches that the user has given; 1 if it is left to jdml."""
        given = self.options.accumulate
        return 1 if given == "auto" else given

    @property
    def may_accumulate(self) -> bool:
        """Whether that number is left to the Trainer, and nothing rules out an exact result."""
        options = self.options
        by_parts = options.loss_per_part or options.privacy is not None
        return options.accumulate == "auto" and not by_parts

    @property
    def checks_memory(self) -> bool:
        """Whether jdml finds out what a step needs; it cannot look into the user's pipeline."""
        return self.options.limits_memory and not self.has_custom_pipeline

    @functools.cached_property
    def has_custom_pipeline(self) -> bool:
        """Whether the loss itself exchanges between stages, as ``jdml.partition.pipeline`` does."""
        return any("stage" in get_named_axes(equation) for equation in walk_equations(self.jaxpr))

    @property
    def stage_layers(self) -> list[int]:
        """The layers of each part of the given pipeline, by which its parameters are arranged."""
        return list(self.custom_pipeline.division.layers) if self.custom_pipeline else []

    @property
    def auto_shards_activations(self) -> bool:
        """Whether jdml lays out the activations, as it must to choose ``seq`` or ``stage``."""
        return self.options.rules is None and self.options.constrain_activations

    @property
    def sample_dims(self) -> PyTree:
        """The dim of the samples in each leaf of the batch."""
        return self.options.sample_dims

    @property
    def batch_size(self) -> int:
        """The samples of the batch; if its leaves differ in them, their largest common divisor."""
        return batch_size_gcd(self.batch, self.sample_dims)

    @property
    def loss_keywords(self) -> dict[str, Any]:
        """What ``infer_specs`` and ``explain_specs`` need besides parameters and batch."""
        return {"model_state": self.model_state, "sample_dims": self.sample_dims}

    @property
    def jaxpr(self) -> ClosedJaxpr:
        """The traced loss, which may name the axis of workers."""
        leaves, structure = jax.tree.flatten(self.batch)
        traces = self._traces.setdefault(self.loss, {})
        if (shapes := (structure, *((x.shape, x.dtype) for x in leaves))) not in traces:
            trace = jax.make_jaxpr(self.loss, axis_env=[(axis, 1) for axis in self.loss_axes])
            key = jax.eval_shape(jax.random.key, 0)
            traces[shapes] = trace(self.params, self.model_state, self.batch, key)
        return traces[shapes]
