"""Rewinds all processes to a common step after a data error that was detected late.

With methods such as local SGD, processes do not communicate between exchanges. If one process's
data fails, the others keep training, so no common state is left to checkpoint. That state can be
recomputed by replaying the recorded batches from a *base state*.

The base state is the newest checkpoint or a copy in host memory. A copy is used until the loop's
first checkpoint, and a small state is copied again periodically to keep the replay short.

``live`` holds the current state, and ``live.number`` counts its completed steps.
"""

import contextlib
from collections.abc import Callable
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.runtime.exit_on_failure import JobError
from jdml.runtime.messages import all_gather
from jdml.sharding.batches.samples import tree_nbytes
from jdml.sharding.platforms import platform
from jdml.sharding.trees.host_copy import offload_to_host
from jdml.train.monitor.progress import log_if_slow
from jdml.train.running import recovery
from jdml.train.running.history import StateCopy
from jdml.train.running.live_state import LiveState
from jdml.train.running.local_step_tracker import LocalStepTracker
from jdml.train.saving.checkpointer import Checkpointer

MAX_BYTES = 100_000_000
"""The per-process limit on recorded batches, and the size up to which a state counts as small."""

MAX_CALLS = 10_000
"""The maximum number of recorded batches."""

CALLS_PER_COPY = 200
"""The number of calls after which a small state is copied again."""

Bookmark = Callable[[], Any]
"""A function that returns a data position in the form that a checkpoint stores."""


class ReplayLog:
    """A base state on which all processes agree, and the batches trained on since then.

    Once a call cannot be recorded, the log is *closed*: it ignores calls until the next restart.
    """

    def __init__(self, live: LiveState, checkpointer: Checkpointer) -> None:
        self._live, self._checkpointer = live, checkpointer
        self._max_bytes = MAX_BYTES * jax.process_count()
        self._is_small = tree_nbytes(live.arrays) <= self._max_bytes
        self.restart(is_saved=False)

    def restart(self, is_saved: bool) -> None:
        """Makes the current state the base. All processes must have verified its batches.

        Args:
          is_saved: Whether a checkpoint holds this state, so that it needs no copy.
        """
        self._base_step, self._bytes, self._is_closed = self._live.number, 0, False
        self._batches: list[PyTree] = []
        self._positions: list[Bookmark] = []  # before each batch
        self._copy = None if is_saved else StateCopy(self._live.arrays, self._base_step)

    def shorten(self) -> None:
        """Restarts the log if a hook has saved the state, or if it is long and a copy is cheap."""
        is_step_saved = self._checkpointer.last_record.get("step") == self._live.number
        if is_step_saved and self._live.number > self._base_step:
            self.restart(is_saved=not self._is_closed)  # the hook may also have changed it
        elif self._is_small and (self._is_closed or len(self._batches) >= CALLS_PER_COPY):
            self.restart(is_saved=False)

    def add(self, batch: PyTree, is_copy: bool, position: Bookmark) -> None:
        """Records the batch of the last call, and the data position before that batch.

        ``is_copy`` is whether the batch shares no memory with the loader.
        """
        if self._is_closed:
            return
        step = self._live.step
        # On CPUs, an array may share its memory with a buffer that the loader fills again.
        may_change = not is_copy and platform(step.mesh) == "cpu"
        self._batches.append(offload_to_host(batch) if may_change else batch)
        self._positions.append(position)
        self._bytes += tree_nbytes(batch)
        is_too_long = self._bytes > self._max_bytes or len(self._batches) > MAX_CALLS
        # A repeated private step would draw new noise, and spend more of the privacy budget.
        if is_too_long or step.privacy is not None:
            self.close_before_last_call()

    def close_before_last_call(self) -> None:
        """Drops the last call and closes the log, for example if a hook changed its result."""
        if not self._is_closed and self._batches:
            self._batches.pop()
            self._is_closed = True

    def return_to_common_step(
        self, local_steps: LocalStepTracker, log: Callable[[str], None]
    ) -> Bookmark | None:
        """Undoes the steps that any process took after an error. All processes must call this.

        Returns:
          The data position of the rewound state, or None if the current position still applies.
        """
        live = self._live
        comparison, per_call = live.step.placer.comparison, live.step.steps_per_call
        with contextlib.suppress(JobError):  # the error may not have come from the data
            comparison.check_used()
        # Each process reports its current step, its last step before the processes' batches
        # mismatched, and how many calls it can replay.
        local_counts = (
            live.number,
            live.number - comparison.num_invalid * per_call,
            len(self._batches),
        )
        reached, valid, num_recorded = zip(
            *all_gather(local_counts, "its last valid step"), strict=True
        )
        local_steps.realign()
        if min(valid) == max(reached):
            return None
        # Replay up to the last step that is valid and recorded in every process.
        num_calls = min(max(min(valid) - self._base_step, 0) // per_call, *num_recorded)
        target_step = self._base_step + num_calls * per_call
        log(
            f"an error was noticed after step {max(reached)}; all processes return to step "
            f"{target_step}"
        )
        with log_if_slow(log, f"recomputing step {target_step}"):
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
            for array in jax.tree.leaves(live.arrays):  # frees memory for the copy
                array.delete()
            live.arrays, live.number = self._copy.to_devices(), self._base_step
