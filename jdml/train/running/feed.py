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
from jdml.sharding.divisibility import count_shards
from jdml.sharding.host_arrays import is_global
from jdml.sharding.paths import leaves_with_paths
from jdml.train.monitor.time_breakdown import TimeBreakdown
from jdml.train.running.batch_arrays import copy_buffers, warn_of_wide_integers
from jdml.train.running.history import tree_nbytes
from jdml.train.running.live_state import LiveState
from jdml.train.running.loaders import ResumableLoader
from jdml.train.running.local_step_tracker import LocalStepTracker
from jdml.train.running.numbered_batches import NumberedBatches
from jdml.train.running.positions import DataProgress, gather_iterator_states, with_progress
from jdml.train.running.sources import is_safe_to_prefetch

MAX_GROUP_BYTES = 64_000_000
"""The processes read no further batches for a group if its global batches would exceed this."""


class DataEndedError(JobError):
    """The source has no batch for the next step."""


class PlacedBatch(NamedTuple):
    """The batch for a call of the step.

    Attributes:
      arrays: The global batch, or one for each step of the call, stacked along a new leading dim.
      epoch: The epochs read up to it; None if the data has no length.
    """

    arrays: PyTree
    epoch: float | None


_PendingBatches = list[tuple[Callable[[], PyTree], float | None]]
"""For each batch that was drawn, the result of ``BatchPlacer.begin`` and the epoch."""


class BatchFeed:
    """Draws the batch for each call of the step, and tracks the data's position for checkpoints.

    If the data fails or ends in one process, all raise an error, and can save together.

    Args:
      data: The result of :func:`jdml.train.running.loaders.make_resumable`.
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
        log: Callable[[str], object],
        has_checkpoints: bool,
        times: TimeBreakdown,
    ) -> None:
        step = self._step = live.step
        self._data, self._live, self._log, self._has_checkpoints = data, live, log, has_checkpoints
        self._times, self._progress = times, progress
        self._placer = step.placer
        self._placer.restart(log)
        self._loader = data if isinstance(data, ResumableLoader) else None
        self.may_read_ahead = self._loader is not None and is_safe_to_prefetch(self._loader.source)
        if self._placer.is_active:
            self.may_read_ahead = all(all_gather(self.may_read_ahead, "the kind of its data"))
        self._prefetched: _PendingBatches = []
        self._failure: BaseException | None = None
        self._largest_bytes = 1
        # The positions before the batches that were drawn, and that no step has taken yet.
        self._unused_positions = collections.deque[Callable[[], Any]]()
        self._has_host_arrays = False
        self._is_first = True
        self._logged_messages: list[str] = []  # the loaders' notes, which only process 0 prints
        # An iterator with a state of its own checks its batch size itself.
        self._saves_batch_sizes = isinstance(data, ResumableLoader | NumberedBatches)
        self._saved_batch_sizes: set[int] = (
            data.saved_batch_sizes if self._saves_batch_sizes else set()
        )
        self._batch_sizes: set[int] = set()
        if self._loader is not None:
            if has_checkpoints and not self._loader.has_position:
                log("the position in these batches cannot be saved, so a resume starts them again")
            self._log_loader_messages(self._loader)

    def next(
        self, count: int, is_last: bool, local_steps: LocalStepTracker | None
    ) -> list[PlacedBatch]:
        """The batches of the next ``count`` calls, after one vote; fewer if they are large.

        If the data fails or ends, the result has the batches before, and the next call raises.
        Calls that ``silent`` knows to exchange nothing need no vote.
        """
        if self._failure is not None:
            raise self._failure
        count = min(count, max(MAX_GROUP_BYTES // self._largest_bytes, 1))
        with self._placer.reading(
            local_steps.get_independent_groups(count) if local_steps else None
        ):
            begun, self._prefetched = self._prefetched or self._start_placement(count), []
        group: list[PlacedBatch] = []
        try:
            for finish, epoch in begun:
                group.append(PlacedBatch(finish(), epoch))
        except (Exception, SystemExit) as error:
            if not group:
                raise
            self._failure = error
        if len(group) > 1:  # placing may have collectives, which must not run beside a step's
            jax.block_until_ready(group)
        self._after_placement()
        # On accelerators the vote on the following batch goes to the devices before this step
        # does, so it needs no coordinator.
        votes = self._placer.is_active and not self._step.local_steps
        goes_on = not is_last and self._failure is None
        if votes and goes_on and self.may_read_ahead and vote.host_runs_ahead():
            self._prefetched = self._start_placement(1, is_early=True)
        return group

    def _after_placement(self) -> None:
        placer = self._placer
        if self._is_first and self._has_host_arrays and placer.is_active and not placer.is_local:
            self._log("all processes pass the same batch, which is the global batch")
        self._is_first = False
        if (loader := self._loader) is not None:
            self._log_loader_messages(loader)
            loader.short_batches.shard_over(count_shards(placer.axes, placer.mesh), placer.is_local)

    def record_batch_size(self, batch: PyTree) -> None:
        """Records the size of a batch of a new shape, and says if a resume has changed it."""
        self._largest_bytes = max(self._largest_bytes, tree_nbytes(batch))
        if not self._saves_batch_sizes:
            return
        pairs = zip(jax.tree.leaves(batch), self._placer.get_sample_dims(batch), strict=True)
        rows = next((np.shape(x)[dim] for x, dim in pairs if dim is not None), 0)
        before, self._saved_batch_sizes = self._saved_batch_sizes, set()
        if before and rows not in before:
            self._log(
                f"the global batch has {rows} rows, but had {abridged(sorted(before), 4)} before "
                "the resume; the run goes on with the new size, and may repeat or skip rows"
            )
        else:
            self._batch_sizes |= before
        self._batch_sizes.add(rows)

    def log_all_loader_messages(self) -> None:
        """Prints the messages of the other processes' loaders; every process must call it."""
        if self._loader is None or not self._placer.is_active:
            return
        self._log_loader_messages(self._loader)
        notes = all_gather(self._logged_messages, "the notes on its data")
        for line in dict.fromkeys(line for own in notes for line in own):
            if line not in self._logged_messages:
                numbers = [number for number, own in enumerate(notes) if line in own]
                self._logged_messages.append(line)
                self._log(f"process {abridged(numbers, 8)}: {line}")

    def _log_loader_messages(self, loader: ResumableLoader) -> None:
        while loader.notes:
            self._logged_messages.append(loader.notes.pop(0))
            self._log(self._logged_messages[-1])

    def mark_used(self) -> None:
        """Notes that a step has taken the oldest unused batch of :meth:`next`."""
        if self._has_checkpoints:
            self.position_before_last_call = self._unused_positions.popleft()

    def rewind_to(self, position: Callable[[], Any]) -> None:
        """Makes an earlier value of ``before_last_used`` the position for checkpoints."""
        self._unused_positions.appendleft(position)

    @contextlib.contextmanager
    def track_position(self) -> Iterator[None]:
        """Lets ``live.position`` follow the used batches, and fixes it when the block ends."""
        if not self._has_checkpoints:
            yield
            return
        self._live.position = lambda: self._snapshot_position()()
        try:
            yield
        finally:
            self._live.position = self._snapshot_position()

    def _snapshot_position(self) -> Callable[[], Any]:
        """Copies the position after the used batches; the result gathers it in all processes."""
        of_source, progress = self._snapshot_source_position(), self._progress
        return lambda: with_progress(of_source(), progress)

    def _snapshot_source_position(self) -> Callable[[], Any]:
        own = self._unused_positions[0] if self._unused_positions else self._bookmark()
        if not self._saves_batch_sizes:
            return lambda: gather_iterator_states(own())
        sizes = {"global_rows": sorted(self._batch_sizes or self._saved_batch_sizes)}
        if self._loader is None:
            return lambda: gather_iterator_states(own() | sizes)
        is_same = jax.process_count() == 1 or (self._has_host_arrays and not self._placer.is_local)
        return lambda: own() | sizes | {"same_batches": is_same}

    def _start_placement(self, count: int, is_early: bool = False) -> _PendingBatches:
        """Draws batches, and starts to compare them with those of the other processes."""
        # A process that has no batch must still vote if the others do.
        always = self._loader is not None or self._has_host_arrays or self._is_first
        batches, epochs, error = list[PyTree](), [], None
        # Reading that ends before the running call does has kept no device waiting.
        with self._times.measure("waiting for batches", only_if=self._live.is_ready):
            while len(batches) < count and error is None:
                if self._has_checkpoints:
                    self._unused_positions.append(self._bookmark())
                try:
                    batch = self._read_batch()
                    if self._placer.is_active:
                        self._placer.get_sample_dims(batch)  # raises for a malformed batch
                    batches.append(batch)
                except (Exception, SystemExit) as caught:
                    if type(caught) is JobError:  # the loader has met the others, so all know it
                        raise
                    error = caught
                epochs.append(None if self._loader is None else self._loader.epochs_read)
        if batches:
            self._has_host_arrays = not all(map(is_global, jax.tree.leaves(batches)))
        begun = self._placer.start_placing(batches, error, always, is_early, are_copies=True)
        return list(zip(begun, epochs, strict=True))

    def _bookmark(self) -> Callable[[], Any]:
        if self._loader is not None:
            return self._loader.bookmark()
        position = copy.deepcopy(self._data.state())
        return lambda: position

    def _read_batch(self) -> PyTree:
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
    return _make_stack_fn(xs[0].sharding)(xs)


@functools.cache
def _make_stack_fn(sharding: jax.sharding.Sharding) -> Callable[[Any], jax.Array]:
    if not isinstance(sharding, NamedSharding):
        return jnp.stack
    # The stacked batches have the same sharding, so that no row moves to another device.
    stacked = NamedSharding(sharding.mesh, PartitionSpec(None, *sharding.spec))
    return jax.jit(jnp.stack, out_shardings=stacked)
