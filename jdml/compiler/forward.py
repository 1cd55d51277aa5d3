"""Makes a function without gradients fit in memory, for ``Trainer.evaluate`` and ``jdml.jit``.

If a batch does not fit, it is split into micro-batches, but only if that gives the results of the
whole batch. If that is not enough, huge arrays such as logits are computed in chunks. A
``MemoryPolicy`` holds the two numbers, as ``accumulate`` and ``pieces``.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from jax.sharding import PartitionSpec

from jdml._typing import PyTree
from jdml.partition.accumulation.loops import run_split_loss
from jdml.partition.accumulation.search import trace_and_split
from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.memory import MeasuredMemory
from jdml.plan.search.extrapolated import search_by_extrapolation
from jdml.plan.step_plan import MemoryPolicy
from jdml.runtime.wording import format_bytes
from jdml.sharding.auto.step import ActivationPass

_CHUNK_COUNTS = (16, 256)
"""The numbers of chunks to try if micro-batches do not save enough memory."""


class InexactSplitError(Exception):
    """Micro-batches would change the result; the message says why."""


def run_in_micro_batches(
    function: Callable[..., PyTree],
    arguments: Sequence[PyTree],
    count: int,
    activations: ActivationPass,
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


class ForwardChoice(NamedTuple):
    """The result of :func:`choose_forward_policy`.

    Attributes:
      policy: The chosen policy, or the last resort if none fits.
      memory: The compiler's figures for it.
      fits: Whether it is within the budget's limit.
      obstacle: The reason why micro-batches would change the result, or ``""``.
    """

    policy: MemoryPolicy
    memory: MeasuredMemory
    fits: bool
    obstacle: str

    def describe_failure(self, batch_size: int, space: str) -> str:
        """Returns the text of an error; ``space`` describes the memory that was available."""
        count = self.policy.accumulate
        details = f" in {count} micro-batches" if count > 1 else ""
        if self.memory.compiler_error:
            cause = f"the compiler rejects it: {self.memory.compiler_error}"
        else:
            size = format_bytes(self.memory.size)
            fixed = format_bytes(self.memory.fixed)
            cause = f"it needs {size}, {fixed} of it for weights, batch and results"
        if self.obstacle:
            cause += f"; micro-batches would change the result, because {self.obstacle}"
        return f"a batch of {batch_size} examples{details} does not fit into {space}: {cause}"


def choose_forward_policy(
    micro_batch_counts: Sequence[int],
    budget: MemoryBudget,
    measure: Callable[[MemoryPolicy], MeasuredMemory],
    starts_chunked: bool = False,
) -> ForwardChoice:
    """Compiles with more micro-batches, and then more chunks, until the program fits.

    Args:
      micro_batch_counts: The allowed counts, in ascending order.
      budget: The memory of a device.
      measure: Compiles the program with a policy, or raises ``InexactSplitError``.
      starts_chunked: Whether to skip the policies without chunks, as training had to.
    """
    measure = functools.cache(measure)
    chunk_counts = _CHUNK_COUNTS if starts_chunked else (1, *_CHUNK_COUNTS)
    obstacle = ""
    try:
        result = search_by_extrapolation(micro_batch_counts, chunk_counts, budget, measure)
    except InexactSplitError as error:
        obstacle = str(error)
        result = search_by_extrapolation([1], chunk_counts, budget, measure)
    fits = result.verdict != "too large"
    return ForwardChoice(result.policy, measure(result.policy), fits, obstacle)
