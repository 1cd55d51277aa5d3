"""Brings all processes back to one step, after a fault in the data was noticed some steps late.

Between two rounds, the other processes train on after one has lost its data, and every step
overwrites the state. But the state before the fault follows from an earlier one and the batches
since. The earlier state is the newest checkpoint, or a copy on the host: one until the loop's first
checkpoint, and of a small state a new one from time to time.
"""

import contextlib
from collections.abc import Callable
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.runtime.exit_on_failure import JobError
from jdml.runtime.messages import all_gather
from jdml.sharding.host_copy import offload_to_host
from jdml.sharding.platforms import platform
from jdml.train.monitor.progress import log_if_slow
from jdml.train.running import recovery
from jdml.train.running.history import StateCopy, tree_nbytes
from jdml.train.running.live_state import LiveState
from jdml.train.running.local_step_tracker import LocalStepTracker
from jdml.train.saving.checkpointer import Checkpointer

MAX_BYTES = 100_000_000
"""Per process, the limit for all kept batches, and the size up to which a state counts as small."""

MAX_CALLS = 10_000
"""The limit for the number of kept batches."""

CALLS_PER_COPY = 200
"""The number of calls after which a small state is copied again."""

Bookmark = Callable[[], Any]
"""Returns a position in the data, as a checkpoint stores it."""


class ReplayLog:
    """An earlier state on which all processes agree, and the calls of the step since then.

    Args:
      live: The state that is trained.
      checkpointer: The run's checkpoints.
    """

    def __init__(self, live: LiveState, checkpointer: Checkpointer) -> None:
        self._live, self._checkpointer = live, checkpointer
        self._max_bytes = MAX_BYTES * jax.process_count()
        self._is_small = tree_nbytes(live.arrays) <= self._max_bytes
        self.restart(is_saved=False)

    def restart(self, is_saved: bool) -> None:
        """Starts from the present state, whose batches the processes have all compared.

        Args:
          is_saved: Whether a checkpoint holds this state, so that it needs no copy.
        """
        self._base_step, self._bytes, self._is_closed = self._live.number, 0, False
        self._batches: list[PyTree] = []
        self._positions: list[Bookmark] = []  # before each batch
        self._copy = None if is_saved else StateCopy(self._live.arrays, self._base_step)

    def shorten(self) -> None:
        """Restarts the log if a hook has saved the state, or if it is long and a copy is cheap."""
        if self._checkpointer.last_record.get("step") == self._live.number > self._base_step:
            self.restart(is_saved=not self._is_closed)  # the hook may also have changed it
        elif self._is_small and (self._is_closed or len(self._batches) >= CALLS_PER_COPY):
            self.restart(is_saved=False)

    def add(self, batch: PyTree, position: Bookmark) -> None:
        """Records the last call, with the position before its batch."""
        if self._is_closed:
            return
        step = self._live.step
        # On CPUs, an array may share its memory with a buffer that the loader fills again.
        self._batches.append(offload_to_host(batch) if platform(step.mesh) == "cpu" else batch)
        self._positions.append(position)
        self._bytes += tree_nbytes(batch)
        is_too_long = self._bytes > self._max_bytes or len(self._batches) > MAX_CALLS
        # A repeated private step would draw new noise, and spend more of the privacy budget.
        if is_too_long or step.privacy is not None:
            self.close_before_last_call()

    def close_before_last_call(self) -> None:
        """Notes that the last call cannot be repeated, as when a hook has changed its result."""
        if not self._is_closed and self._batches:
            self._batches.pop()
            self._is_closed = True

    def return_to_common_step(
        self, local_steps: LocalStepTracker, log: Callable[[str], None]
    ) -> Bookmark | None:
        """Undoes the steps that any process has taken after a fault; every process must call it.

        Returns:
          The position in the data that belongs to the new state, or None for the present one.
        """
        live = self._live
        comparison, per_call = live.step.placer.comparison, live.step.steps_per_call
        with contextlib.suppress(JobError):  # the error may have had another cause than the data
            comparison.check_used()
        own = live.number, live.number - comparison.num_invalid * per_call, len(self._batches)
        reached, valid, logged = zip(*all_gather(own, "its last valid step"), strict=True)
        local_steps.realign()
        if min(valid) == max(reached):
            return None
        num_calls = min(max(min(valid) - self._base_step, 0) // per_call, *logged)
        number = self._base_step + num_calls * per_call
        log(
            f"an error was noticed after step {max(reached)}; all processes return to step {number}"
        )
        with log_if_slow(log, f"recomputing step {number}"):
            self._load_base_state()
            for batch in self._batches[:num_calls]:
                local_steps.repeat_call(batch)
        return self._positions[num_calls] if num_calls < len(self._positions) else None

    def _load_base_state(self) -> None:
        live = self._live
        if self._copy is None:
            self._checkpointer.wait()
            recovery.reload(self._checkpointer, live, self._base_step)
        else:
            for array in jax.tree.leaves(live.arrays):  # makes room for the copy
                array.delete()
            live.arrays, live.number = self._copy.to_devices(), self._base_step
