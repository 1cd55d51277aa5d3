"""The last way to save memory: a task's loss with its huge arrays in ever more pieces."""

import functools
from collections.abc import Iterator

from jdml.rewrite.pieces.cut import Site, reporting_pieces
from jdml.trainer.task.task import Task

COUNTS = (4, 16, 64, 256)
"""The numbers of pieces that are tried for the largest array; each costs a trace of the loss."""


class PieceChoices:
    """Yields ever larger numbers of pieces, as long as they change the task's loss."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._sites = functools.cache(self._traced_sites)

    def __iter__(self) -> Iterator[int]:
        before: list[str] = []
        for count in COUNTS:
            if not self._sites(count):
                return
            if (cut := self._on_cut_arrays(count)) != before:
                yield count
            before = cut

    def lines(self, count: int) -> tuple[str, ...]:
        """What so many pieces do to each huge array; equal layers share a line."""
        return (*self._on_cut_arrays(count), *self._on_whole_arrays(count)) if count > 1 else ()

    @property
    def advice(self) -> str:
        """For a message that nothing fits: the largest arrays that stay whole, and why."""
        return "".join(f". {x[0].upper()}{x[1:]}" for x in self._on_whole_arrays(COUNTS[0]))

    def _on_cut_arrays(self, count: int) -> list[str]:
        sites = (x for x in self._sites(count) if not x.reason)
        return [f"the {x.array} is computed in {x.pieces} pieces" for x in sites]

    def _on_whole_arrays(self, count: int) -> list[str]:
        sites = (x for x in self._sites(count) if x.reason)
        return [f"the {x.array} cannot be computed in pieces, because {x.reason}" for x in sites]

    def _traced_sites(self, count: int) -> list[Site]:
        sites: list[Site] = []
        _ = self._task.replace(loss=reporting_pieces(self._task.loss, count, sites.extend)).jaxpr
        return list(dict.fromkeys(sites))
