"""Tells the short batch at the end of an epoch from batches whose size is meant to vary."""

import math
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.sharding.samples import resolve_sample_dims


class BatchShape(NamedTuple):
    """The size of the batch dimension of each array that has one, and the elements of one row."""

    sizes: tuple[int, ...]
    length: int

    @property
    def batch_size(self) -> int:
        """The number of examples, by the first array."""
        return self.sizes[0]

    @property
    def is_graph(self) -> bool:
        """Whether the arrays differ in size, as nodes and edges do; no row can then be copied."""
        return len(set(self.sizes)) > 1


class ShortBatchPolicy:
    """Leaves out or fills up a batch with fewer rows than one whose rows were at least as long.

    Short batches are recognized by their shapes, because an endless source, such as Grain's
    ``repeat()``, does not say where an epoch ends. In a Trainer, a source whose batch size varies
    for any other reason, as under a token budget, loses no batch.

    Args:
      name: The source, for messages.
      say: Shows a line.

    Attributes:
      sample_dims: The step's argument of this name.
      multiple: The number of devices that share the rows of a batch.
      is_shard: Whether a batch holds only this process's rows of the global one.
      step_takes: For a Trainer, whether its step takes a global batch of a given number of rows.
      counts_epochs: Whether the last batch of an epoch is trained on too.
      may_repeat: Whether the source may begin further epochs by itself.
      size_varies: Whether the source has shown that; None in a run that jdml 0.6 has started,
        which leaves out the same batches as before.
      may_be_resized: Whether the run has just resumed, perhaps with a smaller batch size.
    """

    def __init__(self, name: str, log: Callable[[str], object]) -> None:
        self.sample_dims: PyTree = 0
        self.multiple, self.is_shard = 1, False
        self.step_takes: Callable[[int], bool] | None = None
        self.counts_epochs, self.may_repeat = False, True
        self.size_varies: bool | None = False
        self._name, self._log = name, log
        self._has_logged = False
        self.reset_sizes()

    def reset_sizes(self, full: BatchShape | None = None) -> None:
        """Forgets the sizes seen so far; ``full`` is a batch of the new size, if one is known."""
        self._size_by_length = {full.length: full.batch_size} if full else {}
        self._surplus = 0  # of kept batches over those that were left out
        self.may_be_resized = False

    def shard_over(self, num_shards: int, is_local: bool) -> None:
        """Notes the shards of a global batch, and whether each process passes only its rows."""
        self.is_shard = is_local
        self.multiple = max(1, num_shards // (jax.process_count() if is_local else 1))

    def get_shape(self, batch: PyTree) -> BatchShape:
        """The sizes of a batch."""
        pairs = zip(jax.tree.leaves(batch), self.get_batch_dims(batch), strict=True)
        shapes = [(x.shape, dim) for x, dim in pairs if dim is not None]
        length = sum(math.prod(shape[:dim] + shape[dim + 1 :]) for shape, dim in shapes)
        return BatchShape(tuple(shape[dim] for shape, dim in shapes) or (0,), length)

    def get_batch_dims(self, batch: PyTree) -> list[int | None]:
        """The batch dimension of each leaf."""
        return resolve_sample_dims("step", batch, self.sample_dims)

    def accepts_size(self, batch_size: int) -> bool:
        """Whether the step is known to take this number of rows, whatever other processes have."""
        return self.step_takes is not None and not self.is_shard and self.step_takes(batch_size)

    def needs_lookahead(self, shape: BatchShape) -> bool:
        """Whether only the next batch can tell if this one is the rest of an epoch."""
        known = self._size_by_length
        is_open = self.may_be_resized or self._detects_varying_size
        has_one_size = len(set(known.values())) == 1 and not shape.is_graph
        return is_open and has_one_size and 0 < shape.batch_size < max(known.values())

    def record_lookahead(self, shape: BatchShape, following: BatchShape | None) -> None:
        """Takes note of the batch after a short one; None stands for the end of the epoch."""
        if following is None:
            return
        if self.may_be_resized and following.batch_size == shape.batch_size:
            self.reset_sizes()
        elif self._detects_varying_size:
            # A repeating source follows the rest of an epoch with a full batch of the same length.
            is_rest = self.may_repeat and self._size_by_length == {
                shape.length: following.batch_size
            }
            self.size_varies = not is_rest

    @property
    def _detects_varying_size(self) -> bool:
        return self.step_takes is not None and self.size_varies is False

    def pad_or_drop(self, batch: PyTree, shape: BatchShape) -> PyTree | None:
        """The batch, perhaps filled up with copies of its rows; or None if it is left out.

        Raises:
          ValueError: most batches are left out.
        """
        known, rows = self._size_by_length, shape.batch_size
        self.may_be_resized = False
        if self._detects_varying_size and known and rows not in known.values():
            self.size_varies = rows > max(known.values()) or shape.length > max(known)
        if self.size_varies and rows and not shape.is_graph:
            return self._pad_varying_batch(batch, shape)
        is_shareable = all(size % self.multiple == 0 for size in shape.sizes)
        comparable = (n for other, n in known.items() if other >= shape.length or not is_shareable)
        full = max(comparable, default=0)
        # Graphs are bucketed by their numbers of nodes and edges.
        if rows >= full or (is_shareable and shape.is_graph):
            known[shape.length] = max(rows, full)
            self._surplus += 1
            return batch
        if self.counts_epochs:
            return (
                batch if shape.is_graph or self.accepts_size(rows) else self._pad(batch, rows, full)
            )
        self._surplus -= 1
        # Each bucket may end an epoch with a short batch, also just after a resume.
        if self._surplus < -len(known):
            raise ValueError(
                f"the {self._name} gives a batch of {rows} rows after batches of {full}, and most "
                "of its batches are that short; keep one batch size for each length."
            )
        self._log_once(f"a batch has {rows} of {full} rows; such short batches are left out")
        return None

    def _pad_varying_batch(self, batch: PyTree, shape: BatchShape) -> PyTree:
        """The batch with the fewest added rows that the step needs, usually none."""
        known, rows = self._size_by_length, shape.batch_size
        known[shape.length] = max(known.get(shape.length, 0), rows)
        self._surplus += 1
        # Another process may have a full batch of this length, and all need the same shape.
        usual = -(-known[shape.length] // self.multiple) * self.multiple
        needed = next(filter(self.accepts_size, range(rows, rows + max(known.values()))), usual)
        return batch if needed == rows else self._pad(batch, rows, needed)

    def _pad(self, batch: PyTree, batch_size: int, full_size: int) -> PyTree:
        self._log_once(
            f"a batch has {batch_size} of {full_size} rows, which the step cannot divide; such batches "
            "are filled up with copies of their rows"
        )
        return self.take_examples(batch, np.arange(full_size) % batch_size)

    def take_examples(self, batch: PyTree, indices: np.ndarray) -> PyTree:
        """The batch of the rows with these indices."""
        leaves, structure = jax.tree.flatten(batch)
        pairs = zip(leaves, self.get_batch_dims(batch), strict=True)
        taken = (x if dim is None else x.take(indices, dim) for x, dim in pairs)
        return jax.tree.unflatten(structure, taken)

    def _log_once(self, message: str) -> None:
        if not self._has_logged:
            self._has_logged = True
            self._log(message)

    def state(self) -> dict[str, Any]:
        """The sizes seen so far, by which a resumed run leaves out the same batches."""
        return {
            "rows": max(self._size_by_length.values(), default=0),
            "sizes": [list(pair) for pair in self._size_by_length.items()],
            "size_varies": self.size_varies,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restores a :meth:`state`. One without ``sizes`` is of a run with a single shape."""
        self._size_by_length = dict(state.get("sizes", [(sys.maxsize, state["rows"])]))
        self.size_varies, self.may_be_resized = state.get("size_varies"), True
