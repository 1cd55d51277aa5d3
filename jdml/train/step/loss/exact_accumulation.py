"""Plans gradient accumulation that gives the same result as the unsplit batch.

Averaging the gradients of micro-batches is wrong for a loss that is not a plain mean over examples.
With ``make_step(whole_batch=True)``, the loss is instead differentiated on the full batch, and
``jdml.partition.accumulation`` splits the resulting jaxpr into loops over micro-batches. That
package has an example. Because differentiation comes first, its analysis covers the backward pass
as it will run, including custom derivatives and rematerialization.

If no exact split exists, the ``CutReport`` gives the reason, and ``WorkerLoss`` falls back to
averaging or raises an error.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.partition.accumulation.search import LossRewrite, trace_and_split
from jdml.partition.accumulation.split import CutReport
from jdml.sharding.samples import resolve_sample_dims
from jdml.train.step.frozen import FrozenSelector, split_frozen
from jdml.train.step.loss.gradients import DifferentiatedLoss, LossWeights


def plan_accumulation(
    loss: Callable[..., Any],
    params: PyTree,
    model_state: PyTree,
    batch: PyTree,
    sample_dims: PyTree,
    count: int,
    axis_names: Sequence[str] = (),
    frozen: FrozenSelector | None = None,
) -> CutReport:
    """Reports how ``make_step(accumulate=count, whole_batch=True)`` would split a loss.

    The loss is only traced, not compiled or run.

    Args:
      loss: ``(params, model_state, batch, key) -> (loss, (metrics, model_state))``.
      params: All parameters; shapes suffice, as for the other arguments.
      model_state: The model's state.
      batch: The batch of one worker, or the global batch if there are no workers.
      sample_dims, frozen: As for ``make_step``.
      count: The number of micro-batches.
      axis_names: Axes that the loss may use in collectives.
    """
    if count == 1:
        return CutReport(True)
    dims = resolve_sample_dims("step", batch, sample_dims)
    for x, dim in zip(jax.tree.leaves(batch), dims, strict=True):
        if dim is not None and x.shape[dim] % count:
            return CutReport(False, reason=f"{count} does not divide {x.shape[dim]} samples")
    split = None if frozen is None else split_frozen(params, frozen)
    join = split.join if split else lambda params, _: params
    frozen_params = split.frozen(params) if split else ()
    weights = LossWeights(split.trained(params) if split else params, frozen_params, model_state)
    arguments = weights, batch, jax.eval_shape(jax.random.key, 0), None

    def make_gradient_fn(rewrite: LossRewrite) -> DifferentiatedLoss:
        return DifferentiatedLoss(loss, join, takes_state=True, rewrite=rewrite)

    return trace_and_split(make_gradient_fn, arguments, dims, count, axis_names)[1].report
