"""The ``Task``: the user's single-device program, as pure functions and shapes.

A task defines *what* a training step computes, while a ``StepPlan`` defines *how* it is
distributed. ``make_task`` creates the task, and the planner fills in the fields that depend on the
mesh.

If the Optax chain communicates over the ``data`` axis, the positions on that axis are called
*workers*. Methods such as local SGD communicate only every few steps, in *rounds*.
"""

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
    """A loss, the shapes of its arguments, and its optimizer.

    Attributes:
      model_loss: The user's loss as a pure function. It also rebuilds the model from arrays.
      loss: ``model_loss`` with mixed precision and device-specific kernels, but no other rewrites.
      params, model_state, batch: The shapes of the loss's arguments; the batch is global.
      initial_state: The shapes of the model's state as the user creates it.
      effects: The side effects of the loss on the model.
      frozen: The paths of the parameters that the optimizer does not change.
      optimized: The parameters that the optimizer receives, with None for the others.
      trained: The parameters in the training state, including frozen ones that the loss overwrites.
      masks: The calling convention of the user's Optax chain.
      optimizer: The user's chain, adapted to the tree of ``trained``.
      has_workers: Whether the chain communicates between workers.
      per_worker_reason: Why each worker computes a separate loss; None if there is one global loss.
      scales_loss: Whether the chain has a loss scale.
      is_batch_placed: Whether the example batch, and so each later batch, is already on a mesh.
      custom_pipeline: The user's loss, if it is itself a ``Pipeline``.
      options: The user's options, with ``frozen`` narrowed to the parameters not in ``trained``.
      behavior: The flags of the release that started the run.
      whole_batch: Whether micro-batches reproduce the result of the global batch where possible.
      has_rounds: Whether several workers have separate weights and exchange only in some steps.
      has_auto_local_steps: Whether ``local_steps="auto"`` has turned local steps on.
      sync_reason: Why ``local_steps="auto"`` has left them off, if the workers have rounds.
      is_for_example: False if the task is for a batch whose shapes differ from the example batch.
      notes: Messages on behavior that might surprise the user.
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
    # A cache of jaxprs, keyed by loss and then by batch shapes. Copies from ``replace`` share it.
    _traces: MutableMapping[PureLoss, dict[Hashable, ClosedJaxpr]] = dataclasses.field(
        default_factory=weakref.WeakKeyDictionary, repr=False
    )

    def replace(self, **changes: Any) -> "Task":
        """Returns a copy with the given fields changed."""
        return dataclasses.replace(self, **changes)

    def with_notes(self, *lines: str) -> "Task":
        """Returns a copy with these messages appended to :attr:`notes`."""
        return self.replace(notes=(*self.notes, *lines))

    @property
    def loss_per_worker(self) -> bool:
        """Whether each worker computes a separate loss on its shard of the batch."""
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
        """The number of micro-batches that the user requested, or 1 for ``"auto"``."""
        given = self.options.accumulate
        return 1 if given == "auto" else given

    @property
    def may_accumulate(self) -> bool:
        """Whether ``accumulate="auto"``, and no option rules out exact gradient accumulation."""
        options = self.options
        splits_loss = options.loss_per_part or options.privacy is not None
        return options.accumulate == "auto" and not splits_loss

    @property
    def checks_memory(self) -> bool:
        """Whether the step's memory is planned, which is impossible for a user-defined pipeline."""
        return self.options.limits_memory and not self.has_custom_pipeline

    @functools.cached_property
    def has_custom_pipeline(self) -> bool:
        """Whether the user's loss communicates over the ``stage`` axis itself."""
        return any("stage" in get_named_axes(equation) for equation in walk_equations(self.jaxpr))

    @property
    def stage_layers(self) -> list[int]:
        """The number of layers in each stage of ``custom_pipeline``; empty without one.

        The arrangement of the pipeline's parameters depends on these numbers.
        """
        return list(self.custom_pipeline.division.layers) if self.custom_pipeline else []

    @property
    def auto_shards_activations(self) -> bool:
        """Whether jdml shards the activations, which planning ``seq`` or ``stage`` requires."""
        return self.options.rules is None and self.options.constrain_activations

    @property
    def sample_dims(self) -> PyTree:
        """The batch dimension of each leaf of the batch."""
        return self.options.sample_dims

    @property
    def batch_size(self) -> int:
        """The global batch size; if the leaves differ in it, their greatest common divisor."""
        return batch_size_gcd(self.batch, self.sample_dims)

    @property
    def loss_keywords(self) -> dict[str, Any]:
        """The keyword arguments that ``infer_specs`` and ``explain_specs`` need for this loss."""
        return {"model_state": self.model_state, "sample_dims": self.sample_dims}

    @property
    def jaxpr(self) -> ClosedJaxpr:
        """The cached jaxpr of ``loss``, traced with ``loss_axes`` bound to size 1."""
        leaves, structure = jax.tree.flatten(self.batch)
        traces = self._traces.setdefault(self.loss, {})
        if (shapes := (structure, *((x.shape, x.dtype) for x in leaves))) not in traces:
            trace = jax.make_jaxpr(self.loss, axis_env=[(axis, 1) for axis in self.loss_axes])
            key = jax.eval_shape(jax.random.key, 0)
            traces[shapes] = trace(self.params, self.model_state, self.batch, key)
        return traces[shapes]
