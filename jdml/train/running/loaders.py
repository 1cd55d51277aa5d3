"""Wraps data loaders and other iterables so that their position can be saved and restored.

The training loop needs ``next(data)``, ``data.state()`` and ``data.restore(state)``.
:func:`make_resumable` provides this interface for functions, lists, Grain, Hugging Face's
``IterableDataset`` and torchdata's ``StatefulDataLoader``, without importing those libraries.

The user's iterable is called the *source*. A saved *position* has one entry per process, with the
epoch, the numbers of batches and examples read, and the source's native state if it has one. In an
entry, ``position`` and ``arrays`` encode that native state, and ``rows`` is the largest batch size.
A stream with a shuffle buffer adds ``ends_epoch`` after its last batch, when the buffer is empty.
"""

import base64
import copy
import itertools
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from typing import Any, Literal, NamedTuple

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.runtime import fingerprint
from jdml.runtime.messages import all_gather
from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import CheckpointWarning
from jdml.sharding.multihost.arrays import compute_checksum, is_global
from jdml.sharding.user_mesh.caller import call_in_callers_mesh
from jdml.train.running.batch_arrays import as_arrays, copy_buffers
from jdml.train.running.numbered_batches import NumberedBatches, check_batch_function
from jdml.train.running.short_batches import ShortBatchPolicy
from jdml.train.running.shuffle_buffers import find_shuffle_buffer_size, warn_of_lost_buffer
from jdml.train.running.source_epochs import SourceEpochs
from jdml.train.running.sources import (
    BatchFingerprint,
    fingerprint_batch,
    forget_loaded_state,
    get_epoch_length,
    is_list,
)
from jdml.train.saving.pack import pack, unpack

FORMAT = "jdml.loader.2"
"""The format of a saved position. Version 1 lacks the example count and the fingerprints."""

IfResharded = Literal["refuse", "restart", "continue"]

_CONTINUE_HINT = (
    " All had the same position; if_resharded='continue' resumes from it, which is exact if each "
    "process takes every n-th example of a shared order, and the global batch keeps its size."
)
_CANNOT_CONTINUE_HINT = (
    " if_resharded='continue' is not possible, because the processes had different positions, as "
    "when their shards differ in size and only some leave out a short batch."
)


def make_resumable(batches: Any, read: Callable[[Any], PyTree] | None = None) -> Any:
    """Returns ``batches`` as an iterator with ``state()`` and ``restore()``.

    ``read`` converts each batch of a loader or of a function to arrays.
    """
    if all(hasattr(batches, name) for name in ("__next__", "state", "restore")):
        return batches
    if callable(batches):
        check_batch_function(batches)
        return NumberedBatches(
            batches if read is None else lambda number: read(call_in_callers_mesh(batches, number))
        )
    is_iterable = isinstance(batches, Iterable) or hasattr(batches, "__next__")
    if not is_iterable or isinstance(batches, str | Mapping):
        is_indexable = not is_iterable and hasattr(batches, "__getitem__")
        hint = " If it has batches by number, pass lambda step: batches[step % len(batches)]."
        raise ValueError(
            f"run: batches is a {type(batches).__name__}; pass a data loader, an iterable of "
            "batches, or a function from a step's number to its batch."
            + (hint if is_indexable else "")
        )
    return ResumableLoader(batches, read or as_arrays)


class _PeekedBatch(NamedTuple):
    """A batch that was read ahead (None at the end of an epoch), and the source state before it."""

    batch: PyTree | None
    position: Any


class ResumableLoader:
    """An iterator over a source's batches that repeats it for each epoch and can be checkpointed.

    Each epoch calls ``iter(source)``, and iteration stops when an epoch is empty. Unless the run
    counts epochs, a Grain source is read only once, because Grain has ``repeat`` and
    ``num_epochs``. A source without a native state is resumed by rereading and skipping the
    consumed batches of its epoch.

    A batch passes through three methods. ``_read_next`` fetches it, after discarding the batches
    that a resume must skip. ``_next_in_epoch`` counts it, and pads or drops it if it is short.
    ``__next__`` returns it, or starts the next epoch if there was none.

    Attributes:
      source, name, length: The iterable, its class name, and its number of batches per epoch.
      kind: The resume mechanism: ``"state_dict"``, Grain's ``"get_state"``, an ``"index"`` into a
        sequence, or ``"plain"`` for rereading.
      first: The fingerprint of the current epoch's first batch, if known.
      start: For a stream or a Grain iterator, a checksum of its state when it was passed in.
      is_private: Whether training is differentially private, so that checkpoints must not contain
        checksums of examples.
      notes: Messages for the user that have not been printed yet.
      short_batches: Decides whether undersized batches are dropped or padded.
      saved_batch_sizes: The global batch sizes before a resume, if the checkpoint has them.
    """

    def __init__(self, source: Any, read: Callable[[Any], PyTree] = as_arrays) -> None:
        self.source, self.name, self._read = source, type(source).__name__, read
        self._source_epochs = SourceEpochs(source)
        self.length = get_epoch_length(source)
        self.first: BatchFingerprint | None = None
        self.start, self.is_private = "", False
        self._epoch = 0
        self._num_in_epoch = 0  # batches read in this epoch, including dropped ones
        self._num_to_skip = 0  # batches that a resumed source must still reread and discard
        self._num_examples = 0  # examples read in this epoch
        self._examples_to_skip = 0  # in the next batch, after the batch size has changed
        self._ends_epoch = False  # whether a shuffled stream has no further batch in this epoch
        self._peeked: _PeekedBatch | None = None  # read from the source, but not yet counted
        # The very first batch, until a second is read, so that a restore can put it back.
        self._first_batch: PyTree = None
        # The native state that was loaded into the source, until the next batch is read.
        self._restored_state: Any = None
        self._iterator: Any = None  # None if the next read must call iter(source)
        self.notes: list[str] = []
        self.saved_batch_sizes: set[int] = set()
        self.short_batches = ShortBatchPolicy(self.name, self.notes.append)
        # A loader with state_dict applies a loaded state in iter(), so that call has to wait.
        if hasattr(source, "state_dict") and hasattr(source, "load_state_dict"):
            self.kind = "state_dict"
        else:
            self._begin_epoch()
            is_sequence = isinstance(source, Sequence) and not hasattr(source, "set_epoch")
            self.kind = "index" if is_sequence else "plain"
            if hasattr(self._iterator, "get_state"):
                self.kind = "get_state"
        self._buffer_size = find_shuffle_buffer_size(source) if self.kind == "state_dict" else 0
        is_stream = self.kind == "state_dict" and self.length is None
        if is_stream or (self.kind == "get_state" and self._iterator is source):
            self.start = fingerprint.summary({"state": repr(self._get_source_state())})
        self.short_batches.may_repeat = (
            self.length in (None, sys.maxsize) or self.kind == "get_state"
        )

    @property
    def has_position(self) -> bool:
        """Whether the position can be restored. If not, a resumed run restarts the source."""
        source = self.source
        # An iterator without a sign of epochs, such as a generator, may be the same object after a
        # resume. Its next batches are then new ones, which must not be skipped.
        has_epochs = self._epoch > 0 or isinstance(source, Sized) or hasattr(source, "set_epoch")
        return self.kind != "plain" or has_epochs or not hasattr(source, "__next__")

    @property
    def epochs_read(self) -> float | None:
        """The fractional number of epochs read, or None if the source is unsized or endless."""
        if not self.length or self.length == sys.maxsize:
            return None
        return self._epoch + self._num_in_epoch / self.length

    @property
    def _counts_epochs(self) -> bool:
        """Whether the run counts epochs. If so, no batch is dropped, and Grain is repeated too."""
        return self.short_batches.counts_epochs

    def __next__(self) -> PyTree:
        batch = self._next_in_epoch()
        if batch is None and (self._counts_epochs or self.kind != "get_state"):
            batch = self._first_of_next_epoch()
        if batch is None:
            raise StopIteration
        if self._epoch == 0 and self._source_epochs.note:
            self.notes.append(self._source_epochs.note)
            self._source_epochs.note = ""
        self._restored_state = None
        self._first_batch = batch if (self._epoch, self._num_in_epoch) == (0, 1) else None
        return batch

    def _first_of_next_epoch(self) -> PyTree | None:
        previous_counts = self._epoch, self._num_in_epoch, self._num_examples
        self.start_epoch(self._epoch + 1)
        if (batch := self._next_in_epoch()) is None:
            self._epoch, self._num_in_epoch, self._num_examples = previous_counts
        elif self._epoch == 1 and not self._counts_epochs:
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

    def start_epoch(self, epoch: int) -> None:
        """Seeks to the first batch of an epoch."""
        # A source may shuffle in each iter(), so an iterator that is still unused is kept.
        if (self._epoch, self._num_in_epoch) != (epoch, 0):
            if self._peeked is not None:  # iter() may continue where the source has stopped
                self._set_source_state(self._peeked.position)
            self._epoch, self._num_in_epoch, self._num_examples = epoch, 0, 0
            self._restored_state = self._peeked = None
            self._num_to_skip, self._ends_epoch = 0, False
            self._begin_epoch()

    def _begin_epoch(self) -> None:
        source = self.source
        if self._epoch:
            self._source_epochs.set_epoch(self._epoch)
        self._iterator = (
            call_in_callers_mesh(iter, source) if isinstance(source, Iterable) else source
        )
        # iter() may have rewound a source that is its own iterator, so load its state again.
        if self._iterator is source and self._restored_state is not None:
            source.load_state_dict(copy.deepcopy(self._restored_state))

    def _next_in_epoch(self) -> PyTree | None:
        """Returns the epoch's next batch after padding or dropping short ones; None at its end."""
        policy = self.short_batches
        while (batch := self._read_next()) is not None:
            if self._num_in_epoch == 0 and not is_list(self.source):
                self.first = self.fingerprint(batch)
            shape = policy.get_shape(batch)
            self._num_in_epoch += 1
            self._num_examples += shape.batch_size
            if self._buffer_size:  # Its state does not show whether the buffer is empty.
                batch = copy_buffers(batch)
                self._ends_epoch = policy.is_last_used(shape, self.peek())
            if num_consumed := self._examples_to_skip:
                self._examples_to_skip = 0
                return policy.take_examples(batch, np.arange(num_consumed, shape.batch_size))
            if policy.needs_lookahead(shape):
                batch, following = copy_buffers(batch), self.peek()
                policy.record_lookahead(
                    shape, None if following is None else policy.get_shape(following)
                )
            if (batch := policy.pad_or_drop(batch, shape)) is not None:
                break
        return batch

    def _read_next(self) -> PyTree | None:
        """Returns the source's next batch as arrays, or None at the end of its epoch."""
        peeked, self._peeked = self._peeked, None
        if peeked is not None and not self._num_to_skip:
            return peeked.batch
        if self._iterator is None:
            self._begin_epoch()
        self._num_to_skip -= 0 if peeked is None else 1  # a peeked batch is the first to be skipped
        while self._num_to_skip:
            has_ended = call_in_callers_mesh(next, self._iterator, None) is None
            self._num_to_skip = 0 if has_ended else self._num_to_skip - 1
        restored_state, self._restored_state = self._restored_state, None
        batch = call_in_callers_mesh(next, self._iterator, None)
        if restored_state is not None:
            forget_loaded_state(self.source)
        return self._read(batch)

    def peek(self) -> PyTree | None:
        """Returns the next batch without consuming it, or None at the end of the epoch."""
        if self._peeked is None:
            position = self._get_source_state()
            self._peeked = _PeekedBatch(self._read_next(), position)
        return self._peeked.batch

    def skip_examples(self, saved: Mapping[str, Any]) -> int:
        """Skips the examples of this epoch that were already consumed with another batch size.

        The loader must be at the start of the epoch.

        Args:
          saved: This process's entry in the saved position.

        Returns:
          The number of examples that are repeated, because the position falls inside a batch that
          cannot be shortened.
        """
        policy, num_consumed = self.short_batches, saved["examples"]
        full_shape = policy.get_shape(self.peek())
        policy.reset_sizes(full_shape)
        if self.kind == "get_state" and num_consumed == saved["batches"] * saved["rows"]:
            # Grain can seek instead of rereading. Its next_index counts examples below an
            # IterDataset's batch(), and batches in a MapDataset; the saved value shows which.
            num_batches = min(num_consumed // full_shape.batch_size, self.length or num_consumed)
            saved_state = _unpack_source_state(saved)
            for old, new in (
                (num_consumed, num_batches * full_shape.batch_size),
                (saved["batches"], num_batches),
            ):
                if saved_state == {"next_index": old} and saved["rows"] > 1:
                    self._set_source_state({"next_index": new})
                    self._num_in_epoch = num_batches
                    self._num_examples = num_batches * full_shape.batch_size
        # Discard whole batches, up to the batch that contains the saved position.
        while (batch := self.peek()) is not None:
            shape, remaining = policy.get_shape(batch), num_consumed - self._num_examples
            if remaining < shape.batch_size:
                if remaining and not shape.is_graph and self._counts_epochs:
                    self._examples_to_skip = (
                        remaining if policy.accepts_size(shape.batch_size - remaining) else 0
                    )
                return remaining - self._examples_to_skip
            self._read_next()
            self._num_in_epoch += 1
            self._num_examples += shape.batch_size
        return 0

    def fingerprint(self, batch: Any) -> BatchFingerprint:
        """Returns the fingerprint of a batch, without a checksum if training is private."""
        batch = self._read(batch)
        result = fingerprint_batch(batch, self.short_batches.get_batch_dims(batch))
        return result._replace(digest="") if self.is_private else result

    def bookmark(self) -> Callable[[], dict[str, Any]]:
        """Snapshots the position, and returns a function that gathers it like :meth:`state`."""
        position, source, num_read = self._get_source_state(), self.source, self._num_in_epoch
        counts: dict[str, Any] = self.short_batches.state()
        counts |= {"epoch": self._epoch, "batches": num_read, "examples": self._num_examples}
        counts |= {"length": self.length, "start": self.start, "first": self.first}
        if self._ends_epoch:
            counts["ends_epoch"] = True
        # A list may be modified later, so its batches are fetched now but only hashed on a save.
        list_batches = {}
        if is_list(source) and 0 < num_read <= len(source):
            list_batches = {"first": source[0], "last": source[num_read - 1]}

        def gather() -> dict[str, Any]:
            fingerprints = {name: self.fingerprint(batch) for name, batch in list_batches.items()}
            return _gather_positions(self.name, self.kind, position, counts | fingerprints)

        return gather

    def state(self) -> dict[str, Any]:
        """Returns the positions of all processes, as JSON; every process must call it."""
        return self.bookmark()()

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

    def restore(self, state: Mapping[str, Any], if_resharded: IfResharded = "refuse") -> None:
        """Continues from a position that :meth:`state` returned; every process must call it.

        Raises:
          ValueError: the position belongs to another kind of source, or to other data shards.
        """
        is_same_kind = (
            state.get("format") in (FORMAT, "jdml.loader.1") and state["kind"] == self.kind
        )
        # Trainer.save stores only the step if a custom training loop has read the batches.
        may_start_again = self.kind in ("index", "plain") or state.keys() == {"step"}
        if is_same_kind and self.kind == "plain":
            self._restore_by_count(state, if_resharded)
        elif may_start_again and not is_same_kind:
            if self.has_position:
                message = f"the checkpoint has no position in a {self.name}; it starts again"
                self.notes.append(message)
        elif not is_same_kind:
            raise ValueError(
                f"the saved position is not that of a {self.name}; resume with the kind of "
                "batches with which the run began. To start the data again instead, pass "
                "restart_data=True."
            )
        elif len(saved := state["processes"]) == jax.process_count():
            self._load(saved[jax.process_index()])
            self.short_batches.restore(saved[jax.process_index()])
        else:
            self._restore_resharded(saved, state.get("same_batches", len(saved) == 1), if_resharded)

    def _restore_by_count(self, state: Mapping[str, Any], if_resharded: IfResharded) -> None:
        """Resumes a stateless source by starting its saved epoch and skipping consumed batches."""
        saved = state["processes"]
        positions = [(x["epoch"], x.get("batches", 0)) for x in saved]
        is_resharded = len(saved) != jax.process_count()
        epoch, count = min(positions) if is_resharded else positions[jax.process_index()]
        # jdml.islands reads the first batch before restoring, without training on it. Put it back.
        if self._first_batch is not None:
            self._peeked, self._first_batch = _PeekedBatch(self._first_batch, None), None
            self._num_in_epoch = self._num_examples = 0
        if not (epoch or self.has_position):
            return
        if not is_resharded:
            self.short_batches.restore(saved[jax.process_index()])
        elif if_resharded != "continue" and not state.get("same_batches"):
            self.notes.append(f"the {self.name} has other shards, and begins its epoch again")
            count = 0
        self.start_epoch(epoch)
        self._num_to_skip = count
        if count:
            entry = saved[positions.index((epoch, count)) if is_resharded else jax.process_index()]
            self._load_counts(entry)
            if is_resharded and not state.get("same_batches"):
                self._adjust_for_resharding(len(saved))
            self.notes.append(
                f"the {self.name} resumes in epoch {epoch + 1}; it has no state_dict(), so its "
                f"first {count} batches are read again and skipped"
            )

    def _load(self, saved: Mapping[str, Any]) -> None:
        self._load_counts(saved)
        self._set_source_state(_unpack_source_state(saved))
        self._ends_epoch = saved.get("ends_epoch", False)
        has_read_batches = saved.get("batches", 1) > 0  # Version 1 may lack the count.
        if self._buffer_size and has_read_batches and not self._ends_epoch:
            warn_of_lost_buffer(self.name, self._buffer_size, self._epoch)

    def _load_counts(self, saved: Mapping[str, Any]) -> None:
        self._epoch, self._num_in_epoch = saved["epoch"], saved.get("batches", 0)
        self._num_examples = saved.get("examples", self._num_in_epoch * saved["rows"])
        self.first = BatchFingerprint(*saved["first"]) if saved.get("first") else None
        self.start = saved.get("start", self.start)

    def _adjust_for_resharding(self, num_saved: int) -> None:
        """Adapts the loaded counts, which describe one of ``num_saved`` former data shards."""
        self.first, self._num_examples = None, self._num_examples * num_saved // jax.process_count()

    def _restore_resharded(
        self, saved: Sequence[Mapping[str, Any]], was_same: bool, if_resharded: IfResharded
    ) -> None:
        """Resumes from positions that were saved by a different number of processes.

        ``was_same`` is whether all those processes read identical batches.
        """
        first = saved[0]
        if was_same and self.is_same_in_all_processes():
            self._load(first)
            self.short_batches.restore(first)
            return
        positions = [(x["epoch"], x["position"], x["arrays"]) for x in saved]
        all_equal = all(place == positions[0] for place in positions)
        if if_resharded == "continue" and all_equal:
            self._load(first)
            self._adjust_for_resharding(len(saved))
            self.notes.append(f"every process resumes from the saved position in the {self.name}")
            return
        epoch = min(x["epoch"] for x in saved)
        count_text = "the batches"
        if "batches" in first and all(x["epoch"] == epoch for x in saved):
            least, most = min(x["batches"] for x in saved), max(x["batches"] for x in saved)
            count_text = (
                f"the {least} batches" if least == most else f"the {least} to {most} batches"
            )
        repeated = f"{count_text} that each process has read since the start of epoch {epoch + 1}"
        if self.kind == "get_state":  # Grain handles epochs internally
            repeated = f"{count_text} that each process has read so far"
        if if_resharded != "restart":
            raise ValueError(
                f"the run saved a position in its {self.name} for each of {len(saved)} processes, "
                f"and now has {jax.process_count()}, with other shards of the data. Resume with "
                f"{len(saved)}, or pass if_resharded='restart', which repeats {repeated}."
                + (_CONTINUE_HINT if all_equal else _CANNOT_CONTINUE_HINT)
            )
        self.start_epoch(epoch)
        self.notes.append(f"the {self.name} starts again, and repeats {repeated}")

    def is_same_in_all_processes(self) -> bool:
        """Returns whether all processes would read the same next batch, without consuming it."""
        if jax.process_count() == 1:
            return True
        leaves = jax.tree.leaves(self.peek())
        # A global array does not show what each process has read for it.
        digests = [jax.process_index() if is_global(x) else compute_checksum(x) for x in leaves]
        return all(other == digests for other in all_gather(digests, "the position of its data"))


def _unpack_source_state(saved: Mapping[str, Any]) -> Any:
    """Decodes the source's native state from one process's entry in a saved position."""
    return unpack(saved["position"], np.frombuffer(base64.b64decode(saved["arrays"]), np.uint8))


def _gather_positions(
    name: str, kind: str, position: Any, counts: dict[str, Any]
) -> dict[str, Any]:
    """Returns the loader positions of all processes as JSON. All processes must call this."""
    try:
        outline, data = pack(position)
    except ValueError as error:  # the weights are still worth saving without the position
        message = f"A resumed run will start the {name} again: {error}"
        warn(message, CheckpointWarning)
        outline, data = pack(None)
    entry = counts | {"position": outline, "arrays": base64.b64encode(data.tobytes()).decode()}
    processes = all_gather(entry, "the position of its data")
    return {"format": FORMAT, "kind": kind, "processes": processes}
