"""Finds the numbers of chunks that are worth trying for a task's loss.

Chunking (``jdml.rewrite.chunking``) computes a huge intermediate array, such as the logits of a
large vocabulary, one slice at a time. The planner uses it as a last resort, when rematerialization
and micro-batches do not save enough memory.
"""

import functools
from collections.abc import Iterator

from jdml.compiler.task import LossTask
from jdml.rewrite.chunking.transform import ChunkingSite, chunk_and_report

CHUNK_COUNTS = (4, 16, 64, 256)
"""The numbers of chunks to try for the largest array. Each costs one trace of the loss."""


class ChunkChoices:
    """An iterable of increasing chunk counts, skipping counts that change nothing further."""

    def __init__(self, task: LossTask) -> None:
        self._task = task
        self._sites = functools.cache(self._find_sites)

    def __iter__(self) -> Iterator[int]:
        previous: list[str] = []
        for count in CHUNK_COUNTS:
            if not self._sites(count):
                return
            if (chunked := self._describe_chunked(count)) != previous:
                yield count
            previous = chunked

    def describe(self, count: int) -> tuple[str, ...]:
        """Returns a message per huge array on how it is chunked; identical layers share one."""
        return (
            (*self._describe_chunked(count), *self._describe_unchunked(count)) if count > 1 else ()
        )

    @property
    def advice(self) -> str:
        """Sentences for an out-of-memory error on the arrays that cannot be chunked, and why."""
        return "".join(
            f". {x[0].upper()}{x[1:]}" for x in self._describe_unchunked(CHUNK_COUNTS[0])
        )

    def _describe_chunked(self, count: int) -> list[str]:
        sites = (x for x in self._sites(count) if not x.reason)
        return [f"the {x.array} is computed in {x.num_chunks} chunks" for x in sites]

    def _describe_unchunked(self, count: int) -> list[str]:
        sites = (x for x in self._sites(count) if x.reason)
        return [f"the {x.array} cannot be computed in chunks, because {x.reason}" for x in sites]

    def _find_sites(self, count: int) -> list[ChunkingSite]:
        """Traces the chunked loss, and returns the distinct huge arrays that it reports."""
        sites: list[ChunkingSite] = []
        _ = self._task.replace(loss=chunk_and_report(self._task.loss, count, sites.extend)).jaxpr
        return list(dict.fromkeys(sites))
