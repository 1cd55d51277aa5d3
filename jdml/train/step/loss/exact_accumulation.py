"""Plans gradient accumulation that gives the same result as the unsplit batch.

Averaging the gradients of micro-batches is wrong for a loss that is not a plain mean over examples.
With ``make_step(whole_batch=True)``, the loss is instead differentiated on the full batch, and
``jdml.partition.accumulation`` splits the resulting jaxpr into loops over micro-batches. That
package has an example. Because differentiation comes first, its analysis covers the backward pass
as it will run, including custom derivatives and rematerialization.

If no exact split exists, the ``CutReport`` gives the reason, and ``WorkerLoss`` falls back to
averaging or raises an error.
"""

import copy
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.sharding import PartitionSpec

from jdml._typing import PyTree
from jdml.partition.accumulation.flow import BatchFlow
from jdml.partition.accumulation.loops import ShardedCall, run_split_loss
from jdml.partition.accumulation.split import CutReport, LossSplit, find_cheapest_split
from jdml.sharding.auto.step import ActivationPass
from jdml.sharding.samples import resolve_sample_dims
from jdml.tracing.call import TracedCall, trace_call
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
    differentiated = DifferentiatedLoss(loss, join, takes_state=True)
    return trace_and_split_gradients(differentiated, arguments, dims, count, axis_names)[1].report


def trace_and_split_gradients(
    gradients: Callable[..., Sequence[PyTree]],
    arguments: Sequence[PyTree],
    sample_dims: Sequence[int | None],
    count: int,
    axis_names: Sequence[str] = (),
) -> tuple[TracedCall, LossSplit]:
    """Traces ``gradients(weights, batch, *others)``, and splits it into micro-batches."""
    traced, weights = trace_call(gradients, *arguments, axis_names=axis_names), arguments[0]
    # Count the jaxpr's outputs that belong to the first result, the gradients.
    marker = object()
    gradient_leaves = jax.tree.leaves(traced.rebuild([marker] * len(traced.jaxpr.out_avals))[0])
    num_weights = len(jax.tree.leaves(weights))
    num_gradients = sum(x is marker for x in gradient_leaves)
    return traced, find_cheapest_split(
        BatchFlow(traced.jaxpr, num_weights, sample_dims, count, num_gradients)
    )


def run_split_gradients(
    split: LossSplit,
    arguments: list[Any],
    activations: ActivationPass,
    specs: Sequence[PartitionSpec],
) -> list[Any]:
    """Evaluates a split with constrained activations; ``specs`` has one entry per weight."""

    def make_call(activations: ActivationPass) -> ShardedCall:
        return lambda function, weights, samples, dims: activations.call(
            function, weights, samples, specs=specs, sample_dims=dims
        )

    # The pass remembers the expected communication of its last call, which must be the per-example
    # body. Code outside the loop, such as the loss's epilogue, therefore uses a copy.
    return run_split_loss(
        split, arguments, make_call(activations), make_call(copy.copy(activations))
    )
