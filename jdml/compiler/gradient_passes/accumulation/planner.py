"""Plans gradient accumulation that gives the same result as the unsplit batch.

Averaging the gradients of micro-batches is wrong for a loss that is not a plain mean over examples.
With ``make_step(accumulate=)``, the loss is instead differentiated on the full batch, and
``jdml.compiler.gradient_passes.accumulation`` splits the resulting jaxpr into loops over
micro-batches. That package has an example. Because differentiation comes first, its analysis covers
the backward pass as it will run, including custom derivatives and rematerialization.

If no exact split exists, the ``CutReport`` gives the reason, and ``LossGradient`` raises an
error.
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jdml._typing import FrozenSelector, PyTree
from jdml.compiler.gradient_passes.accumulation.search import LossRewrite, trace_and_split
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.gradient_passes.differentiation import DifferentiatedLoss, LossWeights
from jdml.compiler.gradient_passes.frozen import split_frozen
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.tracing.call import TracedCall, trace_call
from jdml.tracing.shared_segments import with_shared_segments


class AccumulationPlanner:
    """Reports how ``make_step(accumulate=count)`` would split a loss.

    The loss is not compiled or run, and its gradient is traced once for all counts.

    Args:
      loss: ``(params, model_state, batch, key) -> (loss, (metrics, model_state))``.
      params: All parameters; shapes suffice, as for the other arguments.
      model_state: The model's state.
      batch: The batch of one worker, or the global batch if there are no workers.
      sample_dims, frozen: As for ``make_step``.
      axis_names: Axes that the loss may use in collectives.
    """

    def __init__(
        self,
        loss: Callable[..., Any],
        params: PyTree,
        model_state: PyTree,
        batch: PyTree,
        sample_dims: PyTree,
        axis_names: Sequence[str] = (),
        frozen: FrozenSelector | None = None,
    ) -> None:
        self._loss = loss
        self._batch = batch
        self._dims = resolve_sample_dims("step", batch, sample_dims)
        self._axis_names = axis_names
        split = None if frozen is None else split_frozen(params, frozen)
        self._join = split.join if split else lambda params, _: params
        trained = split.trained(params) if split else params
        weights = LossWeights(trained, split.frozen(params) if split else (), model_state)
        self._arguments = weights, batch, jax.eval_shape(jax.random.key, 0), None

    def report(self, count: int) -> CutReport:
        """Returns the report for ``count`` micro-batches."""
        if count == 1:
            return CutReport(True)
        for x, dim in zip(jax.tree.leaves(self._batch), self._dims, strict=True):
            if dim is not None and x.shape[dim] % count:
                return CutReport(False, reason=f"{count} does not divide {x.shape[dim]} samples")
        _, split = trace_and_split(
            self._make_gradient_fn,
            self._arguments,
            self._dims,
            count,
            self._axis_names,
            unrewritten=self._gradient,
        )
        return split.report

    @functools.cached_property
    def _gradient(self) -> TracedCall:
        def trace(rewrite: LossRewrite | None) -> TracedCall:
            gradient_fn = self._make_gradient_fn(rewrite)
            return trace_call(gradient_fn, *self._arguments, axis_names=self._axis_names)

        # A custom derivative that closes over tracers fails in several ways once its call has been
        # traced. A fault of the loss itself is raised again.
        with contextlib.suppress(Exception):
            return trace(with_shared_segments)
        return trace(None)

    def _make_gradient_fn(self, rewrite: LossRewrite | None) -> DifferentiatedLoss:
        return DifferentiatedLoss(self._loss, self._join, takes_state=True, rewrite=rewrite)


def round_up_to_divisor(num_micro_batches: int, batch_size: int) -> int:
    """Returns the next number of micro-batches that divides the batch, and at most its size."""
    for count in range(num_micro_batches, batch_size):
        if batch_size % count == 0:
            return count
    return batch_size
