"""The last way to save memory: a task's loss with its huge arrays in ever more pieces."""

import dataclasses
import functools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jdml.rewrite.pieces.cut import Site, in_pieces, reporting_pieces
from jdml.trainer.task.task import Task

COUNTS = (4, 16, 64, 256)
"""The numbers of pieces that are tried for the largest array; each costs a trace of the loss."""


class Pieces(NamedTuple):
    """A task whose loss has pieces, their number, and its huge arrays."""

    task: Task
    number: int
    sites: Sequence[Site]

    @property
    def cut(self) -> list[str]:
        """A line for each array in pieces; equal layers share one."""
        sites = (x for x in dict.fromkeys(self.sites) if not x.reason)
        return [f"the {x.array} is computed in {x.pieces} pieces" for x in sites]

    @property
    def whole(self) -> list[str]:
        """A line for each huge array that stays whole."""
        sites = (x for x in dict.fromkeys(self.sites) if x.reason)
        return [f"the {x.array} cannot be computed in pieces, because {x.reason}" for x in sites]


class PieceChoices:
    """Yields the task in ever more pieces, as long as that changes it; each is traced once."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._with = functools.cache(self._traced)

    def __iter__(self) -> Iterator[Pieces]:
        before: list[str] = []
        for pieces in map(self._with, COUNTS):
            if not pieces.sites:
                return
            if pieces.cut != before:
                yield pieces
            before = pieces.cut

    @property
    def advice(self) -> str:
        """For a message that nothing fits: the largest arrays that stay whole, and why."""
        return "".join(f". {x[0].upper()}{x[1:]}" for x in self._with(COUNTS[0]).whole)

    def _traced(self, count: int) -> Pieces:
        task, sites = self._task, list[Site]()
        _ = dataclasses.replace(task, loss=reporting_pieces(task.loss, count, sites.extend)).jaxpr
        return Pieces(dataclasses.replace(task, loss=in_pieces(task.loss, count)), count, sites)
