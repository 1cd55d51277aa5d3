"""Wraps data loaders and other iterables so that their position can be saved and restored.

The training loop needs ``next(data)``, ``data.state()`` and ``data.restore(state)``.
:func:`make_resumable` provides this interface for functions, lists, Grain, Hugging Face's
``IterableDataset`` and torchdata's ``StatefulDataLoader``, without importing those libraries.

A saved *position* has one entry per process, with the epoch, the numbers of batches and examples
read, and the source's native state if it has one. In an entry, ``position`` and ``arrays`` encode
that native state, and ``rows`` is the largest batch size. ``first`` and ``last`` are the
fingerprints of the epoch's first batch and of the latest one.
"""

import base64
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.migrations.positions import migrate_loader_position
from jdml.runtime.messages import all_gather
from jdml.sharding.multihost.arrays import compute_checksum, is_global
from jdml.train.running import random_states, torch_order
from jdml.train.running.batch_arrays import as_arrays
from jdml.train.running.batch_sizes import get_sizes
from jdml.train.running.epoch_reader import EpochReader, PeekedBatch
from jdml.train.running.numbered_batches import NumberedBatches, check_batch_function
from jdml.train.running.sources import BatchFingerprint, is_list
from jdml.train.saving.pack import pack, unpack

FORMAT = "jdml.loader.2"
"""The format of a saved position."""

IfResharded = Literal["refuse", "restart", "continue"]

_CONTINUE_HINT = (
    " All had the same position; if_resharded='continue' resumes from it, which is exact if each "
    "process takes every n-th example of a shared order, and the global batch keeps its size."
)
_CANNOT_CONTINUE_HINT = (
    " if_resharded='continue' is not possible, because the processes had different positions, as "
    "when their shards differ in size."
)


def make_resumable(batches: Any, read: Callable[[Any], PyTree] | None = None) -> Any:
    """Returns ``batches`` as an iterator with ``state()`` and ``restore()``.

    ``read`` converts each batch of a loader or of a function to arrays.
    """
    if all(hasattr(batches, name) for name in ("__next__", "state", "restore")):
        return batches
    if callable(batches):
        check_batch_function(batches)
        return NumberedBatches(batches, read)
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


class ResumableLoader(EpochReader):
    """A reader whose position can be saved and restored.

    A source without a native state is resumed by rereading and skipping the consumed batches of its
    epoch.
    """

    def skip_examples(self, saved: Mapping[str, Any], may_shorten: bool) -> int:
        """Skips the examples of this epoch that were already consumed with another batch size.

        The loader must be at the start of the epoch.

        Args:
          saved: This process's entry in the saved position.
          may_shorten: Whether the step takes the rest of a batch.

        Returns:
          The number of examples that are repeated, because the position falls inside a batch that
          cannot be shortened.
        """
        num_consumed, batch = saved["examples"], self.peek()
        full_size = get_sizes(batch, self.get_batch_dims(batch))[0]
        self.sizes.reset(full_size)
        if self.kind == "get_state" and num_consumed == saved["batches"] * saved["rows"]:
            # Grain can seek instead of rereading. Its next_index counts examples below an
            # IterDataset's batch(), and batches in a MapDataset; the saved value shows which.
            num_batches = min(num_consumed // full_size, self.length or num_consumed)
            saved_state = _unpack_source_state(saved)
            for old, new in (
                (num_consumed, num_batches * full_size),
                (saved["batches"], num_batches),
            ):
                if saved_state == {"next_index": old} and saved["rows"] > 1:
                    self._set_source_state({"next_index": new})
                    self._num_in_epoch = num_batches
                    self._num_examples = num_batches * full_size
        # Discard whole batches, up to the batch that contains the saved position.
        while (batch := self.peek()) is not None:
            sizes = get_sizes(batch, self.get_batch_dims(batch))
            remaining = num_consumed - self._num_examples
            if remaining < sizes[0]:
                is_graph = len(set(sizes)) > 1
                self._examples_to_skip = remaining if may_shorten and not is_graph else 0
                return remaining - self._examples_to_skip
            self._read_next()
            self._count_batch(sizes[0])
        return 0

    def bookmark(self) -> Callable[[], dict[str, Any]]:
        """Snapshots the position, and returns a function that gathers it like :meth:`state`."""
        position, source, num_read = self._get_source_state(), self.source, self._num_in_epoch
        counts: dict[str, Any] = self.sizes.state()
        counts |= {"epoch": self._epoch, "batches": num_read, "examples": self._num_examples}
        counts |= {"length": self.length, "start": self.start, "first": self.first}
        if self._torch_order.record is not None and num_read and not self.is_private:
            counts[torch_order.ENTRY_KEY] = self._torch_order.record
        if self.random_states.record and self.kind == "plain" and not self.is_private:
            counts[random_states.ENTRY_KEY] = self.random_states.record
        # A list may be modified later, so its batches are fetched now. All are hashed on a save.
        batches = {}
        if is_list(source) and 0 < num_read <= len(source):
            batches = {"first": source[0], "last": source[num_read - 1]}
        elif self.kind == "plain" and self._last_batch is not None:
            batches = {"last": self._last_batch}

        def gather() -> dict[str, Any]:
            fingerprints = {name: self.fingerprint(batch) for name, batch in batches.items()}
            return _gather_positions(self.kind, position, counts | fingerprints)

        return gather

    def state(self) -> dict[str, Any]:
        """Returns the positions of all processes, as JSON; every process must call it."""
        return self.bookmark()()

    def adopt_kind(self, state: Mapping[str, Any]) -> bool:
        """Returns whether the position is for this kind of source.

        A source whose ``state_dict`` was not saved, or is of no use, is resumed by rereading.
        """
        if state.get("format") != FORMAT:
            return False
        if not self._has_state_dict or state["kind"] not in ("state_dict", "plain"):
            return bool(state["kind"] == self.kind)
        if any(_unpack_source_state(entry) is None for entry in state["processes"]):
            self.kind = "plain"
        return True

    def restore(self, state: Mapping[str, Any], if_resharded: IfResharded = "refuse") -> None:
        """Continues from a position that :meth:`state` returned; every process must call it.

        Raises:
          ValueError: the position belongs to another kind of source, or to other data shards.
        """
        state = migrate_loader_position(state)
        is_same_kind = self.adopt_kind(state)
        # Trainer.save stores only the step if a custom training loop has read the batches.
        may_start_again = self.kind in ("index", "plain") or state.keys() == {"step"}
        if is_same_kind and self.kind == "plain":
            self._restore_by_count(state, if_resharded)
        elif may_start_again and not is_same_kind:
            self.notes.append(f"the checkpoint has no position in a {self.name}; it starts again")
        elif not is_same_kind:
            raise ValueError(
                f"the saved position is not that of a {self.name}; resume with the kind of "
                "batches with which the run began. To start the data again instead, pass "
                "restart_data=True."
            )
        elif len(saved := state["processes"]) == jax.process_count():
            self._load(saved[jax.process_index()])
        else:
            self._restore_resharded(saved, state.get("same_batches", len(saved) == 1), if_resharded)

    def _restore_by_count(self, state: Mapping[str, Any], if_resharded: IfResharded) -> None:
        """Resumes a stateless source by starting its saved epoch and skipping consumed batches."""
        saved = state["processes"]
        positions = [(x["epoch"], x["batches"]) for x in saved]
        is_resharded = len(saved) != jax.process_count()
        epoch, count = min(positions) if is_resharded else positions[jax.process_index()]
        entry = saved[positions.index((epoch, count)) if is_resharded else jax.process_index()]
        # jdml.islands reads the first batch before restoring, without training on it. Put it back.
        if (self._epoch, self._num_in_epoch) == (0, 1) and self._last_batch is not None:
            self._peeked, self._last_batch = PeekedBatch(self._last_batch, None), None
            self._num_in_epoch = self._num_examples = 0
        was_same = state.get("same_batches", False)
        has_other_shards = is_resharded and not (was_same and self.is_same_in_all_processes())
        if has_other_shards and all(x["batches"] == x["length"] for x in saved):
            epoch, count = epoch + 1, 0
        elif has_other_shards and count and if_resharded != "continue":
            self._restart_resharded(saved, if_resharded, can_continue=True)
            return
        if self.use is None:
            self.start_epoch(epoch, entry.get(torch_order.ENTRY_KEY) if count else None)
        if not count:
            return
        # An iterator goes on from where it is.
        self._num_to_skip = max(count - self._num_in_epoch + self._num_to_skip, 0)
        self._load_counts(entry)
        if has_other_shards:
            self._adjust_for_resharding(len(saved))
        if self._num_to_skip:
            self.notes.append(
                f"the {self.name} resumes in epoch {self._epoch + 1}; its first {count} batches "
                "are read again and skipped"
            )

    def find_saved_entry(self, position: Any) -> Mapping[str, Any] | None:
        """Returns this process's entry in a position, if the source can be compared with it."""
        if not (isinstance(position, dict) and self.adopt_kind(position)):
            return None
        saved = position["processes"]
        if len(saved) == jax.process_count():
            return saved[jax.process_index()]
        is_shared = position.get("same_batches") and self.is_same_in_all_processes()
        return saved[0] if is_shared else None

    def continue_iterator(self, saved: Mapping[str, Any]) -> bool:
        """Takes over the count of an iterator that has given the saved run its batches, if so."""
        use = self.use
        if use is None or use.first is None or not saved["first"]:
            return False
        if use.first != BatchFingerprint(*saved["first"]) or use.count > saved["batches"]:
            return False
        self._num_in_epoch, self._is_iterator_new = use.count, False
        self._torch_order.record = saved.get(torch_order.ENTRY_KEY)
        self.random_states.record = saved.get(random_states.ENTRY_KEY, {})
        return True

    def _load(self, saved: Mapping[str, Any]) -> None:
        self._load_counts(saved)
        self._set_source_state(_unpack_source_state(saved))

    def _load_counts(self, saved: Mapping[str, Any]) -> None:
        self._epoch, self._num_in_epoch = saved["epoch"], saved["batches"]
        self._num_examples = saved["examples"]
        self.first = BatchFingerprint(*saved["first"]) if saved["first"] else None
        self.start = saved.get("start", self.start)
        self.sizes.restore(saved)

    def _adjust_for_resharding(self, num_saved: int) -> None:
        """Adapts the loaded counts, which describe one of ``num_saved`` former data shards."""
        self.first, self._num_examples = None, self._num_examples * num_saved // jax.process_count()
        self.sizes.reset(0)

    def _restore_resharded(
        self, saved: Sequence[Mapping[str, Any]], was_same: bool, if_resharded: IfResharded
    ) -> None:
        """Resumes from positions that were saved by a different number of processes.

        ``was_same`` is whether all those processes read identical batches.
        """
        first = saved[0]
        if was_same and self.is_same_in_all_processes():
            self._load(first)
            return
        positions = [(x["epoch"], x["position"], x["arrays"]) for x in saved]
        all_equal = all(place == positions[0] for place in positions)
        if if_resharded == "continue" and all_equal:
            self._load(first)
            self._adjust_for_resharding(len(saved))
            self.notes.append(f"every process resumes from the saved position in the {self.name}")
            return
        self._restart_resharded(saved, if_resharded, can_continue=all_equal)

    def _restart_resharded(
        self, saved: Sequence[Mapping[str, Any]], if_resharded: IfResharded, can_continue: bool
    ) -> None:
        """Starts the saved epoch again on other shards, if the user has asked for that."""
        epoch = min(x["epoch"] for x in saved)
        count_text = "the batches"
        if any(x["batches"] for x in saved) and all(x["epoch"] == epoch for x in saved):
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
                + (_CONTINUE_HINT if can_continue else _CANNOT_CONTINUE_HINT)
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


def _gather_positions(kind: str, position: Any, counts: dict[str, Any]) -> dict[str, Any]:
    """Returns the loader positions of all processes as JSON. All processes must call this."""
    try:
        outline, data = pack(position)
    except ValueError:  # The source is then resumed by rereading.
        outline, data = pack(None)
    entry = counts | {"position": outline, "arrays": base64.b64encode(data.tobytes()).decode()}
    processes = all_gather(entry, "the position of its data")
    return {"format": FORMAT, "kind": kind, "processes": processes}
