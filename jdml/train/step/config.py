"""The arguments of ``make_step`` as one checked, frozen value."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Literal

import jax
import optax
from jax.sharding import Mesh

from jdml._behavior import TrainerBehavior
from jdml._checks import check_choice, check_int
from jdml._typing import PyTree
from jdml.partition.pipeline import Pipeline
from jdml.partition.pipeline.staged_loss import StagedLoss
from jdml.sharding import Rules
from jdml.sharding.divisibility import count_shards, entry_to_axes
from jdml.sharding.explicit import with_auto_axes
from jdml.sharding.platforms import platform
from jdml.train.privacy.settings import Privacy
from jdml.train.state import WorkerRegion
from jdml.train.step.frozen import FrozenSelector
from jdml.train.step.offload import OptimizerMemory, check_memory
from jdml.train.step.validate import WorkerAxis, check_axes, reject_local_steps

ZeroStage = Literal[0, 1, 2, 3]
WorkerMapping = Literal["vmap", "shard_map"]


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class StepConfig:
    """The arguments that define one step; :func:`jdml.train.make_step` describes them.

    Attributes:
      given_mesh: The mesh with the user's axis types; :attr:`mesh` has Auto axes.
      workers: ``()`` for one program on the global batch.
      given_mapping: The argument ``mapping``; :attr:`mapping` also asks the loss and the options.
      term_axes: The workers' axes, if the loss is one program on the whole batch. Each of K workers
        then gives the chain K times its term of the gradient, so all must hold equal weights.
      must_be_exact: Whether micro-batches that would change the result raise an error, and are not
        averaged. Without workers, the devices then need not divide a micro-batch.
      warns_of_uneven_batch: Whether the first trace warns if the devices do not divide its batch.
      passes_empty_state: Whether the loss takes and returns ``()`` for a state that it lacks.
      shares_keys: Whether a local model state has the random keys that an averaged one would have.
      caller: The name with which the step's warnings begin.
      behavior: The flags of a ``Trainer``'s run; None for ``make_step``.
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
    sample_dims: PyTree = 0
    loss_per_part: bool = False
    separate_models: bool = False
    whole_batch: bool = False
    diagnostics: bool = False
    partial_axes: tuple[str, ...] = ()
    must_be_exact: bool = False
    warns_of_uneven_batch: bool = True
    passes_empty_state: bool = False
    shares_keys: bool = False
    caller: str = "make_step"
    behavior: TrainerBehavior | None = None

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
                f"step: sample_dims={self.sample_dims!r} works neither with a pipeline nor "
                "with privacy, which cut dim 0 of every leaf. Put the samples into dim 0, and let "
                "the loss close over what they share."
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
        """The configuration as the loss sees it: with ``term_axes`` it has no workers."""
        if not (self.partial_axes and self.workers):
            return self
        return dataclasses.replace(self, workers=(), batch_axes=self.all_batch_axes)

    @property
    def mesh(self) -> Mesh:
        """The mesh with Auto axes."""
        return with_auto_axes(self.given_mesh)

    @property
    def region(self) -> WorkerRegion:
        """The region in which a worker runs the chain."""
        return WorkerRegion(self.mesh, self.workers)

    @property
    def num_workers(self) -> int:
        """The number of workers; one program on the global batch counts as one."""
        return count_shards(self.workers, self.mesh)

    @property
    def allows_one_message(self) -> bool:
        """See ``OneMessage``; ``make_step`` has no rules, and cannot tell a run that has begun."""
        return self.behavior is not None and self.behavior.one_message_exchange

    @property
    def piggybacks_metrics(self) -> bool:
        """Whether the metrics of a shared loss travel in the chain's exchange.

        Accelerators send them in the background. There, a message that waited for the norm of all
        gradients could not overlap the backward pass.
        """
        return count_shards(self.partial_axes, self.mesh) > 1 and platform(self.mesh) == "cpu"

    @property
    def loss_takes_state(self) -> bool:
        """Whether the loss is ``(params, model_state, batch, key) -> (loss, (metrics, state))``."""
        return self.model_state is not None or self.passes_empty_state

    @property
    def wants_whole_batch(self) -> bool:
        """Whether the parts of the batch are meant to give the results of the whole."""
        return self.whole_batch and not self.loss_per_part and self.privacy is None

    @property
    def all_batch_axes(self) -> tuple[str, ...]:
        """All axes that shard the batch."""
        return (*entry_to_axes(self.workers), *self.batch_axes)

    @property
    def is_pipeline(self) -> bool:
        """Whether the loss runs its stages in a ``shard_map`` of its own."""
        return isinstance(self.loss_fn, StagedLoss)

    @property
    def mapping(self) -> WorkerMapping | None:
        """How the gradients are mapped over the workers; None leaves it to ``run_on_workers``."""
        if asked := self.given_mapping or getattr(self.loss_fn, "mapping", None):
            return asked
        return None if self.in_backward is None else "shard_map"
