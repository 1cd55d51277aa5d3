"""Drops or pads the undersized batch at the end of an epoch.

Such a batch would cause a recompilation, and might not shard evenly. It must be recognized by its
shape, because an endless source, such as Grain's ``repeat()``, does not mark the end of an epoch. A
batch is *short* if it has fewer examples than an earlier batch whose examples were at least as
long. This allows length bucketing, in which longer sequences come in smaller batches.
"""

import math
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.sharding.batches.samples import resolve_sample_dims


class BatchShape(NamedTuple):
    """A summary of a batch's shapes.

    Attributes:
      sizes: The size of the batch dimension of each array that has one.
      length: The number of elements in one example, summed over these arrays.
    """

    sizes: tuple[int, ...]
    length: int

    @property
    def batch_size(self) -> int:
        """The number of examples, according to the first array."""
        return self.sizes[0]

    @property
    def is_graph(self) -> bool:
        """Whether the arrays differ in size, like nodes and edges. Such a batch is never padded."""
        return len(set(self.sizes)) > 1


class ShortBatchPolicy:
    """The batch sizes seen so far, and the rules for dropping or padding short batches.

    With a Trainer, no batch is dropped if the batch size varies by design, as under a token budget.

    If :meth:`needs_lookahead` holds for a batch, the caller first passes the next batch's shape to
    :meth:`record_lookahead`. :meth:`pad_or_drop` then decides what happens to the batch.

    Args:
      name: The name of the data source, for messages.
      log: Prints a message.

    Attributes:
      sample_dims: The batch dimension of each leaf, as passed to ``make_step``.
      uses_dim_0: Whether to read dim 0 of every leaf instead. A Trainer that finds shared arrays by
        itself sets this, so that a run of jdml 0.9 recognizes its data and drops the same batches.
      multiple: The number of devices over which a batch is sharded.
      is_shard: Whether a batch is only this process's shard of the global batch.
      step_takes: With a Trainer, returns whether its step accepts a given global batch size.
      counts_epochs: Whether the run counts epochs, and so also trains on each epoch's last batch.
      may_repeat: Whether the source may start further epochs by itself.
      size_varies: Whether the batch size was found to vary by design. None disables the detection,
        so that a run started by jdml 0.6 drops the same batches as before.
      may_be_resized: Whether the run has just resumed, possibly with a smaller batch size.
    """

    def __init__(self, name: str, log: Callable[[str], object]) -> None:
        self.sample_dims: PyTree = 0
        self.uses_dim_0 = False
        self.multiple, self.is_shard = 1, False
        self.step_takes: Callable[[int], bool] | None = None
        self.counts_epochs, self.may_repeat = False, True
        self.size_varies: bool | None = False
        self._name, self._log = name, log
        self._has_logged = False
        self.reset_sizes()

    def reset_sizes(self, full: BatchShape | None = None) -> None:
        """Forgets the sizes seen so far; ``full`` is a batch of the new size, if one is known."""
        # Maps each example length (``BatchShape.length``) to the size of a full batch.
        self._size_by_length = {full.length: full.batch_size} if full else {}
        self._surplus = 0  # the number of accepted batches minus the number of dropped ones
        self.may_be_resized = False

    def shard_over(self, num_shards: int, is_local: bool) -> None:
        """Sets the shard count of a global batch, and whether processes pass only local shards."""
        self.is_shard = is_local
        self.multiple = max(1, num_shards // (jax.process_count() if is_local else 1))

    def get_shape(self, batch: PyTree) -> BatchShape:
        """Returns a summary of the batch's shapes."""
        pairs = zip(jax.tree.leaves(batch), self.get_batch_dims(batch), strict=True)
        shapes = [(x.shape, dim) for x, dim in pairs if dim is not None]
        length = sum(math.prod(shape[:dim] + shape[dim + 1 :]) for shape, dim in shapes)
        return BatchShape(tuple(shape[dim] for shape, dim in shapes) or (0,), length)

    def get_batch_dims(self, batch: PyTree) -> list[int | None]:
        """Returns the batch dimension of each leaf."""
        return resolve_sample_dims("step", batch, 0 if self.uses_dim_0 else self.sample_dims)

    def accepts_size(self, batch_size: int) -> bool:
        """Returns whether the step is known to accept this size, regardless of other processes."""
        return self.step_takes is not None and not self.is_shard and self.step_takes(batch_size)

    def needs_lookahead(self, shape: BatchShape) -> bool:
        """Returns whether the next batch is needed to decide if this one ends an epoch."""
        known = self._size_by_length
        is_undecided = self.may_be_resized or self._detects_varying_size
        has_one_size = len(set(known.values())) == 1 and not shape.is_graph
        return is_undecided and has_one_size and 0 < shape.batch_size < max(known.values())

    def record_lookahead(self, shape: BatchShape, following: BatchShape | None) -> None:
        """Classifies a short batch by the ``following`` one, which is None if the epoch ends."""
        if following is None:
            return
        if self.may_be_resized and following.batch_size == shape.batch_size:
            self.reset_sizes()
        elif self._detects_varying_size:
            # In a repeating source, a full batch of the same length follows an epoch's remainder.
            is_remainder = self.may_repeat and self._size_by_length == {
                shape.length: following.batch_size
            }
            self.size_varies = not is_remainder

    def is_last_used(self, shape: BatchShape, following: PyTree | None) -> bool:
        """Returns whether a batch is followed by nothing, or by a remainder that is dropped."""
        if following is None:
            return True
        next_shape = self.get_shape(following)
        is_short = next_shape.length == shape.length and next_shape.batch_size < shape.batch_size
        return is_short and not (self.counts_epochs or self.size_varies)

    @property
    def _detects_varying_size(self) -> bool:
        return self.step_takes is not None and self.size_varies is False

    def pad_or_drop(self, batch: PyTree, shape: BatchShape) -> PyTree | None:
        """Returns the batch, padded with repeated examples if necessary, or None to drop it.

        The first rule that applies decides:

        1. If sizes vary by design, a nonempty batch other than a graph is padded as needed.
        2. A full batch, or a graph that shards evenly, is returned unchanged.
        3. If the run counts epochs, the batch is padded to the full size, unless it is a graph or
           the step accepts its size.
        4. The batch is dropped.

        Raises:
          ValueError: most batches are dropped.
        """
        known, batch_size = self._size_by_length, shape.batch_size
        self.may_be_resized = False
        if self._detects_varying_size and known and batch_size not in known.values():
            # A larger batch, or a new size with longer examples, is taken as variation by design.
            self.size_varies = batch_size > max(known.values()) or shape.length > max(known)
        if self.size_varies and batch_size and not shape.is_graph:
            return self._pad_varying_batch(batch, shape)
        is_divisible = all(size % self.multiple == 0 for size in shape.sizes)
        # A batch that does not shard evenly is compared with batches of all lengths.
        comparable = (
            n for length, n in known.items() if length >= shape.length or not is_divisible
        )
        full_size = max(comparable, default=0)
        # Graphs are bucketed by their numbers of nodes and edges.
        if batch_size >= full_size or (is_divisible and shape.is_graph):
            known[shape.length] = max(batch_size, full_size)
            self._surplus += 1
            return batch
        if self.counts_epochs:
            return (
                batch
                if shape.is_graph or self.accepts_size(batch_size)
                else self._pad(batch, batch_size, full_size)
            )
        self._surplus -= 1
        # Each bucket may end an epoch with a short batch, also just after a resume.
        if self._surplus < -len(known):
            raise ValueError(
                f"the {self._name} gives a batch of {batch_size} examples after batches of "
                f"{full_size}, and most of its batches are that short; keep one batch size for "
                "each length."
            )
        self._log_once(
            f"a batch has {batch_size} of {full_size} examples; such short batches are dropped"
        )
        return None

    def _pad_varying_batch(self, batch: PyTree, shape: BatchShape) -> PyTree:
        """Pads a batch to the smallest size that the step accepts. Usually no padding is needed."""
        known, batch_size = self._size_by_length, shape.batch_size
        known[shape.length] = max(known.get(shape.length, 0), batch_size)
        self._surplus += 1
        # Another process may have a full batch of this length, and all need the same shape.
        # So the fallback is the full size, rounded up to a multiple of the device count.
        default_size = -(-known[shape.length] // self.multiple) * self.multiple
        padded_size = next(
            filter(self.accepts_size, range(batch_size, batch_size + max(known.values()))),
            default_size,
        )
        return batch if padded_size == batch_size else self._pad(batch, batch_size, padded_size)

    def _pad(self, batch: PyTree, batch_size: int, full_size: int) -> PyTree:
        self._log_once(
            f"a batch has {batch_size} of {full_size} examples, which the step cannot shard; such "
            "batches are padded with copies of their examples"
        )
        return self.take_examples(batch, np.arange(full_size) % batch_size)

    def take_examples(self, batch: PyTree, indices: np.ndarray) -> PyTree:
        """Returns a batch of the examples at ``indices``."""
        leaves, structure = jax.tree.flatten(batch)
        pairs = zip(leaves, self.get_batch_dims(batch), strict=True)
        taken = (x if dim is None else x.take(indices, dim) for x, dim in pairs)
        return jax.tree.unflatten(structure, taken)

    def _log_once(self, message: str) -> None:
        if not self._has_logged:
            self._has_logged = True
            self._log(message)

    def state(self) -> dict[str, Any]:
        """Returns the sizes seen so far, so that a resumed run drops the same batches."""
        return {
            "rows": max(self._size_by_length.values(), default=0),
            "sizes": [list(pair) for pair in self._size_by_length.items()],
            "size_varies": self.size_varies,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restores a :meth:`state`. A state without ``sizes`` comes from a run with one shape."""
        self._size_by_length = dict(state.get("sizes", [(sys.maxsize, state["rows"])]))
        self.size_varies, self.may_be_resized = state.get("size_varies"), True
