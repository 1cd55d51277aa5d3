"""Applies a memory policy to a function without gradients, such as an evaluation.

A batch is split into micro-batches only if that gives the results of the whole batch.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

from jax.sharding import Mesh, PartitionSpec

from jdml._typing import Precision, PyTree
from jdml.compiler.drivers.activations import ActivationSharder
from jdml.compiler.drivers.loss import add_kernel_settings
from jdml.compiler.gradient_passes.accumulation.loops import run_split_loss
from jdml.compiler.gradient_passes.accumulation.search import trace_and_split
from jdml.compiler.loss_passes.attention.report import AttentionReport, FusionObstacle
from jdml.compiler.loss_passes.precision import get_16_bit_dtype
from jdml.compiler.passes import Function, LossSettings, run_loss_passes
from jdml.compiler.step_plan import FusedAttention, MemoryPolicy


class InexactSplitError(Exception):
    """Micro-batches would change the result; the message says why."""


class ForwardPasses:
    """Applies the loss passes to code that is not differentiated.

    Args:
      has_precision: Whether the matmuls of the code are already cast to ``precision``.

    Attributes:
      report: The attention in the last trace of a rewritten function.
    """

    def __init__(
        self,
        precision: Precision | None,
        attention: FusedAttention,
        mesh: Mesh,
        may_store_scores: bool,
        has_precision: bool = False,
    ) -> None:
        self._cache_dtype = precision and get_16_bit_dtype(precision)
        settings = LossSettings(precision=None if has_precision else precision)
        self._settings = add_kernel_settings(settings, attention, mesh)
        self._may_store_scores = may_store_scores
        self.report = AttentionReport()

    def apply(self, function: Function, policy: MemoryPolicy) -> Function:
        """Rewrites a function whose first argument holds the weights."""
        settings = dataclasses.replace(
            self._settings,
            stores_scores=policy.stores_scores and self._may_store_scores,
            on_attention_report=self._keep_report,
            updates_in_place=policy.is_optimized,
            cache_dtype=self._cache_dtype if policy.is_optimized else None,
            num_chunks=policy.num_chunks,
        )
        return run_loss_passes(function, settings)

    def could_use_tiles(self) -> bool:
        """Checks whether the last trace has stored scores only because tiles are slower."""
        return any(site.reason == FusionObstacle.SLOW_TILES.value for site in self.report.kept)

    def _keep_report(self, report: AttentionReport) -> None:
        self.report = report


def run_in_micro_batches(
    function: Callable[..., PyTree],
    arguments: Sequence[PyTree],
    count: int,
    activations: ActivationSharder,
    specs: Sequence[PartitionSpec],
    sample_dims: Sequence[int | None],
) -> PyTree:
    """Calls ``function(weights, batch, *others)`` in a sharded loop of ``count`` iterations.

    ``specs`` has an entry for each leaf of the weights, and ``sample_dims`` for each of the batch.

    Raises:
      InexactSplitError: the function mixes its examples.
    """
    if count == 1:
        return activations.call(function, *arguments, specs=specs, sample_dims=sample_dims)

    def call_sharded(part: Any, weights: PyTree, batch: PyTree, dims: Any) -> Any:
        return activations.call(part, weights, batch, specs=specs, sample_dims=dims)

    traced, split = trace_and_split(
        lambda rewrite: rewrite(function), arguments, sample_dims, count, has_gradients=False
    )
    if not split.report.is_exact:
        raise InexactSplitError(split.report.reason)
    return traced.rebuild(run_split_loss(split, traced.inputs, call_sharded, call_sharded))


def list_micro_batch_counts(batch_size: int, num_shards: int, min_count: float = 1) -> list[int]:
    """Returns the counts from ``min_count`` on that divide a device's batch; at least one."""
    local_size = batch_size if batch_size % num_shards else batch_size // num_shards
    divisors = (count for count in range(1, local_size + 1) if local_size % count == 0)
    return [count for count in divisors if count >= min(min_count, local_size)]
