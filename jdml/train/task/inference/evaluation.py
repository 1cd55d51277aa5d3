"""Implements ``Trainer.evaluate``, and the validation of ``Trainer.fit``.

This module defines what one batch computes: the user's loss in evaluation mode. ``ForwardProgram``
compiles that, and ``Evaluator`` runs it on all batches and combines their results.
"""

import dataclasses
import functools
import math
from collections.abc import Iterable, Iterator
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.compiler.analysis.residuals import num_bytes
from jdml.compiler.analysis.totals.cutting import BatchResults, FedTotals, call_with_terms
from jdml.sharding.batches.counts import split_count
from jdml.sharding.batches.samples import num_elements, resolve_sample_dims
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.walk import walk_equations
from jdml.train.evaluate import Evaluator
from jdml.train.task.inference import finite_batches
from jdml.train.task.inference.context import ForwardContext, ForwardProgram
from jdml.train.task.inference.inputs import as_batches
from jdml.train.task.inference.streams import RandomStreams, call_with_streams
from jdml.train.task.loss_call import LossExtras
from jdml.train.task.model_state import Weights

_VALIDATION = "fit(validation=...)"


class Evaluation:
    """Computes the loss and its metrics. ``weights`` is always ``(params, model_state)``."""

    def __init__(self, context: ForwardContext) -> None:
        self.context = context
        self._task = context.task
        self._program = ForwardProgram(
            "evaluate", self._evaluate_batch, context, self._task.sample_dims
        )

    def __call__(self, weights: Weights, batches: Any) -> dict[str, Any]:
        """Returns the loss and metrics of all examples of one batch or of many."""
        return self.run("evaluate", weights, as_batches("evaluate", self._task, batches))

    def run(
        self,
        caller: str,
        weights: Weights,
        batches: Iterable[PyTree],
        prefix: str = "",
        max_batches: float = math.inf,
    ) -> dict[str, Any]:
        """Returns the metrics. The same state always draws the same random numbers."""

        def read(batches: Iterable[Any]) -> Iterator[PyTree]:
            limited = finite_batches.iterate_with_limit(caller, batches, max_batches)
            return map(self.context.read, limited)

        evaluate = Evaluator(self._program, prefix, read)
        return evaluate(self.context.prepare_inputs(weights), batches)

    def metric_names(self) -> list[str]:
        """Returns the keys of the result of a call, without compiling."""
        metrics, _ = split_count(
            self.context.trace_outputs(self._compute_metrics, self._task.batch)
        )
        return [name for name, _ in leaves_with_paths(metrics)]

    def validation(self, batches: Any) -> ValidationSet:
        """Prepares the batches of ``fit(validation=...)`` for repeated evaluation."""
        batches = as_batches(_VALIDATION, self._task, batches)
        if isinstance(batches, Iterator):  # The first evaluation would exhaust it.
            batches = finite_batches.cache_batches(_VALIDATION, batches, self.context.read)
        return ValidationSet(self, batches)

    def check_memory(self, batch: PyTree = None) -> None:
        """Raises ``ValueError`` if this batch, by default the example, is too large to evaluate."""
        example = self._task.batch
        batch = example if batch is None else batch
        total_bytes = 0
        for equation in walk_equations(self._task.jaxpr):
            total_bytes += sum(map(num_bytes, (*equation.invars, *equation.outvars)))
        # The sum of all arrays is an upper bound, scaled quadratically to allow for attention. Only
        # if it exceeds the budget is the program lowered, which measures its memory.
        growth = max(num_elements(batch) / num_elements(example), 1)
        if total_bytes * growth**2 > self.context.budget().usable:
            self.lower(batch)

    def lower(self, batch: PyTree) -> jax.stages.Lowered:
        """Lowers the evaluation for a global batch or its shapes, without allocating weights."""
        return self._program.lower((self.context.make_abstract_inputs(), {}), batch)

    def _compute_metrics(
        self, model: Any, batch: PyTree, key: jax.Array, extras: LossExtras
    ) -> tuple[PyTree, Any]:
        loss, metrics, returned = self._task.model_loss.call(model, batch, key, extras, False)
        return {"loss": loss, **metrics}, returned

    def _evaluate_batch(
        self,
        params: PyTree,
        batch: PyTree,
        state: PyTree,
        streams: RandomStreams,
        step: jax.Array | None,
        fed_totals: FedTotals,
    ) -> tuple[BatchResults, RandomStreams]:
        """Returns a batch's metrics, and its terms of the formulas for all batches."""
        call_loss = functools.partial(
            call_with_streams, self._compute_metrics, self._task.model_loss
        )
        dims = resolve_sample_dims("evaluate", batch, self._task.sample_dims)
        return call_with_terms(
            call_loss, params, batch, state, streams, step, sample_dims=dims, fed_totals=fed_totals
        )


@dataclasses.dataclass(frozen=True, eq=False)
class ValidationSet:
    """The validation batches of a run. Calling it evaluates the given weights on them."""

    evaluation: Evaluation
    batches: Iterable[PyTree]

    def __call__(self, weights: Weights, prefix: str) -> dict[str, Any]:
        limit = finite_batches.MAX_VALIDATION_BATCHES
        return self.evaluation.run(_VALIDATION, weights, self.batches, prefix, limit)

    def check_memory(self) -> None:
        """Raises ``ValueError`` before the run starts if validation would not fit in memory."""
        # Reading a loader may change it, and processes may have different batches.
        is_known = isinstance(self.batches, list | tuple) and jax.process_count() == 1
        known = map(self.evaluation.context.read, self.batches) if is_known else ()
        self.evaluation.check_memory(max(known, key=num_elements, default=None))
