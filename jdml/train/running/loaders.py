"""Takes the batches of a run from a function, a data loader or any iterable, with their position.

The loop needs ``next(data)``, ``data.state()`` and ``data.restore(state)``. :func:`resumable` gives
these to lists, to Grain, to Hugging Face's ``IterableDataset`` and to torchdata's
``StatefulDataLoader`` without importing any of them.
"""

import base64
import copy
import functools
import inspect
import itertools
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from typing import Any, Literal

import jax
import numpy as np

from jdml._checks import can_take
from jdml._typing import PyTree
from jdml.runtime.messages import all_gather
from jdml.runtime.warn import warn
from jdml.sharding.host_arrays import digest_of, is_global
from jdml.train.running.batch_arrays import as_arrays
from jdml.train.running.short_batches import ShortBatches
from jdml.train.saving.pack import pack, unpack

FORMAT = "jdml.loader.1"

IfResharded = Literal["refuse", "restart", "continue"]

_OF_PROCESSES = "jdml.processes.1"  # the entry of an iterator's state with those of all processes
_CONTINUE = (
    " All had the same position; if_resharded='continue' goes on from it, which is exact if each "
    "process takes every n-th row of one order, and the global batch keeps its size."
)
_CANNOT_CONTINUE = (
    " if_resharded='continue' is not possible, because the processes had different positions, as "
    "when their shards differ in size and only some leave out a short batch."
)


def resumable(batches: Any, read: Callable[[Any], PyTree] | None = None) -> Any:
    """The batches of :func:`jdml.train.run`, as an iterator with ``state`` and ``restore``.

    ``read`` converts each batch of a loader or of a function to arrays.
    """
    if all(hasattr(batches, name) for name in ("__next__", "state", "restore")):
        return batches
    if callable(batches):
        _check_function(batches)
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


def _check_function(batches: Callable[..., Any]) -> None:
    name = getattr(batches, "__name__", type(batches).__name__)
    if inspect.isgeneratorfunction(batches):
        raise ValueError(f"run: batches is the generator function {name}; call it: {name}(...).")
    if not can_take(batches, 1):
        raise ValueError(
            f"run: batches is the function {name}, which does not take a step's number alone. If "
            "it returns a loader, call it."
        )


def position_of_all(own: Any) -> Any:
    """An iterator's ``state()`` for a checkpoint, with those of all processes if they differ."""
    states = all_gather(own, "the position of its data")
    if isinstance(own, dict) and any(state != states[0] for state in states):
        return {**states[0], _OF_PROCESSES: states}
    return own


def position_after(position: Any, num_steps: int) -> Any:
    """A run's position after ``num_steps`` calls of ``Trainer.step`` on the user's own batches.

    The position of a function of the step's number advances. That of a loader stays.
    """
    is_numbered = isinstance(position, dict) and position.keys() - {"global_rows"} == {"step"}
    return position | {"step": position["step"] + num_steps} if is_numbered else position


def restore_position(data: Any, position: Any, if_resharded: IfResharded) -> None:
    """Lets a result of :func:`resumable` go on from the position in a checkpoint.

    Raises:
      ValueError: the position is that of other data, or of other shards of it.
    """
    if isinstance(data, ResumableLoader | NumberedBatches):
        data.global_rows = set(position.get("global_rows", ()))
    if isinstance(data, ResumableLoader):
        data.restore(position, if_resharded)
    elif not (isinstance(position, dict) and _OF_PROCESSES in position):
        data.restore(position)
    elif len(states := position[_OF_PROCESSES]) == jax.process_count():
        data.restore(states[jax.process_index()])
    elif if_resharded == "continue":
        data.restore(states[0])
    elif if_resharded == "refuse":
        raise ValueError(
            f"the run saved a different state of its {type(data).__name__} for each of "
            f"{len(states)} processes, and now has {jax.process_count()}. Resume with "
            f"{len(states)}, or pass if_resharded='restart', which repeats all batches so far, or "
            "'continue', which gives every process the state of the first."
        )


class NumberedBatches:
    """The batches of a function from a step's number to its batch.

    Attributes:
      global_rows: The sizes of the global batches before a resume, if the checkpoint has them.
    """

    def __init__(self, batch_at: Callable[[int], PyTree]) -> None:
        self._batch_at, self._step = batch_at, 0
        self.global_rows: set[int] = set()

    def __next__(self) -> PyTree:
        self._step += 1
        return self._batch_at(self._step - 1)

    def state(self) -> dict[str, Any]:
        return {"step": self._step}

    def restore(self, state: Mapping[str, Any]) -> None:
        if "step" not in state:
            raise ValueError("run: this run began with a data loader; resume it with the same one.")
        self._step = state["step"]


class ResumableLoader:
    """The batches of an iterable as arrays, with the position of each process in it.

    Each epoch is read as a ``for`` loop reads it, and the batches end with an empty epoch. Grain
    gets one epoch, because it has its own ``repeat`` and ``num_epochs``. A source without a state
    is resumed by reading the used batches of its epoch again.

    Attributes:
      notes: Lines for the user that have not been shown yet.
      short_batches: Decides which batches are left out.
      global_rows: The sizes of the global batches before a resume, if the checkpoint has them.
    """

    def __init__(self, source: Any, read: Callable[[Any], PyTree] = as_arrays) -> None:
        self.source, self.name, self._read = source, type(source).__name__, read
        self.length, self._counts_epochs = length_of(source), False
        self._epoch = 0
        self._num_in_epoch = 0  # batches that the source has given, also those that were left out
        self._num_to_skip = 0  # those of them that a resumed source has yet to give again
        self._first: PyTree = None
        self._restored: Any = None
        self._iterator: Any = None
        self.notes: list[str] = []
        self.global_rows: set[int] = set()
        self.short_batches = ShortBatches(self.name, self.notes.append)
        # A loader with state_dict applies a loaded state in iter(), so that call has to wait.
        if hasattr(source, "state_dict") and hasattr(source, "load_state_dict"):
            self.kind = "state_dict"
        else:
            self._begin_epoch()
            is_sequence = isinstance(source, Sequence) and not hasattr(source, "set_epoch")
            self.kind = "index" if is_sequence else "plain"
            if hasattr(self._iterator, "get_state"):
                self.kind = "get_state"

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

    def count_epochs(self, takes: Callable[[int], bool]) -> None:
        """Makes each epoch use all its batches, short ones included, and repeats Grain too.

        Args:
          takes: Whether the step takes a short batch with so many rows; others are filled up.
        """
        self._counts_epochs, self.short_batches.takes = True, takes

    def __next__(self) -> PyTree:
        batch = self._next_of_epoch()
        if batch is None and (self._counts_epochs or self.kind != "get_state"):
            batch = self._first_of_next_epoch()
        if batch is None:
            raise StopIteration
        self._restored = None
        self._first = batch if (self._epoch, self._num_in_epoch) == (0, 1) else None
        return batch

    def _first_of_next_epoch(self) -> PyTree | None:
        ended = self._epoch, self._num_in_epoch
        self._epoch, self._num_in_epoch, self._restored = self._epoch + 1, 0, None
        self._begin_epoch()
        if (batch := self._next_of_epoch()) is None:
            self._epoch, self._num_in_epoch = ended
        elif self._epoch == 1 and not self._counts_epochs:
            if self.epochs_read is None:  # otherwise the progress shows the epoch
                self.notes.append("the batches have ended, and start again for each epoch")
        elif self._epoch == 1 and self.kind == "get_state":
            self.notes.append(
                f"the {self.name} has the same order in each epoch; for new ones, repeat() it and "
                "give steps_per_epoch="
            )
        return batch

    def _begin_epoch(self) -> None:
        source = self.source
        if self._epoch:
            for part in _parts_with_epochs(source):
                part.set_epoch(self._epoch)
        self._iterator = iter(source) if isinstance(source, Iterable) else source
        if self._iterator is source and self._restored is not None:  # iter() may have rewound it
            source.load_state_dict(copy.deepcopy(self._restored))

    def _next_of_epoch(self) -> PyTree | None:
        if self._iterator is None:
            self._begin_epoch()
        while self._num_to_skip:
            has_ended = next(self._iterator, None) is None
            self._num_to_skip = 0 if has_ended else self._num_to_skip - 1
        while (batch := self._read(next(self._iterator, None))) is not None:
            self._num_in_epoch += 1
            if (batch := self.short_batches.for_step(batch)) is not None:
                break
        return batch

    def bookmark(self) -> Callable[[], dict[str, Any]]:
        """Copies the present position; the result gathers :meth:`state` in all processes."""
        counts = {"epoch": self._epoch, "batches": self._num_in_epoch}
        counts |= self.short_batches.state()
        return functools.partial(_stored, self.name, self.kind, self._position(), counts)

    def state(self) -> dict[str, Any]:
        """The positions of all processes, as JSON; every process must call it."""
        return self.bookmark()()

    def _position(self) -> Any:
        """The source's own state."""
        position = self._restored  # until its next batch, an IterableDataset reports the old state
        if position is None and self.kind == "get_state":
            position = self._iterator.get_state()
        elif position is None and self.kind == "state_dict":
            position = self.source.state_dict()
        elif self.kind == "index":
            position = self._num_in_epoch
        return copy.deepcopy(position)

    def _go_to(self, position: Any) -> None:
        self._restored = position
        if position is None:
            return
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
        is_same_kind = (state.get("format"), state.get("kind")) == (FORMAT, self.kind)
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
                "batches with which the run began. To start the data again instead, pass a "
                "generator: (batch for batch in batches)."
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
        if self._first is not None:  # an island has only looked at the first batch
            self._iterator = itertools.chain([self._first], self._iterator)
            self._first, self._num_in_epoch = None, 0
        if not (epoch or self.has_position):
            return
        if not is_resharded:
            self.short_batches.restore(saved[jax.process_index()])
        elif if_resharded != "continue" and not state.get("same_batches"):
            self.notes.append(f"the {self.name} has other shards, and begins its epoch again")
            count = 0
        # A source may shuffle in each iter(), so an iterator that is still unused is kept.
        if (self._epoch, self._num_in_epoch) != (epoch, 0):
            self._iterator = None
        self._epoch, self._num_in_epoch, self._num_to_skip = epoch, count, count
        if count:
            self.notes.append(
                f"the {self.name} goes on in epoch {epoch + 1}; it has no state_dict(), so its "
                f"first {count} batches are read again and skipped"
            )

    def _load(self, saved: Mapping[str, Any]) -> None:
        self._epoch, self._num_in_epoch = saved["epoch"], saved.get("batches", 0)
        arrays = np.frombuffer(base64.b64decode(saved["arrays"]), np.uint8)
        self._go_to(unpack(saved["position"], arrays))

    def _restore_resharded(
        self, saved: Sequence[Mapping[str, Any]], was_same: bool, if_resharded: IfResharded
    ) -> None:
        """Resumes from the positions that another number of processes has saved."""
        first = saved[0]
        if was_same and self._is_same_in_all():
            self._load(first)
            self.short_batches.restore(first)
            return
        places = [(x["epoch"], x["position"], x["arrays"]) for x in saved]
        is_common = all(place == places[0] for place in places)
        if if_resharded == "continue" and is_common:
            self._load(first)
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
                + (_CONTINUE if is_common else _CANNOT_CONTINUE)
            )
        self._epoch = epoch
        self.notes.append(f"the {self.name} starts again, and repeats {repeated}")

    def _is_same_in_all(self) -> bool:
        """Whether all processes would read the same next batch; it does not move the position."""
        if jax.process_count() == 1:
            return True
        position = self._position()
        if self._iterator is None:
            self._begin_epoch()
        leaves = jax.tree.leaves(self._read(next(self._iterator, None)))
        self._go_to(position)
        # A global array does not show what each process has read for it.
        mine = [jax.process_index() if is_global(x) else digest_of(x) for x in leaves]
        return all(other == mine for other in all_gather(mine, "the position of its data"))


def _stored(name: str, kind: str, position: Any, counts: dict[str, Any]) -> dict[str, Any]:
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


def _parts_with_epochs(source: Any) -> Iterable[Any]:
    """The loader and those of its parts that shuffle by the epoch, each once."""
    parts = [source]
    for _ in range(2):  # PyTorch's batch_sampler has a sampler of its own
        names = ("sampler", "batch_sampler", "dataset")
        parts += [getattr(part, name, None) for part in parts for name in names]
    return {id(part): part for part in parts if hasattr(part, "set_epoch")}.values()


def is_stored(source: Any) -> bool:
    """Whether a source holds its batches in memory, so that reading it runs no user code."""
    return type(source) in (list, tuple) or isinstance(source, np.ndarray | jax.Array)


def ignores_training(source: Any) -> bool:
    """Whether a source's batches cannot depend on the steps taken so far.

    Grain and loaders with worker processes prefetch by themselves. Any other code, such as a
    generator, may read the newest weights, or fill a buffer that an earlier batch still uses.
    """
    is_grain = type(source).__module__.partition(".")[0] == "grain"
    return is_stored(source) or is_grain or bool(getattr(source, "num_workers", 0))


def length_of(batches: Any) -> int | None:
    """The number of batches in an epoch, if the source says it; ``sys.maxsize`` if endless."""
    try:
        length = len(batches) if isinstance(batches, Sized) else None
    except TypeError:  # PyTorch's DataLoader of a stream
        return None
    # Grain's repeat() has the length sys.maxsize, which batching or slicing it then divides.
    return sys.maxsize if length is not None and length > 2**40 else length
