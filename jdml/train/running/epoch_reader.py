"""Reads the source epoch after epoch. ``loaders`` saves its position."""

import contextlib
import copy
import itertools
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from jdml._typing import PyTree
from jdml.runtime import fingerprint
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.user_mesh.caller import call_in_callers_mesh
from jdml.train.running import torch_order, used_iterators
from jdml.train.running.batch_arrays import as_arrays, copy_buffers
from jdml.train.running.batch_sizes import BatchSizes, drop_examples, get_sizes
from jdml.train.running.random_states import RandomStates
from jdml.train.running.shuffle_buffers import has_shuffle_buffer
from jdml.train.running.source_epochs import SourceEpochs
from jdml.train.running.sources import (
    BatchFingerprint,
    fingerprint_batch,
    get_epoch_length,
    is_from,
    is_list,
    may_end_with_other_size,
)


class PeekedBatch(NamedTuple):
    """A batch that was read ahead (None at the end of an epoch), and the source state before it."""

    batch: PyTree | None
    position: Any


class EpochReader:
    """An iterator over a source's batches that repeats it for each epoch, and can seek in it.

    Each epoch calls ``iter(source)``, and iteration stops when an epoch is empty. Unless the run
    counts epochs, a Grain source is read only once, because Grain has ``repeat`` and
    ``num_epochs``.

    A batch passes through three methods. ``_read_next`` fetches it, after discarding the batches
    that a resume must skip. ``_next_in_epoch`` copies and counts it. ``__next__`` returns it, or
    starts the next epoch if there was none.

    Attributes:
      source, name, length: The iterable, its class name, and its number of batches per epoch.
      read: Converts one of its batches to arrays.
      kind: The resume mechanism: ``"state_dict"``, Grain's ``"get_state"``, an ``"index"`` into a
        sequence, or ``"plain"`` for rereading.
      first: The fingerprint of the current epoch's first batch, if known.
      start: For a stream or a Grain iterator, a checksum of its state when it was passed in.
      is_private: Whether training is differentially private, so that checkpoints must not contain
        checksums of examples.
      notes: Messages for the user that have not been printed yet.
      sample_dims: The batch dimension of each leaf, as passed to ``make_step``.
      counts_epochs: Whether the run counts epochs, so that Grain is repeated too.
      sizes: The batch sizes so far.
      random_states: The states of the generators from which the current epoch has started.
      use: For an iterator such as a generator, how far it has been read; otherwise None.
      saved_batch_sizes: The global batch sizes before a resume, if the checkpoint has them.
    """

    def __init__(self, source: Any, read: Callable[[Any], PyTree] = as_arrays) -> None:
        self.source, self.name, self.read = source, type(source).__name__, read
        self._source_epochs = SourceEpochs(source)
        self.length = get_epoch_length(source)
        self.first: BatchFingerprint | None = None
        self.start, self.is_private = "", False
        self.sample_dims: PyTree = 0
        self.counts_epochs = False
        self.random_states = RandomStates(source)
        self._epoch = 0
        self._num_in_epoch = 0  # batches read in this epoch
        self._num_to_skip = 0  # batches that a resumed source must still reread and discard
        self._num_examples = 0  # examples read in this epoch
        self._examples_to_skip = 0  # in the next batch, after the batch size has changed
        self._peeked: PeekedBatch | None = None  # read from the source, but not yet counted
        self._last_batch: PyTree = None  # kept for its fingerprint, and to put it back
        # The native state that was loaded into the source, until the next batch is read.
        self._restored_state: Any = None
        self._iterator: Any = None  # None if the next read must call iter(source)
        self._is_iterator_new = False  # whether nothing was read from it yet
        self._torch_order = torch_order.TorchOrder(source)
        self.notes: list[str] = []
        self.saved_batch_sizes: set[int] = set()
        self._has_state_dict = hasattr(source, "state_dict") and hasattr(source, "load_state_dict")
        self._has_buffer = self._has_state_dict and has_shuffle_buffer(source)
        # A loader with state_dict applies a loaded state in iter(), so that call has to wait.
        if self._has_state_dict:
            self.kind = "plain" if self._has_buffer else "state_dict"
        else:
            self._begin_epoch()
            is_sequence = isinstance(source, Sequence) and not hasattr(source, "set_epoch")
            self.kind = "index" if is_sequence else "plain"
            if hasattr(self._iterator, "get_state"):
                self.kind = "get_state"
        is_stream = self.kind == "state_dict" and self.length is None
        if is_stream or (self.kind == "get_state" and self._iterator is source):
            self.start = fingerprint.summary({"state": repr(self._get_source_state())})
        self.sizes = BatchSizes(self.length in (None, sys.maxsize) or self.kind == "get_state")
        self.use: used_iterators.IteratorUse | None = None
        if self.kind == "plain" and used_iterators.cannot_rewind(source):
            self.use = used_iterators.get_use(source)
            if self.use.unused is not None:
                self._peeked = PeekedBatch(self.use.unused, None)

    @property
    def has_fixed_order(self) -> bool:
        """Whether two readings of an epoch are known to give the examples in the same order."""
        if self.kind in ("index", "get_state") or is_from(self.source, "datasets"):
            return True
        return self.kind == "plain" and self._torch_order.is_known

    @property
    def has_saved_order(self) -> bool:
        """Whether that order is also the saved run's. A stream's shuffle may have no seed."""
        return self.has_fixed_order and not self._has_buffer

    @property
    def epochs_read(self) -> float | None:
        """The fractional number of epochs read, or None if the source is unsized or endless."""
        if not self.length or self.length == sys.maxsize:
            return None
        return self._epoch + self._num_in_epoch / self.length

    def find_short_batches(self) -> tuple[int, int] | None:
        """Returns the length of an epoch that may end with a short batch, and the batches left."""
        if not self.length or self.length == sys.maxsize:
            return None
        left = self.length - self._num_in_epoch
        return (self.length, left) if may_end_with_other_size(self.source) else None

    def __next__(self) -> PyTree:
        batch = self._next_in_epoch()
        if batch is None and (self.counts_epochs or self.kind != "get_state"):
            batch = self._first_of_next_epoch()
        if batch is None:
            raise StopIteration
        if self._epoch == 0 and self._source_epochs.note:
            self.notes.append(self._source_epochs.note)
            self._source_epochs.note = ""
        self._restored_state = None
        if self.use is not None:
            self.use.first, self.use.count = self.first, self._num_in_epoch
        return batch

    def _first_of_next_epoch(self) -> PyTree | None:
        previous_counts = self._epoch, self._num_in_epoch, self._num_examples
        previous_order = self._torch_order.record, self.random_states.record
        self.start_epoch(self._epoch + 1)
        if (batch := self._next_in_epoch()) is None:
            self._epoch, self._num_in_epoch, self._num_examples = previous_counts
            self._torch_order.record, self.random_states.record = previous_order
        elif self._epoch == 1 and not self.counts_epochs:
            if self.epochs_read is None:  # otherwise the progress shows the epoch
                self.notes.append("the batches have ended, and start again for each epoch")
        elif self._epoch == 1 and self.kind == "get_state":
            remedy = "IndexSampler(shuffle=True, num_epochs=None)"
            if hasattr(self.source, "batch"):  # a dataset, and not a DataLoader
                remedy = "shuffle().repeat().batch()"
            self.notes.append(
                f"the {self.name} has the same order in each epoch; to reshuffle, use {remedy} "
                "and pass steps_per_epoch="
            )
        return batch

    def start_epoch(self, epoch: int, order: dict[str, Any] | None = None) -> None:
        """Seeks to the first batch of an epoch; ``order`` is a record of ``TorchOrder``."""
        is_same_order = order is None or order == self._torch_order.given
        # A source may shuffle in each iter(), so an iterator that is still unused is kept.
        if (self._epoch, self._num_in_epoch) == (epoch, 0) and is_same_order:
            return
        if self.use is not None and self._peeked is not None:  # It cannot be read again.
            return
        self._epoch = epoch
        self._torch_order.given = order
        self.reopen_epoch()

    def reopen_epoch(self) -> None:
        """Starts the current epoch again, with a new iterator."""
        if self._peeked is not None:  # iter() may continue where the source has stopped
            self._set_source_state(self._peeked.position)
        self._num_in_epoch = self._num_examples = self._num_to_skip = 0
        self._restored_state = self._peeked = None
        self._torch_order.repeat(self._torch_order.given)
        self._begin_epoch()

    def _begin_epoch(self) -> None:
        source = self.source
        if self._epoch:
            self._source_epochs.set_epoch(self._epoch)
        self._torch_order.before_iter()
        self._iterator = source
        if isinstance(source, Iterable):
            with contextlib.nullcontext() if is_list(source) else self.random_states.stage("iter"):
                self._iterator = call_in_callers_mesh(iter, source)
        self._is_iterator_new = True
        # iter() may have rewound a source that is its own iterator, so load its state again.
        if self._iterator is source and self._restored_state is not None:
            source.load_state_dict(copy.deepcopy(self._restored_state))

    def _next_in_epoch(self) -> PyTree | None:
        """Returns a copy of the epoch's next batch that is not empty; None at its end."""
        while (batch := self._read_next()) is not None:
            batch = self._last_batch = copy_buffers(batch)
            if self._num_in_epoch == 0 and not is_list(self.source):
                self.first = self.fingerprint(batch)
            dims = self.get_batch_dims(batch)
            sizes = get_sizes(batch, dims)
            self._count_batch(sizes[0] if sizes else 0)
            if num_consumed := self._examples_to_skip:
                self._examples_to_skip = 0
                return drop_examples(batch, dims, num_consumed)
            if any(sizes) or not sizes:
                break
        return batch

    def _count_batch(self, size: int) -> None:
        self.sizes.add(size, starts_epoch=self._num_in_epoch == 0)
        self._num_in_epoch += 1
        self._num_examples += size

    def get_batch_dims(self, batch: PyTree) -> list[int | None]:
        """Returns the batch dimension of each leaf."""
        return resolve_sample_dims("step", batch, self.sample_dims)

    def _read_next(self) -> PyTree | None:
        """Returns the source's next batch as arrays, or None at the end of its epoch."""
        self.skip_to_position()
        if self._peeked is not None:
            return self._fetch()
        return self.read(self._fetch())

    def skip_to_position(self) -> Any:
        """Discards the batches before a restored position, and returns the last one, if any."""
        skipped = None
        while self._num_to_skip:
            skipped = self._fetch()
            self._num_to_skip = 0 if skipped is None else self._num_to_skip - 1
        return skipped

    def _fetch(self) -> Any:
        """Returns the peeked batch, or else the iterator's next one as it is."""
        if (peeked := self._peeked) is not None:
            self._peeked = None
            if self.use is not None:
                self.use.unused = None
            return peeked.batch
        if self._iterator is None:
            self._begin_epoch()
        self._restored_state = None
        notes_order = self._is_iterator_new and self.kind == "plain"
        self._is_iterator_new = False
        if not notes_order:
            return call_in_callers_mesh(next, self._iterator, None)
        self._torch_order.before_first_batch()
        with self.random_states.stage("next"):
            batch = call_in_callers_mesh(next, self._iterator, None)
        self._torch_order.after_first_batch()
        return batch

    def peek(self) -> PyTree | None:
        """Returns the next batch without consuming it, or None at the end of the epoch."""
        if self._peeked is None:
            position = self._get_source_state()
            self._peeked = PeekedBatch(self._read_next(), position)
            if self.use is not None:
                self.use.unused = self._peeked.batch
        return self._peeked.batch

    def fingerprint(self, batch: Any) -> BatchFingerprint:
        """Returns the fingerprint of a batch, without checksums if training is private."""
        batch = self.read(batch)
        result = fingerprint_batch(batch, self.get_batch_dims(batch))
        return result._replace(digest="", checksum="") if self.is_private else result

    def _get_source_state(self) -> Any:
        """Returns a copy of the source's native state, or None if it has none."""
        if self._peeked is not None:
            return self._peeked.position
        # After a restore, an IterableDataset reports its old state until its next batch.
        position = self._restored_state
        if position is None and self.kind == "get_state":
            position = self._iterator.get_state()
        elif position is None and self.kind == "state_dict":
            position = self.source.state_dict()
        elif self.kind == "index":
            position = self._num_in_epoch
        return copy.deepcopy(position)

    def _set_source_state(self, position: Any) -> None:
        self._restored_state = position
        if position is None:
            return
        self._peeked = None
        if self.kind == "index":
            self._iterator = itertools.islice(self.source, position, None)
        elif self.kind == "get_state":
            self._iterator.set_state(copy.deepcopy(position))
        else:
            self.source.load_state_dict(copy.deepcopy(position))
            self._iterator = None
