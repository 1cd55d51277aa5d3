"""The validated, immutable configuration of a training step.

``make_step`` and the ``Trainer`` create a ``StepConfig``, and the rest of this package reads it. A
*worker* is one data-parallel replica, which runs the Optax chain on its local gradients. A step
without workers is a single SPMD program on the global batch.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Literal

import jax
import optax
from jax.sharding import Mesh

from jdml._checks import check_choice, check_int
from jdml._typing import PyTree
from jdml.compiler.gradient_passes.differentiation import WorkerAxis
from jdml.compiler.gradient_passes.frozen import FrozenSelector
from jdml.compiler.pipeline.pipeline import Pipeline
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.sharding import Rules
from jdml.sharding.platforms import platform
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.sharding.trees.optimizer import ZeroStage
from jdml.sharding.user_mesh.explicit import with_auto_axes
from jdml.step.state.offload import OptimizerMemory, check_memory
from jdml.step.workers.region import WorkerRegion
from jdml.train.privacy.settings import Privacy
from jdml.train.step.validate import check_axes, reject_local_steps

WorkerMapping = Literal["vmap", "shard_map"]


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class StepConfig:
    """The arguments that define one step.

    :func:`jdml.train.make_step` documents the fields that are not listed here.

    Attributes:
      given_mesh: The mesh with the user's axis types; :attr:`mesh` has Auto axes.
      workers: The worker axis or axes; ``()`` for one program on the global batch.
      given_mapping: The user's ``mapping`` argument; :attr:`mapping` is the resolved value.
      after_update: Returns the model state to keep, given the old and the new training state.
      partial_axes: The worker axes, if the workers compute one shared loss on the global batch;
        otherwise ``()``. Each of the K workers then passes K times its partial (unreduced) gradient
        to the chain, so all workers must hold equal weights.
      may_share_loss: Whether the step may set ``partial_axes`` itself, if a loss per worker would
        change the result. The ``Trainer`` decides that beforehand.
      has_separate_states: Whether the user has asked for each worker's own model state.
      must_be_exact: Whether jdml has chosen the micro-batches, which are then never averaged.
        Without workers, their size need not be divisible by the device count.
      warns_of_uneven_batch: Whether the first trace warns if the batch size is not divisible by the
        device count.
      passes_empty_state: Whether the loss takes and returns ``()`` as its model state, although the
        model has none.
      shares_keys: Whether each worker's local model state gets the random keys that it would have
        with ``model_state="mean"``.
      caller: The prefix of the step's warnings.
      rules_version: The version that a ``Trainer``'s checkpoints record; None for ``make_step``.
      overlaps_scans: Whether a scanned layer's gradients are sent during the next layer.
      is_optimized: Whether the step may have jdml's kernels.
    """

    loss_fn: Callable[..., tuple[jax.Array, Any]]
    tx: optax.GradientTransformation
    given_mesh: Mesh
    workers: WorkerAxis
    specs: PyTree | None
    rules: Rules | None
    batch_axes: tuple[str, ...]
    zero: ZeroStage
    optimizer_memory: OptimizerMemory
    accumulate: int
    model_state: Literal["mean", "local"] | None
    given_mapping: WorkerMapping | None
    frozen: FrozenSelector | None
    skip_not_finite: bool
    in_backward: optax.GradientTransformation | None
    local_steps: bool
    privacy: Privacy | None
    constrain_activations: bool
    before_step: Callable[[PyTree, PyTree], PyTree] | None = None
    after_update: Callable[[Any, Any], PyTree] | None = None
    sample_dims: PyTree = 0
    loss_per_part: bool = False
    separate_models: bool = False
    whole_batch: bool = True
    diagnostics: bool = False
    partial_axes: tuple[str, ...] = ()
    may_share_loss: bool = False
    has_separate_states: bool = False
    must_be_exact: bool = False
    warns_of_uneven_batch: bool = True
    passes_empty_state: bool = False
    shares_keys: bool = False
    caller: str = "make_step"
    rules_version: int | None = None
    overlaps_scans: bool = False
    is_optimized: bool = True

    def __post_init__(self) -> None:
        check_axes(self.mesh, self.workers, self.batch_axes, self.zero)
        hint = "it is the number of micro-batches"
        check_int("make_step", "accumulate", self.accumulate, hint=hint)
        check_choice("make_step", "model_state", self.model_state, (None, "mean", "local"))
        check_choice("make_step", "mapping", self.given_mapping, (None, "vmap", "shard_map"))
        if self.before_step is not None and self.model_state is None:
            raise ValueError("make_step: before_step changes the model's state; pass model_state=.")
        check_memory(self.optimizer_memory, self.mesh)
        if self.is_pipeline and self.mapping == "vmap" and self.num_workers > 1:
            raise ValueError(
                "make_step: mapping='vmap' does not work with a pipeline on several workers, "
                "because its region over the stages cannot be mapped. Leave mapping out."
            )
        if self.local_steps and self.model_state == "mean":
            reject_local_steps("model_state='mean', which is averaged in every step; use 'local'")
        if self.local_steps and self.in_backward is not None:
            reject_local_steps("in_backward, which exchanges gradients in every step; leave it out")
        if self.sample_dims != 0 and (
            isinstance(self.loss_fn, Pipeline) or self.privacy is not None
        ):
            raise ValueError(
                f"step: sample_dims={self.sample_dims!r} works neither with a pipeline nor with "
                "privacy, which split dim 0 of every leaf. Put the samples into dim 0, and let "
                "the loss close over arrays that all samples share."
            )
        if not self.workers:
            self._reject_worker_options()

    def _reject_worker_options(self) -> None:
        given = {
            "mapping": self.given_mapping is not None,
            "in_backward": self.in_backward is not None,
            "local_steps": self.local_steps,
            "model_state='local'": self.model_state == "local",
            "Privacy(per_worker=True)": self.privacy is not None and self.privacy.per_worker,
        }
        if used := [name for name, is_given in given.items() if is_given]:
            raise ValueError(
                f"step: {used[0]} needs workers, but this step is one program on the whole batch. "
                f"Leave out {used[0]}, or train workers with a transformation of jdml.aggregate."
            )

    @functools.cached_property
    def loss_config(self) -> "StepConfig":
        """The configuration for computing the loss. A shared loss is computed without workers."""
        if not (self.partial_axes and self.workers):
            return self
        return dataclasses.replace(
            self,
            workers=(),
            batch_axes=self.all_batch_axes,
            given_mapping=None,
            rules=self.rules and _shard_batch_over(entry_to_axes(self.workers), self.rules),
        )

    @property
    def can_share_loss(self) -> bool:
        """Whether no option needs a loss per worker, so that the step may set ``partial_axes``."""
        # Inside a pipeline that the loss calls, the workers' gradients cannot be kept apart.
        calls_pipeline = hasattr(self.loss_fn, "mapping") and not self.is_pipeline
        needs_own_loss = self.loss_per_part or self.local_steps or self.has_separate_states
        is_possible = self.num_workers > 1 and not calls_pipeline and not needs_own_loss
        return self.may_share_loss and is_possible

    @property
    def mesh(self) -> Mesh:
        """The mesh with Auto axes."""
        return with_auto_axes(self.given_mesh)

    @property
    def region(self) -> WorkerRegion:
        """The ``shard_map`` over the workers, in which the Optax chain runs."""
        return WorkerRegion(self.mesh, self.workers)

    @property
    def worker_axes(self) -> tuple[str, ...]:
        """The worker axes that are larger than 1."""
        return tuple(axis for axis in entry_to_axes(self.workers) if self.mesh.shape[axis] > 1)

    @property
    def num_workers(self) -> int:
        """The number of workers; one program on the global batch counts as one."""
        return count_shards(self.workers, self.mesh)

    @property
    def piggybacks_metrics(self) -> bool:
        """Whether the metrics of a shared loss are sent in the same message as the gradients.

        This helps only on CPUs. Accelerators reduce the metrics asynchronously, and a message that
        waited for the global gradient norm could not overlap with the backward pass.
        """
        return count_shards(self.partial_axes, self.mesh) > 1 and platform(self.mesh) == "cpu"

    @property
    def loss_takes_state(self) -> bool:
        """Whether the loss is ``(params, model_state, batch, key) -> (loss, (metrics, state))``."""
        return self.model_state is not None or self.passes_empty_state

    @property
    def wants_whole_batch(self) -> bool:
        """Whether splitting the batch should give the same results as the unsplit batch."""
        return self.whole_batch and not self.loss_per_part and self.privacy is None

    @property
    def all_batch_axes(self) -> tuple[str, ...]:
        """All axes that shard the batch."""
        return (*entry_to_axes(self.workers), *self.batch_axes)

    @property
    def is_pipeline(self) -> bool:
        """Whether the loss is a pipeline, which runs its stages in a separate ``shard_map``."""
        return isinstance(self.loss_fn, StagedLoss)

    @property
    def mapping(self) -> WorkerMapping | None:
        """The transformation that maps the loss over workers; if None, ``run_on_workers`` picks."""
        if asked := self.given_mapping or getattr(self.loss_fn, "mapping", None):
            return asked
        return None if self.in_backward is None else "shard_map"


def _shard_batch_over(workers: tuple[str, ...], rules: Rules) -> Rules:
    """Adds the worker axes to the rule for ``batch``, unless a rule names them.

    Rules that are written for one worker's shard omit these axes. With a loss on the global batch,
    their constraints would replicate the batch on every worker.
    """
    table = rules.activations.table
    named = {axis for _, entry in table for axis in entry_to_axes(entry)}
    if not (missing := [axis for axis in workers if axis not in named]):
        return rules
    batch_axes = next((entry_to_axes(entry) for name, entry in table if name == "batch"), ())
    return rules.for_activations(batch=(*missing, *batch_axes))
