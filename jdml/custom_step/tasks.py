"""Presents each loss of a custom step to the planner, as a ``LossTask``."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from jdml.compiler.passes import apply_precision
from jdml.compiler.task import LossTask, PureLoss
from jdml.custom_step.analysis import LossSite, StepAnalysis
from jdml.custom_step.gradient_call import TracedLoss
from jdml.custom_step.options import JitOptions

Arrays = list[Any]


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class SiteTask(LossTask):
    """The loss of a gradient call. Its arguments are the lists of :func:`group_operands`.

    Attributes:
      site: The gradient call.
      other_bytes: The size of the step's state and weights, except for those that the loss reads.
      is_only_loss: Whether the step has no other loss, which might not support the ``seq`` axis.
    """

    options: JitOptions
    site: LossSite
    other_bytes: int
    is_only_loss: bool

    def count_optimizer_bytes(self, num_workers: int) -> float:
        return self.other_bytes

    @property
    def prefers_data_parallelism(self) -> bool:
        return self.options.codec is not None

    @property
    def loss_per_worker(self) -> bool:
        return self.options.workers is not None

    @property
    def auto_shards_activations(self) -> bool:
        return self.is_only_loss and super().auto_shards_activations


def make_site_task(analysis: StepAnalysis, site: LossSite, options: JitOptions) -> SiteTask:
    """Returns the task for one of the step's losses."""
    shapes = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in site.loss.jaxpr.in_avals]
    weights, shared, batch = jax.eval_shape(lambda x: group_operands(site, x), shapes)
    num_params = site.loss.num_params
    frozen_paths = {str(i) for i in range(num_params, len(weights))}
    state_bytes = sum(analysis.leaves[i].num_bytes for i in list_resident_leaves(analysis))
    return SiteTask(
        site=site,
        loss=apply_precision(as_pure_loss(site, site.loss), options.precision),
        params=weights,
        model_state=shared,
        batch=batch,
        trained=[x if i < num_params else None for i, x in enumerate(weights)],
        has_workers=False,  # With workers, the planner sees only one.
        scales_loss=True,  # Whether float16 needs a loss scale is up to the user's step.
        options=dataclasses.replace(
            options,
            sample_dims=list(site.batch.values()) or [0],
            frozen=frozen_paths.__contains__ if frozen_paths else None,
            specs=None if options.rules is None else P(),  # Rules apply to the step's arguments.
        ),
        other_bytes=max(state_bytes - sum(x.size * x.dtype.itemsize for x in weights), 0),
        is_only_loss=len(analysis.sites) == 1,
    )


def group_operands(site: LossSite, operands: Sequence[Any]) -> tuple[Arrays, Arrays, Arrays]:
    """Returns the ``(weights, shared arrays, batch)`` among the operands of a gradient call.

    If the loss draws its own examples, the batch is an unused array that tells their number.
    """
    batch = [operands[i] for i in site.batch] or [jnp.zeros(site.batch_size, bool)]
    return [operands[i] for i in site.weights], [operands[i] for i in site.shared], batch


def as_pure_loss(site: LossSite, loss: TracedLoss) -> PureLoss:
    """Gives a traced loss the Trainer's signature. Its aux outputs take the place of the state."""
    positions = [*site.weights, *site.shared, *site.batch]

    def pure_loss(weights: Arrays, shared: Arrays, batch: Arrays, key: Any) -> Any:
        operands = dict(zip(positions, (*weights, *shared, *batch), strict=False))
        value, *aux = loss.evaluate(*(operands[i] for i in range(len(positions))))
        return value, ({}, aux)

    return pure_loss


def list_updated_leaves(analysis: StepAnalysis) -> list[int]:
    """Returns the leaves whose memory the step could reuse for their new values."""
    reused = set(analysis.reused.values())
    pairs = analysis.successors.items()
    return sorted(i for i, j in pairs if i not in reused and j not in analysis.reused)


def list_copied_leaves(analysis: StepAnalysis) -> list[int]:
    """Returns the state that is in memory twice during a step, because it is not donated."""
    updated = (i for i in list_updated_leaves(analysis) if i not in analysis.batch_dims)
    return [i for i in updated if not analysis.step.infos[i].is_donated]


def list_resident_leaves(analysis: StepAnalysis) -> list[int]:
    """Returns the leaves other than the batch, once for each copy in memory during a step."""
    others = [i for i in range(len(analysis.leaves)) if i not in analysis.batch_dims]
    return others + list_copied_leaves(analysis)
