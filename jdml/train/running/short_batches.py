"""Finds the short batch at the end of an epoch, also if a loader buckets by length."""

import math
import sys
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.sharding.samples import resolve_sample_dims


class ShortBatches:
    """Leaves out a batch with fewer rows than an earlier one whose rows were at least as long.

    A loader that buckets by length may give fewer rows for longer ones, and these are kept, unless
    the devices cannot share them. Short batches are recognized by their shape alone, because an
    endless source, such as Grain's ``repeat()``, does not say where an epoch ends.

    Args:
      name: The source, for messages.
      say: Shows a line.

    Attributes:
      sample_dims: The step's argument of this name.
      multiple: The number of devices that share the rows of a batch.
      takes: If it is set, no batch is left out. It says whether the step takes a short batch with
        so many rows; any other is filled up with copies of its rows.
    """

    def __init__(self, name: str, say: Callable[[str], object]) -> None:
        self.sample_dims: PyTree = 0
        self.multiple = 1
        self.takes: Callable[[int], bool] | None = None
        self._name, self._say = name, say
        self._rows_by_length: dict[int, int] = {}
        self._surplus = 0  # of kept batches over those that were left out
        self._has_said = False

    def for_step(self, batch: PyTree) -> PyTree | None:
        """The batch, or None if it is left out.

        Raises:
          ValueError: most batches are left out.
        """
        dims = resolve_sample_dims("step", batch, self.sample_dims)
        pairs = zip(jax.tree.leaves(batch), dims, strict=True)
        shapes = [(x.shape, dim) for x, dim in pairs if dim is not None]
        sizes = [shape[dim] for shape, dim in shapes] or [0]
        rows = sizes[0]
        length = sum(math.prod(shape[:dim] + shape[dim + 1 :]) for shape, dim in shapes)
        is_shareable = all(size % self.multiple == 0 for size in sizes)
        known = self._rows_by_length.items()
        full = max((n for other, n in known if other >= length or not is_shareable), default=0)
        # Graphs, whose leaves differ in size, are bucketed by their numbers of nodes and edges.
        if rows >= full or (is_shareable and len(set(sizes)) > 1):
            self._rows_by_length[length] = max(rows, full)
            self._surplus += 1
            return batch
        if self.takes is not None:
            # The nodes and edges of a graph refer to each other, so copies would be wrong.
            if len(set(sizes)) > 1 or self.takes(rows):
                return batch
            self._say_once(
                f"a batch has {rows} of {full} rows, which the step cannot divide; such batches "
                "are filled up with copies of their rows"
            )
            return _with_rows(batch, dims, np.arange(full) % rows)
        self._surplus -= 1
        # Each bucket may end an epoch with a short batch, also just after a resume.
        if self._surplus < -len(known):
            raise ValueError(
                f"the {self._name} gives a batch of {rows} rows after batches of {full}, and most "
                "of its batches are that short; keep one batch size for each length."
            )
        self._say_once(f"a batch has {rows} of {full} rows; such short batches are left out")
        return None

    def _say_once(self, line: str) -> None:
        if not self._has_said:
            self._has_said = True
            self._say(line)

    def state(self) -> dict[str, Any]:
        """The sizes seen so far, by which a resumed run leaves out the same batches."""
        sizes = [list(pair) for pair in self._rows_by_length.items()]
        return {"rows": max(self._rows_by_length.values(), default=0), "sizes": sizes}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restores a :meth:`state`. One without ``sizes`` is of a run with a single shape."""
        self._rows_by_length = dict(state.get("sizes", [(sys.maxsize, state["rows"])]))


def _with_rows(batch: PyTree, dims: list[int | None], rows: np.ndarray) -> PyTree:
    leaves, structure = jax.tree.flatten(batch)
    taken = (x if dim is None else x.take(rows, dim) for x, dim in zip(leaves, dims, strict=True))
    return jax.tree.unflatten(structure, taken)
