"""Reads batches for the training loop, places them on devices, and tracks the data position.

In a multi-process job, a step hangs if one process has no batch, or a batch of another shape. The
processes therefore first *vote*: they exchange a short summary of their batches through the step's
``BatchPlacer``. One vote can cover a group of calls (see ``call_groups``).

Batches may be read ahead of training, so the feed records the data position before each one. A
checkpoint stores the position of the first batch that has not been trained on. Positions are passed
around as functions, because gathering one across processes is only needed for a save.
"""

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
from jdml.sharding.batches.samples import tree_nbytes
from jdml.sharding.multihost.arrays import is_global
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.user_mesh.caller import call_in_callers_mesh
from jdml.train.monitor.time_breakdown import TimeBreakdown
from jdml.train.running.batch_arrays import copy_buffers
from jdml.train.running.live_state import LiveState
from jdml.train.running.loaders import ResumableLoader
from jdml.train.running.local_step_tracker import LocalStepTracker
from jdml.train.running.numbered_batches import NumberedBatches
from jdml.train.running.positions import DataProgress, gather_iterator_states, with_progress
from jdml.train.running.short_batches import BatchRepeater
from jdml.train.running.sources import is_safe_to_prefetch
from jdml.train.running.wide_integers import hide_wide_integers

MAX_GROUP_BYTES = 64_000_000
"""The maximum total size of a group's global batches. A group has at least one batch."""


class DataEndedError(JobError):
    """The source has no batch for the next step."""


class PlacedBatch(NamedTuple):
    """The batch for a call of the step.

    Attributes:
      arrays: The global batch, or one for each step of the call, stacked along a new leading dim.
      epoch: The fractional number of epochs read up to this batch; None if the data has no length.
      is_copy: Whether the feed has copied all arrays, so that no loader can overwrite them.
    """

    arrays: PyTree
    epoch: float | None
    is_copy: bool


_PendingBatches = list[tuple[Callable[[], PyTree], float | None, bool]]
"""For each batch that was read: a function that finishes placing it, ``epoch`` and ``is_copy``."""


class BatchFeed:
    """The source of batches for a training loop.

    If the data fails or ends in one process, all processes raise, so they can still save together.

    Inside ``track_position``, the loop gets a group of batches from ``next``, and calls
    ``mark_used`` for each batch that it trains on. This advances the position that a save stores.

    Args:
      data: The result of :func:`jdml.train.running.loaders.make_resumable`.
      progress: Bookkeeping that is saved along with the data position.
      live: The training state.
      log: Prints a message.
      has_checkpoints: Whether the run saves checkpoints. If not, positions are not tracked.
      times: Accumulates the time that the devices spend waiting for data.

    Attributes:
      may_read_ahead: Whether it is safe in all processes to read a batch before the preceding steps
        have run.
      position_before_last_call: The position before the last call's batch, if it is tracked.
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
        self._repeat_if_needed = BatchRepeater(step, log)
        self._loader = data if isinstance(data, ResumableLoader) else None
        self.may_read_ahead = self._loader is not None and is_safe_to_prefetch(self._loader.source)
        # For each process whose last batch may be short: the batches of its epoch, and those left.
        self._epoch_ends: list[list[int]] = []
        self._num_read = 0
        if self._placer.is_active:
            own = self.may_read_ahead, self._loader and self._loader.find_short_batches()
            reports = all_gather(own, "the kind of its data")
            self.may_read_ahead = all(may_read_ahead for may_read_ahead, _ in reports)
            self._epoch_ends = [ends for _, ends in reports if ends]
        self._prefetched: _PendingBatches = []  # read early, for the next call of next()
        self._failure: BaseException | None = None  # deferred to the next call of next()
        self._largest_bytes = 1  # the size of the largest batch so far, which limits a group
        # The data position before each batch that has been read but not yet trained on.
        self._unused_positions = collections.deque[Callable[[], Any]]()
        self._has_host_arrays = False  # whether the latest batches had any non-global leaf
        self._is_first = True  # until the first group is placed
        self._logged_messages: list[str] = []  # from the loaders; only process 0 prints them
        # An iterator that implements state() and restore() checks its batch size itself.
        self._saves_batch_sizes = isinstance(data, ResumableLoader | NumberedBatches)
        # The sizes from the checkpoint; cleared once the first batch has been compared with them.
        self._saved_batch_sizes: set[int] = (
            data.saved_batch_sizes if self._saves_batch_sizes else set()
        )
        self._batch_sizes: set[int] = set()  # the global batch sizes to save with the position
        if self._loader is not None:
            self._log_loader_messages(self._loader)

    def next(
        self, count: int, is_last: bool, local_steps: LocalStepTracker | None
    ) -> list[PlacedBatch]:
        """Returns the batches for the next calls of the step, after a single vote.

        If the data fails or ends partway, the batches before that point are returned, and the next
        call of this method raises.

        Args:
          count: The number of calls. Fewer batches are returned if they are large.
          is_last: Whether these calls finish the run, so that nothing is prefetched.
          local_steps: Identifies calls without communication between workers, which need no vote
            among all processes.
        """
        if self._failure is not None:
            raise self._failure
        count = min(count, max(MAX_GROUP_BYTES // self._largest_bytes, 1))
        groups = local_steps.get_independent_groups(count) if local_steps else None
        with self._placer.reading(None if groups and self._may_differ_in_size(count) else groups):
            pending = self._prefetched or self._start_placement(count)
            self._prefetched = []
        if local_steps:  # Placement must not overlap with those that ran during the vote.
            self._live.wait_on_cpus()
        group: list[PlacedBatch] = []
        try:
            for finish, epoch, is_copy in pending:
                group.append(PlacedBatch(self._repeat_if_needed(finish()), epoch, is_copy))
        except (Exception, SystemExit) as error:
            if not group:
                raise
            self._failure = error
        # Placement may run collectives, which must not overlap with the step's collectives.
        if len(group) > 1:
            jax.block_until_ready(group)
        self._after_placement()
        # On accelerators, the vote on the next batch is enqueued on the devices before this step,
        # so it does not need the coordination service.
        needs_vote = self._placer.is_active and not self._step.local_steps
        has_more_steps = not is_last and self._failure is None
        if needs_vote and has_more_steps and self.may_read_ahead and vote.host_runs_ahead():
            self._prefetched = self._start_placement(1, is_early=True)
        return group

    def _may_differ_in_size(self, count: int) -> bool:
        """Returns whether a process may have a short batch among the next, which all must join."""
        if not self._placer.is_local:
            return False
        return any(
            (left - 1 - self._num_read) % length < count for length, left in self._epoch_ends
        )

    def _after_placement(self) -> None:
        """Logs pending messages."""
        placer = self._placer
        if self._is_first and self._has_host_arrays and placer.is_active and not placer.is_local:
            self._log("all processes pass the same batch, which is the global batch")
        self._is_first = False
        if self._loader is not None:
            self._log_loader_messages(self._loader)

    def record_batch_size(self, batch: PyTree) -> None:
        """Records the size of a batch with a new shape, and reports a change since the resume."""
        self._largest_bytes = max(self._largest_bytes, tree_nbytes(batch))
        if not self._saves_batch_sizes:
            return
        pairs = zip(jax.tree.leaves(batch), self._placer.get_sample_dims(batch), strict=True)
        size = next((np.shape(x)[dim] for x, dim in pairs if dim is not None), 0)
        saved_sizes, self._saved_batch_sizes = self._saved_batch_sizes, set()
        if saved_sizes and size not in saved_sizes:
            self._log(
                f"the global batch has {size} examples, but had {abridged(sorted(saved_sizes), 4)} "
                "before the resume; the run continues with the new size, and may repeat or skip "
                "examples"
            )
        else:
            self._batch_sizes |= saved_sizes
        self._batch_sizes.add(size)

    def log_all_loader_messages(self) -> None:
        """Prints the messages of the other processes' loaders; every process must call it."""
        if self._loader is None or not self._placer.is_active:
            return
        self._log_loader_messages(self._loader)
        per_process = all_gather(self._logged_messages, "the notes on its data")
        for message in dict.fromkeys(message for messages in per_process for message in messages):
            if message not in self._logged_messages:
                ranks = [rank for rank, messages in enumerate(per_process) if message in messages]
                self._logged_messages.append(message)
                self._log(f"process {abridged(ranks, 8)}: {message}")

    def _log_loader_messages(self, loader: ResumableLoader) -> None:
        while loader.notes:
            self._logged_messages.append(loader.notes.pop(0))
            self._log(self._logged_messages[-1])

    def mark_used(self) -> None:
        """Records that a step has consumed the oldest unused batch from :meth:`next`."""
        if self._has_checkpoints:
            self.position_before_last_call = self._unused_positions.popleft()

    def rewind_to(self, position: Callable[[], Any]) -> None:
        """Makes checkpoints store an earlier value of ``position_before_last_call``."""
        self._unused_positions.appendleft(position)

    @contextlib.contextmanager
    def track_position(self) -> Iterator[None]:
        """Keeps ``live.position`` up to date within the block, and freezes it on exit."""
        if not self._has_checkpoints:
            yield
            return
        self._live.position = lambda: self._snapshot_position()()
        try:
            yield
        finally:
            self._live.position = self._snapshot_position()

    def _snapshot_position(self) -> Callable[[], Any]:
        """Snapshots the data position, and returns a function that gathers it across processes."""
        source_position, progress = self._snapshot_source_position(), self._progress
        return lambda: with_progress(source_position(), progress)

    def _snapshot_source_position(self) -> Callable[[], Any]:
        bookmark = self._unused_positions[0] if self._unused_positions else self._bookmark()
        if not self._saves_batch_sizes:
            return lambda: gather_iterator_states(bookmark())
        sizes = {"global_rows": sorted(self._batch_sizes or self._saved_batch_sizes)}
        if self._loader is None:
            return lambda: gather_iterator_states(bookmark() | sizes)
        is_same = jax.process_count() == 1 or (self._has_host_arrays and not self._placer.is_local)
        return lambda: bookmark() | sizes | {"same_batches": is_same}

    def _start_placement(self, count: int, is_early: bool = False) -> _PendingBatches:
        """Reads up to ``count`` batches, and starts the vote on them.

        An error while reading goes into the vote and gets a final entry, whose function raises.
        """
        # A process that has no batch must still vote if the others do.
        must_vote = self._loader is not None or self._has_host_arrays or self._is_first
        batches, epochs, error = list[PyTree](), [], None
        # Reading only counts as waiting if the devices are idle by the time it ends.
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
                    if type(caught) is JobError:  # all processes already know of this error
                        raise
                    error = caught
                epochs.append(None if self._loader is None else self._loader.epochs_read)
        leaves = jax.tree.leaves(batches)
        if batches:
            self._has_host_arrays = not all(map(is_global, leaves))
        are_copies = all(isinstance(x, np.ndarray) for x in leaves)  # see `copy_buffers`
        self._num_read += len(batches)
        finishers = self._placer.start_placing(
            batches, error, must_vote, is_early, are_copies=True, joins_unequal_sizes=True
        )
        return [(*pair, are_copies) for pair in zip(finishers, epochs, strict=True)]

    def _bookmark(self) -> Callable[[], Any]:
        """Captures the source's current position, and returns a function that retrieves it."""
        if self._loader is not None:
            return self._loader.bookmark()
        position = copy.deepcopy(self._data.state())
        return lambda: position

    def _read_next(self) -> PyTree:
        """Returns a copy of the next batch."""
        if self._loader is not None:
            return next(self._loader)
        return copy_buffers(hide_wide_integers(call_in_callers_mesh(next, self._data)))

    def _read_batch(self) -> PyTree:
        """Reads the batch for one call, stacking several if a call runs several steps."""
        try:
            batches = [self._read_next() for _ in range(self._step.steps_per_call)]
        except StopIteration:
            message = (
                "the batches have ended before num_steps; repeat the data, or shorten the run."
            )
            if self._loader is not None and self._loader.use is not None:
                message += " A resume skips the batches of earlier steps, unless restart_data=True."
            raise DataEndedError(message) from None
        if len(batches) == 1:
            return batches[0]
        first, *others = ({path: np.shape(x) for path, x in leaves_with_paths(b)} for b in batches)
        if other := next((shapes for shapes in others if shapes != first), None):
            raise ValueError(
                f"a batch has the shapes {other}, but another of the same call has {first}; pad "
                "the batches of a call to the same shapes, also an epoch's last, or use "
                "steps_per_call=1."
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
    # Stacking preserves the sharding, so that no example moves to another device.
    stacked = NamedSharding(sharding.mesh, PartitionSpec(None, *sharding.spec))
    return jax.jit(jnp.stack, out_shardings=stacked)
