"""Finds the numbers of chunks that are worth trying for a task's loss.

Chunking (``jdml.compiler.loss_passes.chunking``) computes a huge intermediate array, such as the
logits of a large vocabulary, one chunk at a time. The planner uses it if rematerialization and
micro-batches are slower, or do not save enough memory.
"""

import functools
from collections.abc import Iterator
from typing import NamedTuple

from jdml.compiler.gradient_passes.auto_sharding.partitioning import MIN_HOISTED_ITERATIONS
from jdml.compiler.loss_passes.chunking.transform import ChunkingSite, chunk_and_report
from jdml.compiler.task import LossTask, PureLoss
from jdml.tracing.trace_cache import with_cached_traces

CHUNK_COUNTS = (4, 16, 64, 256)
"""The numbers of chunks to try for the largest array. Each costs one trace of the loss."""

FASTEST_CHUNK_COUNT = MIN_HOISTED_ITERATIONS
"""The count to try if chunks may save time. With fewer, FSDP gathers the weight for every chunk."""


class ChunkedLoss(NamedTuple):
    """A loss in chunks, for the cost models, and the distinct huge arrays that the pass found."""

    loss: PureLoss
    sites: list[ChunkingSite]


class ChunkChoices:
    """An iterable of increasing chunk counts, skipping counts that change nothing further."""

    def __init__(self, task: LossTask) -> None:
        self._task = task
        self.get_chunked = functools.cache(self._chunk)

    def __iter__(self) -> Iterator[int]:
        previous: list[str] = []
        for count in CHUNK_COUNTS:
            if not self.get_chunked(count).sites:  # The loss has no huge array.
                return
            # The messages have each array's actual number of chunks, which its shape may limit.
            chunked = self._describe_chunked(count)
            if chunked != previous:
                yield count
            previous = chunked

    def has_chunks(self, count: int) -> bool:
        """Checks whether any array of the loss can be computed in chunks."""
        return bool(self._describe_chunked(count))

    def describe(self, count: int) -> tuple[str, ...]:
        """Returns a message per huge array on how it is chunked; identical layers share one."""
        if count == 1:
            return ()
        return (*self._describe_chunked(count), *self._describe_unchunked(count))

    @property
    def advice(self) -> str:
        """Sentences for an out-of-memory error on the arrays that cannot be chunked, and why."""
        sentences = ""
        for line in self._describe_unchunked(CHUNK_COUNTS[0]):
            sentences += f". {line[0].upper()}{line[1:]}"
        return sentences

    def _describe_chunked(self, count: int) -> list[str]:
        lines = []
        for site in self.get_chunked(count).sites:
            if not site.reason:  # A reason says why the array cannot be chunked.
                lines.append(f"the {site.array} is computed in {site.num_chunks} chunks")
        return lines

    def _describe_unchunked(self, count: int) -> list[str]:
        lines = []
        for site in self.get_chunked(count).sites:
            if site.reason:
                lines.append(
                    f"the {site.array} cannot be computed in chunks, because {site.reason}"
                )
        return lines

    def _chunk(self, count: int) -> ChunkedLoss:
        sites: list[ChunkingSite] = []
        loss = with_cached_traces(chunk_and_report(self._task.loss, count, sites.extend))
        _ = self._task.replace(loss=loss).jaxpr  # Tracing fills `sites`.
        return ChunkedLoss(loss, list(dict.fromkeys(sites)))
