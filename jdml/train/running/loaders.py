"""Takes the batches of a run from a function, a data loader or any iterable, with their position.

The loop needs ``next(data)``, ``data.state()`` and ``data.restore(state)``. :func:`resumable` gives
these to lists, to Grain, to Hugging Face's ``IterableDataset`` and to torchdata's
``StatefulDataLoader`` without importing any of them.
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
from jdml.sharding.host_arrays import compute_checksum, is_global
from jdml.train.running.batch_arrays import as_arrays, copy_buffers
from jdml.train.running.numbered_batches import NumberedBatches, check_batch_function
from jdml.train.running.short_batches import ShortBatchPolicy
from jdml.train.running.sources import (
    BatchFingerprint,
    find_set_epoch_targets,
    fingerprint_batch,
    get_epoch_length,
    is_list,
)
from jdml.train.saving.pack import pack, unpack

FORMAT = "jdml.loader.2"
"""Version 1 lacks the number of examples, and what identifies the source."""

IfResharded = Literal["refuse", "restart", "continue"]

_CONTINUE_HINT = (
    " All had the same position; if_resharded='continue' goes on from it, which is exact if each "
    "process takes every n-th row of one order, and the global batch keeps its size."
)
_CANNOT_CONTINUE_HINT = (
    " if_resharded='continue' is not possible, because the processes had different positions, as "
    "when their shards differ in size and only some leave out a short batch."
)


def make_resumable(batches: Any, read: Callable[[Any], PyTree] | None = None) -> Any:
    """The batches of :func:`jdml.train.run`, as an iterator with ``state`` and ``restore``.

    ``read`` converts each batch of a loader or of a function to arrays.
    """
    if all(hasattr(batches, name) for name in ("__next__", "state", "restore")):
        return batches
    if callable(batches):
        check_batch_function(batches)
        return NumberedBatches(batches if read is None else lambda number: read(batches(number)))
    is_iterable = isinstance(batches, Iterable) or hasattr(batches, "__next__")
    if not is_iterable or isinstance(batches, str | Mapping):
        raise ValueError(
            f"run: batches is a {type(batches).__name__}; pass a data loader, an iterable of "
            "batches, or a function from a step's number to its batch."
            + " If it has batches by number, pass lambda step: batches[step % len(batches)]."
            * (not is_iterable and hasattr(batches, "__getitem__"))
        )
    return ResumableLoader(batches, read or as_arrays)


class _PeekedBatch(NamedTuple):
    """A batch that was read early, or None at an epoch's end; and the source's state before it."""

    batch: PyTree | None
    position: Any


class ResumableLoader:
    """The batches of an iterable as arrays, with the position of each process in it.

    Each epoch is read as a ``for`` loop reads it, and the batches end with an empty epoch. Grain
    gets one epoch, because it has its own ``repeat`` and ``num_epochs``. A source without a state
    is resumed by reading the used batches of its epoch again.

    Attributes:
      source, name, length: The iterable, the name of its class, and its batches per epoch.
      kind: How it resumes: by its ``"state_dict"``, by Grain's ``"get_state"``, by an ``"index"``
        into a sequence, or, if it is ``"plain"``, by reading.
      first: Identifies the first batch of the present epoch, if that is known.
      start: A checksum of the state in which a stream or an iterator of Grain was passed.
      is_private: Whether checkpoints must hold no checksum of an example.
      notes: Lines for the user that have not been shown yet.
      short_batches: Decides which batches are left out.
      global_rows: The sizes of the global batches before a resume, if the checkpoint has them.
    """

    def __init__(self, source: Any, read: Callable[[Any], PyTree] = as_arrays) -> None:
        self.source, self.name, self._read = source, type(source).__name__, read
        self.length = get_epoch_length(source)
        self.first: BatchFingerprint | None = None
        self.start, self.is_private = "", False
        self._epoch = 0
        self._num_in_epoch = 0  # batches that the source has given, also those that were left out
        self._num_to_skip = 0  # those of them that a resumed source has yet to give again
        self._num_examples = 0  # in those batches
        self._examples_to_skip = 0  # of the next batch, after a change of the batch size
        self._peeked: _PeekedBatch | None = None
        self._first_batch: PyTree = None
        self._restored_state: Any = None
        self._iterator: Any = None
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
        is_stream = self.kind == "state_dict" and self.length is None
        if is_stream or (self.kind == "get_state" and self._iterator is source):
            self.start = fingerprint.summary({"state": repr(self._get_source_state())})
        self.short_batches.may_repeat = (
            self.length in (None, sys.maxsize) or self.kind == "get_state"
        )

    @property
    def has_position(self) -> bool:
        """False if a resumed run starts the source again."""
        source = self.source
        # An iterator without a sign of epochs, such as a generator, may be the same object after a
        # resume. Its next batches are then new ones, which must not be skipped.
        has_epochs = self._epoch > 0 or isinstance(source, Sized) or hasattr(source, "set_epoch")
        return self.kind != "plain" or has_epochs or not hasattr(source, "__next__")

    @property
    def epochs_read(self) -> float | None:
        """The epochs read so far, with a fraction; None if the source has no length or no end."""
        if not self.length or self.length == sys.maxsize:
            return None
        return self._epoch + self._num_in_epoch / self.length

    @property
    def _counts_epochs(self) -> bool:
        """Whether each epoch uses all its batches, and Grain is repeated too."""
        return self.short_batches.counts_epochs

    def __next__(self) -> PyTree:
        batch = self._next_in_epoch()
        if batch is None and (self._counts_epochs or self.kind != "get_state"):
            batch = self._first_of_next_epoch()
        if batch is None:
            raise StopIteration
        self._restored_state = None
        self._first_batch = batch if (self._epoch, self._num_in_epoch) == (0, 1) else None
        return batch

    def _first_of_next_epoch(self) -> PyTree | None:
        ended = self._epoch, self._num_in_epoch, self._num_examples
        self.start_epoch(self._epoch + 1)
        if (batch := self._next_in_epoch()) is None:
            self._epoch, self._num_in_epoch, self._num_examples = ended
        elif self._epoch == 1 and not self._counts_epochs:
            if self.epochs_read is None:  # otherwise the progress shows the epoch
                self.notes.append("the batches have ended, and start again for each epoch")
        elif self._epoch == 1 and self.kind == "get_state":
            self.notes.append(
                f"the {self.name} has the same order in each epoch; for new ones, repeat() it and "
                "give steps_per_epoch="
            )
        return batch

    def start_epoch(self, epoch: int) -> None:
        """Goes to the first batch of an epoch."""
        # A source may shuffle in each iter(), so an iterator that is still unused is kept.
        if (self._epoch, self._num_in_epoch) != (epoch, 0):
            if self._peeked is not None:  # iter() may continue where the source has stopped
                self._set_source_state(self._peeked.position)
            self._epoch, self._num_in_epoch, self._num_examples = epoch, 0, 0
            self._restored_state = self._peeked = None
            self._num_to_skip = 0
            self._begin_epoch()

    def _begin_epoch(self) -> None:
        source = self.source
        if self._epoch:
            for part in find_set_epoch_targets(source):
                part.set_epoch(self._epoch)
        self._iterator = iter(source) if isinstance(source, Iterable) else source
        if (
            self._iterator is source and self._restored_state is not None
        ):  # iter() may have rewound it
            source.load_state_dict(copy.deepcopy(self._restored_state))

    def _next_in_epoch(self) -> PyTree | None:
        sizes = self.short_batches
        while (batch := self._read_next()) is not None:
            if self._num_in_epoch == 0 and not is_list(self.source):
                self.first = self.fingerprint(batch)
            shape = sizes.get_shape(batch)
            self._num_in_epoch += 1
            self._num_examples += shape.batch_size
            if used := self._examples_to_skip:
                self._examples_to_skip = 0
                return sizes.take_examples(batch, np.arange(used, shape.batch_size))
            if sizes.needs_lookahead(shape):
                batch, following = copy_buffers(batch), self.peek()
                sizes.record_lookahead(
                    shape, None if following is None else sizes.get_shape(following)
                )
            if (batch := sizes.pad_or_drop(batch, shape)) is not None:
                break
        return batch

    def _read_next(self) -> PyTree | None:
        """The source's next batch as arrays, or None at the end of its epoch."""
        peeked, self._peeked = self._peeked, None
        if peeked is not None and not self._num_to_skip:
            return peeked.batch
        if self._iterator is None:
            self._begin_epoch()
        self._num_to_skip -= peeked is not None
        while self._num_to_skip:
            has_ended = next(self._iterator, None) is None
            self._num_to_skip = 0 if has_ended else self._num_to_skip - 1
        self._restored_state = None
        return self._read(next(self._iterator, None))

    def peek(self) -> PyTree | None:
        """The source's next batch, or None at the end of its epoch; the position stays."""
        if self._peeked is None:
            position = self._get_source_state()
            self._peeked = _PeekedBatch(self._read_next(), position)
        return self._peeked.batch

    def skip_examples(self, saved: Mapping[str, Any]) -> int:
        """Goes from the start of an epoch past examples that were read with another batch size.

        Args:
          saved: This process's part of the position that was saved after them.

        Returns:
          How many of them are trained on again, because the step needs their whole batch.
        """
        sizes, count = self.short_batches, saved["examples"]
        full = sizes.get_shape(self.peek())
        sizes.reset_sizes(full)
        if self.kind == "get_state" and count == saved["batches"] * saved["rows"]:
            # Grain counts batches in a MapDataset, and examples below an IterDataset's batch().
            whole, before = (
                min(count // full.batch_size, self.length or count),
                _unpack_source_state(saved),
            )
            for old, new in (count, whole * full.batch_size), (saved["batches"], whole):
                if before == {"next_index": old} and saved["rows"] > 1:
                    self._set_source_state({"next_index": new})
                    self._num_in_epoch, self._num_examples = whole, whole * full.batch_size
        while (batch := self.peek()) is not None:
            shape, used = sizes.get_shape(batch), count - self._num_examples
            if used < shape.batch_size:
                if used and not shape.is_graph and self._counts_epochs:
                    self._examples_to_skip = (
                        used if sizes.accepts_size(shape.batch_size - used) else 0
                    )
                return used - self._examples_to_skip
            self._read_next()
            self._num_in_epoch += 1
            self._num_examples += shape.batch_size
        return 0

    def fingerprint(self, batch: Any) -> BatchFingerprint:
        """Identifies a batch of this source."""
        batch = self._read(batch)
        found = fingerprint_batch(batch, self.short_batches.get_batch_dims(batch))
        return found._replace(digest="") if self.is_private else found

    def bookmark(self) -> Callable[[], dict[str, Any]]:
        """Copies the present position; the result gathers :meth:`state` in all processes."""
        position, source, number = self._get_source_state(), self.source, self._num_in_epoch
        counts: dict[str, Any] = self.short_batches.state()
        counts |= {"epoch": self._epoch, "batches": number, "examples": self._num_examples}
        counts |= {"length": self.length, "start": self.start, "first": self.first}
        # A list may change later, so its batches are taken now, but only a save looks at them.
        listed = {}
        if is_list(source) and 0 < number <= len(source):
            listed = {"first": source[0], "last": source[number - 1]}

        def gather() -> dict[str, Any]:
            seen = {name: self.fingerprint(batch) for name, batch in listed.items()}
            return _gather_positions(self.name, self.kind, position, counts | seen)

        return gather

    def state(self) -> dict[str, Any]:
        """The positions of all processes, as JSON; every process must call it."""
        return self.bookmark()()

    def _get_source_state(self) -> Any:
        """The source's own state."""
        if self._peeked is not None:
            return self._peeked.position
        position = (
            self._restored_state
        )  # until its next batch, an IterableDataset reports the old state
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
          ValueError: it is the position of another kind of data, or of other shards of the data.
        """
        is_same_kind = (
            state.get("format") in (FORMAT, "jdml.loader.1") and state["kind"] == self.kind
        )
        # Trainer.save stores only the step if a loop of the user's own has read the batches.
        may_start_again = self.kind in ("index", "plain") or state.keys() == {"step"}
        if is_same_kind and self.kind == "plain":
            self._restore_by_count(state, if_resharded)
        elif may_start_again and not is_same_kind:
            if self.has_position:
                line = f"the checkpoint has no position in a {self.name}; it starts again"
                self.notes.append(line)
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
        """Resumes a source without a state: in its saved epoch, after the batches that it gave."""
        saved = state["processes"]
        places = [(x["epoch"], x.get("batches", 0)) for x in saved]
        is_resharded = len(saved) != jax.process_count()
        epoch, count = min(places) if is_resharded else places[jax.process_index()]
        if self._first_batch is not None:  # an island has only looked at the first batch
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
            own = saved[places.index((epoch, count)) if is_resharded else jax.process_index()]
            self._load_counts(own)
            if is_resharded and not state.get("same_batches"):
                self._adjust_for_resharding(len(saved))
            self.notes.append(
                f"the {self.name} goes on in epoch {epoch + 1}; it has no state_dict(), so its "
                f"first {count} batches are read again and skipped"
            )

    def _load(self, saved: Mapping[str, Any]) -> None:
        self._load_counts(saved)
        self._set_source_state(_unpack_source_state(saved))

    def _load_counts(self, saved: Mapping[str, Any]) -> None:
        self._epoch, self._num_in_epoch = saved["epoch"], saved.get("batches", 0)
        self._num_examples = saved.get("examples", self._num_in_epoch * saved["rows"])
        self.first = BatchFingerprint(*saved["first"]) if saved.get("first") else None
        self.start = saved.get("start", self.start)

    def _adjust_for_resharding(self, num_saved: int) -> None:
        """The position was that of one of ``num_saved`` shards, and not of this process's."""
        self.first, self._num_examples = None, self._num_examples * num_saved // jax.process_count()

    def _restore_resharded(
        self, saved: Sequence[Mapping[str, Any]], was_same: bool, if_resharded: IfResharded
    ) -> None:
        """Resumes from the positions that another number of processes has saved."""
        first = saved[0]
        if was_same and self.is_same_in_all_processes():
            self._load(first)
            self.short_batches.restore(first)
            return
        places = [(x["epoch"], x["position"], x["arrays"]) for x in saved]
        is_common = all(place == places[0] for place in places)
        if if_resharded == "continue" and is_common:
            self._load(first)
            self._adjust_for_resharding(len(saved))
            self.notes.append(f"every process goes on from the saved position in the {self.name}")
            return
        epoch = min(x["epoch"] for x in saved)
        counted = "the batches"
        if "batches" in first and all(x["epoch"] == epoch for x in saved):
            least, most = min(x["batches"] for x in saved), max(x["batches"] for x in saved)
            counted = f"the {least} batches" if least == most else f"the {least} to {most} batches"
        repeated = f"{counted} that each process has read since the start of epoch {epoch + 1}"
        if self.kind == "get_state":  # Grain's epochs are its own
            repeated = f"{counted} that each process has read so far"
        if if_resharded != "restart":
            raise ValueError(
                f"the run saved a position in its {self.name} for each of {len(saved)} processes, "
                f"and now has {jax.process_count()}, with other shards of the data. Resume with "
                f"{len(saved)}, or pass if_resharded='restart', which repeats {repeated}."
                + (_CONTINUE_HINT if is_common else _CANNOT_CONTINUE_HINT)
            )
        self.start_epoch(epoch)
        self.notes.append(f"the {self.name} starts again, and repeats {repeated}")

    def is_same_in_all_processes(self) -> bool:
        """Whether all processes would read the same next batch; it does not move the position."""
        if jax.process_count() == 1:
            return True
        leaves = jax.tree.leaves(self.peek())
        # A global array does not show what each process has read for it.
        mine = [jax.process_index() if is_global(x) else compute_checksum(x) for x in leaves]
        return all(other == mine for other in all_gather(mine, "the position of its data"))


def _unpack_source_state(saved: Mapping[str, Any]) -> Any:
    """The source's own state, from one process's part of a stored position."""
    return unpack(saved["position"], np.frombuffer(base64.b64decode(saved["arrays"]), np.uint8))


def _gather_positions(
    name: str, kind: str, position: Any, counts: dict[str, Any]
) -> dict[str, Any]:
    """What a checkpoint stores of a loader; every process must call it."""
    try:
        outline, data = pack(position)
    except ValueError as error:  # the weights are worth saving without it
        message = f"A resumed run will start the {name} again: {error}"
        warn(message)
        outline, data = pack(None)
    mine = counts | {"position": outline, "arrays": base64.b64encode(data.tobytes()).decode()}
    processes = all_gather(mine, "the position of its data")
    return {"format": FORMAT, "kind": kind, "processes": processes}
