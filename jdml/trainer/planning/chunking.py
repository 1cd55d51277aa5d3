"""The last way to save memory: a task's loss with its huge arrays in ever more pieces."""

import functools
from collections.abc import Iterator

from jdml.rewrite.chunking.transform import ChunkingSite, chunk_and_report
from jdml.trainer.task.task import Task

CHUNK_COUNTS = (4, 16, 64, 256)
"""The numbers of pieces that are tried for the largest array; each costs a trace of the loss."""


class ChunkChoices:
    """Yields ever larger numbers of pieces, as long as they change the task's loss."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._sites = functools.cache(self._find_sites)

    def __iter__(self) -> Iterator[int]:
        before: list[str] = []
        for count in CHUNK_COUNTS:
            if not self._sites(count):
                return
            if (cut := self._describe_chunked(count)) != before:
                yield count
            before = cut

    def describe(self, count: int) -> tuple[str, ...]:
        """What so many pieces do to each huge array; equal layers share a line."""
        return (
            (*self._describe_chunked(count), *self._describe_unchunked(count)) if count > 1 else ()
        )

    @property
    def advice(self) -> str:
        """For a message that nothing fits: the largest arrays that stay whole, and why."""
        return "".join(
            f". {x[0].upper()}{x[1:]}" for x in self._describe_unchunked(CHUNK_COUNTS[0])
        )

    def _describe_chunked(self, count: int) -> list[str]:
        sites = (x for x in self._sites(count) if not x.reason)
        return [f"the {x.array} is computed in {x.num_chunks} pieces" for x in sites]

    def _describe_unchunked(self, count: int) -> list[str]:
        sites = (x for x in self._sites(count) if x.reason)
        return [f"the {x.array} cannot be computed in pieces, because {x.reason}" for x in sites]

    def _find_sites(self, count: int) -> list[ChunkingSite]:
        sites: list[ChunkingSite] = []
        _ = self._task.replace(loss=chunk_and_report(self._task.loss, count, sites.extend)).jaxpr
        return list(dict.fromkeys(sites))
