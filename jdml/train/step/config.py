"""The validated, immutable configuration of a training step.

``make_step`` and the ``Trainer`` create a ``StepConfig``, and the rest of this package reads it.
Each worker runs the Optax chain on its local gradients. A step without workers is a single SPMD
program on the global batch.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, Literal

import optax

from jdml._checks import check_choice, check_int
from jdml._typing import FrozenSelector, PyTree
from jdml.compiler.pipeline.pipeline import Pipeline
from jdml.sharding.platforms import platform
from jdml.sharding.trees.divisibility import count_shards
from jdml.sharding.trees.optimizer import OptimizerMemory, ZeroStage
from jdml.step.build.gradients.config import GradientConfig
from jdml.step.layout.offload import check_memory
from jdml.train.privacy.settings import Privacy
from jdml.train.step.validate import check_axes, reject_local_steps


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class StepConfig(GradientConfig):
    """The arguments that define one step: those of its gradient, and those of its update.

    :func:`jdml.train.make_step` documents the fields that are not listed here.

    Attributes:
      after_update: Returns the model state to keep, given the old and the new training state.
      rules_version: The version that a ``Trainer``'s checkpoints record; None for ``make_step``.
      is_optimized: Whether the step may have jdml's kernels.
      reported_gradients: The gradients to return among the metrics; see ``diagnostics.py``.
      warns_of_unused_axes: False for a mesh that jdml has chosen, or a batch unlike the example.
    """

    tx: optax.GradientTransformation
    specs: PyTree | None
    zero: ZeroStage
    optimizer_memory: OptimizerMemory
    model_state: Literal["mean", "local"] | None
    frozen: FrozenSelector | None
    skip_not_finite: bool
    privacy: Privacy | None
    before_step: Callable[[PyTree, PyTree], PyTree] | None = None
    after_update: Callable[[Any, Any], PyTree] | None = None
    steps_per_call: int = 1
    separate_models: bool = False
    diagnostics: bool = False
    rules_version: int | None = None
    is_optimized: bool = True
    reported_gradients: tuple[str, ...] = ()
    warns_of_unused_axes: bool = True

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
        if self.local_steps and self.in_backward:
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
        if self.in_backward and (self.accumulate > 1 or self.is_pipeline):
            option = "a pipeline" if self.is_pipeline else "accumulate"
            raise ValueError(
                f"make_step: in_backward does not work with {option}, because the backward pass "
                f"exchanges the gradients of each layer once. Leave {option} out, or put the "
                "exchange into tx."
            )

    def _reject_worker_options(self) -> None:
        given = {
            "mapping": self.given_mapping is not None,
            "in_backward": self.in_backward,
            "local_steps": self.local_steps,
            "model_state='local'": self.model_state == "local",
            "Privacy(per_worker=True)": self.privacy is not None and self.privacy.per_worker,
        }
        if used := [name for name, is_given in given.items() if is_given]:
            raise ValueError(
                f"step: {used[0]} needs workers, but this step is one program on the whole batch. "
                f"Leave out {used[0]}, or train workers with a transformation of jdml.aggregate."
            )

    @property
    def wants_whole_batch(self) -> bool:
        return super().wants_whole_batch and self.privacy is None

    @property
    def may_stack_layers(self) -> bool:
        """Whether a pipeline's layers are stacked later, so that passes need the whole step."""
        return self.is_pipeline and not self.workers

    @property
    def piggybacks_metrics(self) -> bool:
        # This helps only on CPUs. Accelerators reduce the metrics asynchronously, and a message
        # that waited for the global gradient norm could not overlap with the backward pass.
        num_workers = count_shards(self.partial_axes or self.workers, self.mesh)
        return num_workers > 1 and platform(self.mesh) == "cpu"
