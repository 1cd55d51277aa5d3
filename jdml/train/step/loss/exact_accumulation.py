"""Accumulates gradients with the result of the whole batch (``jdml.partition.accumulation``).

The loss is differentiated first and cut afterwards. The proofs therefore cover the backward pass as
it will run, with custom derivatives and recomputation.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.partition.accumulation.flow import BatchFlow
from jdml.partition.accumulation.split import CutReport, LossSplit, find_cheapest_split
from jdml.sharding.samples import resolve_sample_dims
from jdml.tracing.call import TracedCall, trace_call
from jdml.train.step.frozen import FrozenSelector, split_frozen
from jdml.train.step.loss.gradients import DifferentiatedLoss, GradientResult, LossWeights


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
    """What ``make_step(accumulate=count, whole_batch=True)`` does with a loss; it only traces.

    Args:
      loss: ``(params, model_state, batch, key) -> (loss, (metrics, model_state))``.
      params: All parameters; shapes suffice, as for the other arguments.
      model_state: The model's state.
      batch: The batch of one worker, or the whole batch if there are no workers.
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
    differentiated = DifferentiatedLoss(loss, join, takes_state=True)
    return trace_and_split_gradients(differentiated, arguments, dims, count, axis_names)[1].report


def trace_and_split_gradients(
    gradients: Callable[..., GradientResult],
    arguments: Sequence[PyTree],
    sample_dims: Sequence[int | None],
    count: int,
    axis_names: Sequence[str] = (),
) -> tuple[TracedCall, LossSplit]:
    """Traces ``gradients(weights, batch, key, scale)``, and cuts the trace."""
    traced, weights = trace_call(gradients, *arguments, axis_names=axis_names), arguments[0]
    marker = object()
    found = jax.tree.leaves(traced.rebuild([marker] * len(traced.jaxpr.out_avals))[0])
    num_weights, num_gradients = len(jax.tree.leaves(weights)), sum(x is marker for x in found)
    return traced, find_cheapest_split(
        BatchFlow(traced.jaxpr, num_weights, sample_dims, count, num_gradients)
    )
