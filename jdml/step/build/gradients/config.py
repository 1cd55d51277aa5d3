"""The settings that all kinds of gradient read.

Workers either compute one loss each, on their part of the batch, or they *share* one loss on the
global batch.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Literal, Self

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.differentiation import WorkerAxis
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.sharding import Rules
from jdml.sharding.mesh import WORKERS, get_batch_axes
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.sharding.user_mesh.explicit import with_auto_axes
from jdml.step.build.workers.region import WorkerRegion

WorkerMapping = Literal["vmap", "shard_map"]


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class GradientConfig:
    """A loss, and how its batch is split.

    :func:`jdml.train.make_step` documents the fields that are not listed here.

    Attributes:
      caller: The prefix of messages.
      loss_takes_state: Whether the loss is ``(params, model_state, batch, key) -> (loss, (metrics,
        model_state))``, and not ``(params, batch, key) -> (loss, metrics)``.
      given_mesh: The mesh with the user's axis types; :attr:`mesh` has Auto axes.
      workers: The axis or axes over which the loss is mapped; ``()`` for none.
      given_mapping: The user's ``mapping`` argument; :attr:`mapping` is the resolved value.
      partial_axes: The axes over which the caller sums the gradients, such as those of workers that
        share their loss. Such workers must hold equal weights.
      may_share_loss: Whether ``WorkerGradient`` may set ``partial_axes`` itself, if a loss per
        worker would change the result. The ``Trainer`` decides that beforehand.
      has_separate_states: Whether the user has asked for each worker's own model state.
      shares_keys: Whether each worker's own model state gets the random keys of worker 0.
      if_inexact: What happens if no exact split into micro-batches is found. ``"average"`` raises
        an error, and averages only a loss that is written for one micro-batch. ``"raise"`` is for
        micro-batches that jdml has chosen. ``"whole batch"`` does without them.
      is_plain: Whether only the batch gets sharding constraints; see ``MemoryPolicy``.
      warns_of_uneven_batch: Whether the first trace warns if the batch leaves many devices idle.
      overlaps_scans: Whether a scanned layer's gradients are sent during the next layer.
      in_backward: Whether the chain begins with the user's ``in_backward``.
    """

    caller: str = "make_step"
    loss_fn: Callable[..., tuple[jax.Array, Any]]
    loss_takes_state: bool
    # Sharding
    given_mesh: Mesh
    batch_axes: tuple[str, ...]
    rules: Rules | None
    sample_dims: PyTree = 0
    constrain_activations: bool = True
    is_plain: bool = False
    warns_of_uneven_batch: bool = True
    overlaps_scans: bool = False
    # Micro-batches
    accumulate: int
    loss_per_part: bool = False
    whole_batch: bool = True
    if_inexact: Literal["average", "raise", "whole batch"] = "average"
    # Workers
    workers: WorkerAxis = ()
    given_mapping: WorkerMapping | None = None
    partial_axes: tuple[str, ...] = ()
    may_share_loss: bool = False
    has_separate_states: bool = False
    shares_keys: bool = False
    local_steps: bool = False
    in_backward: bool = False

    @functools.cached_property
    def loss_config(self) -> Self:
        """The configuration for computing the loss. A shared loss is computed without workers."""
        if not (self.partial_axes and self.workers):
            return self
        return dataclasses.replace(
            self,
            workers=(),
            batch_axes=self.all_batch_axes,
            given_mapping=None,
            in_backward=False,
            rules=self.rules and _shard_batch_over(entry_to_axes(self.workers), self.rules),
        )

    @property
    def can_share_loss(self) -> bool:
        """Whether no option needs a loss per worker, so that the step may set ``partial_axes``."""
        # Inside a pipeline that the loss calls, the workers' gradients cannot be kept apart.
        # Such a loss has a `mapping` attribute.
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
        """Whether unreduced metrics travel with the gradients. A subclass may turn that on."""
        return False

    @property
    def wants_whole_batch(self) -> bool:
        """Whether splitting the batch should give the same results as the unsplit batch."""
        is_chosen_by_jdml = self.if_inexact == "raise"
        return self.whole_batch and (is_chosen_by_jdml or not self.loss_per_part)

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
        return self.given_mapping or getattr(self.loss_fn, "mapping", None)


def get_step_axes(mesh: Mesh, has_workers: bool) -> tuple[str | None, tuple[str, ...]]:
    """Returns ``(workers, batch_axes)`` for a mesh with jdml's standard axis names.

    Without workers, ``data`` is an ordinary batch axis.
    """
    workers = WORKERS if has_workers else None
    return workers, tuple(axis for axis in get_batch_axes(mesh) if axis != workers)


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
