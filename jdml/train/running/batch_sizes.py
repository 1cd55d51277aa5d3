"""Counts the examples of a loader's batches, and notices if their number varies by design."""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jdml._typing import PyTree


def get_sizes(batch: PyTree, dims: Sequence[int | None]) -> list[int]:
    """Returns the size of each array's batch dim. They differ for a graph's nodes and edges."""
    pairs = zip(jax.tree.leaves(batch), dims, strict=True)
    return [np.shape(x)[dim] for x, dim in pairs if dim is not None]


def drop_examples(batch: PyTree, dims: Sequence[int | None], count: int) -> PyTree:
    """Returns a batch without its first ``count`` examples."""
    leaves, structure = jax.tree.flatten(batch)
    for index, dim in enumerate(dims):
        if dim is not None:
            leaves[index] = leaves[index].take(np.arange(count, leaves[index].shape[dim]), dim)
    return jax.tree.unflatten(structure, leaves)


class BatchSizes:
    """The batch sizes of a source so far. A resume needs them to tell a new size from a shuffle.

    Attributes:
      largest: The size of a full batch.
      varies: Whether other batches than an epoch's last have other sizes, as under a token budget.
      may_repeat: Whether the source may start further epochs by itself.
    """

    def __init__(self, may_repeat: bool) -> None:
        self.may_repeat = may_repeat
        self.varies = False
        self.largest = self._previous = 0

    def add(self, size: int, starts_epoch: bool) -> None:
        """Records the size of the next batch."""
        if self.largest and not starts_epoch:
            follows_full_batch = size <= self._previous == self.largest
            follows_remainder = self.may_repeat and size == self.largest
            self.varies |= not (follows_full_batch or follows_remainder)
        self.largest = max(self.largest, size)
        self._previous = size

    def reset(self, size: int) -> None:
        """Forgets the earlier sizes, after the user has changed the batch size."""
        self.largest = self._previous = size

    def state(self) -> dict[str, Any]:
        return {"rows": self.largest, "size_varies": self.varies}

    def restore(self, state: Mapping[str, Any]) -> None:
        self.reset(state["rows"])
        self.varies = state["size_varies"]
