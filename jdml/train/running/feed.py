"""Gives the training loop its batches, on which all processes have agreed."""

import collections
import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.runtime import vote
from jdml.runtime.exit_on_failure import JobError
from jdml.runtime.messages import all_gather
from jdml.sharding.fit import num_parts
from jdml.sharding.host_arrays import is_global
from jdml.sharding.paths import leaves_with_paths
from jdml.train.monitor.time_shares import TimeShares
from jdml.train.running.batch_arrays import copy_buffers, warn_of_wide_integers
from jdml.train.running.history import bytes_of
from jdml.train.running.live_state import LiveState
from jdml.train.running.loaders import ResumableLoader
from jdml.train.running.numbered_batches import NumberedBatches
from jdml.train.running.positions import DataProgress, position_of_all, with_progress
from jdml.train.running.silent_steps import SilentSteps
from jdml.train.running.sources import ignores_training

MOST_BYTES = 64_000_000
"""The processes read no further batches for a group if its global batches would exceed this."""


class DataEndedError(JobError):
    """The source has no batch for the next step."""


class FedBatch(NamedTuple):
    """The batch for a call of the step.

    Attributes:
      arrays: The global batch, or one for each step of the call, stacked along a new leading dim.
      epoch: The epochs read up to it; None if the data has no length.
    """

    arrays: PyTree
    epoch: float | None


_Begun = list[tuple[Callable[[], PyTree], float | None]]
"""For each batch that was drawn, the result of ``BatchPlacer.begin`` and the epoch."""


class BatchFeed:
    """Draws the batch for each call of the step, and tracks the data's position for checkpoints.

    If the data fails or ends in one process, all raise an error, and can save together.

    Args:
      data: The result of :func:`jdml.train.running.loaders.resumable`.
      progress: Is saved with its position.
      live: The state that the batches train.
      say: Shows a line.
      is_saved: Whether the run has checkpoints.
      times: Counts the time in which the devices wait for the data.

    Attributes:
      may_read_ahead: Whether all processes may read a batch before the steps that precede it.
      before_last_used: The position before the batch of the last call, if the run is saved.
    """

    def __init__(
        self,
        data: Any,
        progress: DataProgress,
        live: LiveState,
        say: Callable[[str], object],
        is_saved: bool,
        times: TimeShares,
    ) -> None:
        step = self._step = live.step
        self._data, self._live, self._say, self._is_saved = data, live, say, is_saved
        self._times, self._progress = times, progress
        self._placer = step.placer
        self._placer.restart(say)
        self._loader = data if isinstance(data, ResumableLoader) else None
        self.may_read_ahead = self._loader is not None and ignores_training(self._loader.source)
        if self._placer.is_active:
            self.may_read_ahead = all(all_gather(self.may_read_ahead, "the kind of its data"))
        self._ahead: _Begun = []
        self._failure: BaseException | None = None
        self._largest_bytes = 1
        # The positions before the batches that were drawn, and that no step has taken yet.
        self._before_unused = collections.deque[Callable[[], Any]]()
        self._has_host_arrays = False
        self._is_first = True
        self._shown: list[str] = []  # the loaders' notes, which only process 0 prints
        # An iterator with a state of its own checks its batch size itself.
        self._saves_rows = isinstance(data, ResumableLoader | NumberedBatches)
        self._rows_before: set[int] = data.global_rows if self._saves_rows else set()
        self._rows: set[int] = set()
        if self._loader is not None:
            if is_saved and not self._loader.has_position:
                say("the position in these batches cannot be saved, so a resume starts them again")
            self._show_own_notes(self._loader)

    def next(self, count: int, is_last: bool, silent: SilentSteps | None) -> list[FedBatch]:
        """The batches of the next ``count`` calls, after one vote; fewer if they are large.

        If the data fails or ends, the result has the batches before, and the next call raises.
        Calls that ``silent`` knows to exchange nothing need no vote.
        """
        if self._failure is not None:
            raise self._failure
        count = min(count, max(MOST_BYTES // self._largest_bytes, 1))
        with self._placer.reading(silent.groups_for(count) if silent else None):
            begun, self._ahead = self._ahead or self._begin(count), []
        group: list[FedBatch] = []
        try:
            for finish, epoch in begun:
                group.append(FedBatch(finish(), epoch))
        except (Exception, SystemExit) as error:
            if not group:
                raise
            self._failure = error
        if len(group) > 1:  # placing may have collectives, which must not run beside a step's
            jax.block_until_ready(group)
        self._note_placed()
        # On accelerators the vote on the following batch goes to the devices before this step
        # does, so it needs no coordinator.
        votes = self._placer.is_active and not self._step.local_steps
        goes_on = not is_last and self._failure is None
        if votes and goes_on and self.may_read_ahead and vote.host_runs_ahead():
            self._ahead = self._begin(1, is_early=True)
        return group

    def _note_placed(self) -> None:
        placer = self._placer
        if self._is_first and self._has_host_arrays and placer.is_active and not placer.is_local:
            self._say("all processes pass the same batch, which is the global batch")
        self._is_first = False
        if (loader := self._loader) is not None:
            self._show_own_notes(loader)
            loader.short_batches.shard_over(num_parts(placer.axes, placer.mesh), placer.is_local)

    def note_size(self, batch: PyTree) -> None:
        """Records the size of a batch of a new shape, and says if a resume has changed it."""
        self._largest_bytes = max(self._largest_bytes, bytes_of(batch))
        if not self._saves_rows:
            return
        pairs = zip(jax.tree.leaves(batch), self._placer.dims_of(batch), strict=True)
        rows = next((np.shape(x)[dim] for x, dim in pairs if dim is not None), 0)
        before, self._rows_before = self._rows_before, set()
        if before and rows not in before:
            self._say(
                f"the global batch has {rows} rows, but had {abridged(sorted(before), 4)} before "
                "the resume; the run goes on with the new size, and may repeat or skip rows"
            )
        else:
            self._rows |= before
        self._rows.add(rows)

    def show_notes_of_all(self) -> None:
        """Prints the messages of the other processes' loaders; every process must call it."""
        if self._loader is None or not self._placer.is_active:
            return
        self._show_own_notes(self._loader)
        notes = all_gather(self._shown, "the notes on its data")
        for line in dict.fromkeys(line for own in notes for line in own):
            if line not in self._shown:
                numbers = [number for number, own in enumerate(notes) if line in own]
                self._shown.append(line)
                self._say(f"process {abridged(numbers, 8)}: {line}")

    def _show_own_notes(self, loader: ResumableLoader) -> None:
        while loader.notes:
            self._shown.append(loader.notes.pop(0))
            self._say(self._shown[-1])

    def mark_used(self) -> None:
        """Notes that a step has taken the oldest unused batch of :meth:`next`."""
        if self._is_saved:
            self.before_last_used = self._before_unused.popleft()

    def back_to(self, position: Callable[[], Any]) -> None:
        """Makes an earlier value of ``before_last_used`` the position for checkpoints."""
        self._before_unused.appendleft(position)

    @contextlib.contextmanager
    def giving_position(self) -> Iterator[None]:
        """Lets ``live.position`` follow the used batches, and fixes it when the block ends."""
        if not self._is_saved:
            yield
            return
        self._live.position = lambda: self._position()()
        try:
            yield
        finally:
            self._live.position = self._position()

    def _position(self) -> Callable[[], Any]:
        """Copies the position after the used batches; the result gathers it in all processes."""
        of_source, progress = self._position_of_source(), self._progress
        return lambda: with_progress(of_source(), progress)

    def _position_of_source(self) -> Callable[[], Any]:
        own = self._before_unused[0] if self._before_unused else self._bookmark()
        if not self._saves_rows:
            return lambda: position_of_all(own())
        sizes = {"global_rows": sorted(self._rows or self._rows_before)}
        if self._loader is None:
            return lambda: position_of_all(own() | sizes)
        is_same = jax.process_count() == 1 or (self._has_host_arrays and not self._placer.is_local)
        return lambda: own() | sizes | {"same_batches": is_same}

    def _begin(self, count: int, is_early: bool = False) -> _Begun:
        """Draws batches, and starts to compare them with those of the other processes."""
        # A process that has no batch must still vote if the others do.
        always = self._loader is not None or self._has_host_arrays or self._is_first
        batches, epochs, error = list[PyTree](), [], None
        # Reading that ends before the running call does has kept no device waiting.
        with self._times.of("waiting for batches", only_if=self._live.is_ready):
            while len(batches) < count and error is None:
                if self._is_saved:
                    self._before_unused.append(self._bookmark())
                try:
                    batch = self._draw()
                    if self._placer.is_active:
                        self._placer.dims_of(batch)  # raises for a malformed batch
                    batches.append(batch)
                except (Exception, SystemExit) as caught:
                    if type(caught) is JobError:  # the loader has met the others, so all know it
                        raise
                    error = caught
                epochs.append(None if self._loader is None else self._loader.epochs_read)
        if batches:
            self._has_host_arrays = not all(map(is_global, jax.tree.leaves(batches)))
        begun = self._placer.begin(batches, error, always, is_early, are_copies=True)
        return list(zip(begun, epochs, strict=True))

    def _bookmark(self) -> Callable[[], Any]:
        if self._loader is not None:
            return self._loader.bookmark()
        position = copy.deepcopy(self._data.state())
        return lambda: position

    def _draw(self) -> PyTree:
        try:
            batches = [copy_buffers(next(self._data)) for _ in range(self._step.steps_per_call)]
        except StopIteration:
            raise DataEndedError(
                "the batches have ended before num_steps; repeat the data, or shorten the run."
            ) from None
        if self._loader is None:  # as_arrays has checked a loader's batches
            for path, x in (leaf for batch in batches for leaf in leaves_with_paths(batch)):
                warn_of_wide_integers(f"the batch's entry {path!r}", x)
        if len(batches) == 1:
            return batches[0]
        first, *others = ({path: np.shape(x) for path, x in leaves_with_paths(b)} for b in batches)
        if other := next((shapes for shapes in others if shapes != first), None):
            raise ValueError(
                f"a batch has the shapes {other}, but another of the same call has {first}; pad "
                "the batches of a call to the same shapes, or use steps_per_call=1."
            )
        return jax.tree.map(_stack, *batches)


def _stack(*xs: Any) -> Any:
    if not isinstance(xs[0], jax.Array):
        return np.stack(xs)
    return _stacker(xs[0].sharding)(xs)


@functools.cache
def _stacker(sharding: jax.sharding.Sharding) -> Callable[[Any], jax.Array]:
    if not isinstance(sharding, NamedSharding):
        return jnp.stack
    # The stacked batches have the same sharding, so that no row moves to another device.
    stacked = NamedSharding(sharding.mesh, PartitionSpec(None, *sharding.spec))
    return jax.jit(jnp.stack, out_shardings=stacked)
