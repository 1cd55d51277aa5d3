"""Predicts which steps have no communication between workers, so processes need not synchronize.

A collective hangs if one process never starts it, or runs a program for different shapes. All
processes therefore compare their batches before a step in which workers exchange data. With methods
such as local SGD, most steps are local steps. Before a local step, batches are only compared within
each set of processes that still communicate, such as the hosts that shard one worker's model with
FSDP.
"""

from collections.abc import Callable, Collection

import numpy as np
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.runtime.messages import all_gather
from jdml.runtime.vote import ProcessGroups, vote_in_groups
from jdml.runtime.watchdog import mark_meeting, set_status
from jdml.sharding.multihost.arrays import axes_across_processes
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.trees.host_copy import offload_to_host, restore_to_devices
from jdml.train.running.live_state import LiveState
from jdml.train.running.programs import CompiledSteps
from jdml.train.step.round_forecast import RoundForecast, make_forecast


class LocalStepTracker:
    """A forecast of which upcoming calls are local. All processes must make the same calls.

    The forecast is computed from *counters*, the few leaves of the state that decide when workers
    exchange. :meth:`get_independent_groups` consults it, and :meth:`count_call` records what
    :meth:`realign` needs after an error.

    Attributes:
      has_local_steps: False if all processes must compare their batches before every call.
    """

    def __init__(
        self, live: LiveState, programs: CompiledSteps, log: Callable[[str], None]
    ) -> None:
        self._live, self._programs = live, programs
        self._num_calls: list[int] = []  # per compiled program
        self._example_batches: list[PyTree] = []  # one per compiled program, in host memory
        # Counter values that lead to a local call, for the dummy calls of `realign`.
        self._local_step_counters: list[np.ndarray] | None = None
        step, traffic = live.step, programs.selected.traffic
        cross_process_axes = set(entry_to_axes(step.workers)) & set(
            axes_across_processes(step.mesh)
        )
        every_step_axes = {
            axis for x in traffic.collectives if not x.branches for axis in x.axes or ()
        }
        # Along these axes, processes communicate only inside named conditional branches.
        independent_axes = cross_process_axes - every_step_axes
        self._groups = find_process_groups(step.mesh, independent_axes)
        self._forecast: RoundForecast | None = None
        if len(self._groups) > 1 and traffic.is_known:
            exchange_branches = {
                x.branches[0] for x in traffic.collectives if independent_axes & set(x.axes or ())
            }
            self._forecast = make_forecast(step.function, exchange_branches, step.steps_per_call)
        self.has_local_steps = self._forecast is not None
        if self.has_local_steps:
            self.update_forecast()
            # Set up the connections within the groups now, while all processes are in sync.
            vote_in_groups(None, self._groups)
        elif cross_process_axes and traffic.is_local:
            log(
                "the processes compare their batches before every step, because any step may "
                "exchange; see docs/training/workers.md"
            )

    def update_forecast(self) -> None:
        """Recomputes the forecast from the current state, for example after a hook replaced it."""
        if self._forecast is not None:
            # `_exchanges[i]` is whether call i, counted from step `_forecast_start`, exchanges.
            self._forecast_start = self._live.number
            self._exchanges = self._forecast(self._live.read())

    def get_independent_groups(self, num_calls: int) -> ProcessGroups | None:
        """Returns the process groups that run the next calls independently; None on an exchange."""
        assert self._forecast is not None
        if self.count_local_calls(num_calls) < num_calls:
            return None
        if self._local_step_counters is None:
            self._local_step_counters = self._forecast.counters(self._live.read())
        return self._groups

    def count_local_calls(self, num_calls: int) -> int:
        """Returns how many of the next ``num_calls`` calls come before the first exchange."""
        done = (self._live.number - self._forecast_start) // self._live.step.steps_per_call
        if done + num_calls > len(self._exchanges):
            self.update_forecast()
            done = 0
        return int(np.append(self._exchanges[done : done + num_calls], True).argmax())

    def count_call(self, batch: PyTree) -> None:
        """Records that the selected program was called with this batch."""
        if self._programs.selected.position == len(self._num_calls):
            self._num_calls.append(0)
            self._example_batches.append(offload_to_host(batch))
        self._num_calls[self._programs.selected.position] += 1

    def realign(self) -> None:
        """Equalizes the processes' call counts after an error, so that collectives work again.

        JAX numbers the launches of each program, and a collective only joins launches with the same
        number. A process that is behind therefore runs dummy calls, with the method's counters set
        so that no exchange happens. Its training state is meaningless after such calls.
        """
        live, forecast = self._live, self._forecast
        assert forecast is not None
        # For each program, the highest call count of any process.
        max_calls = map(max, *all_gather(self._num_calls, "counting its steps"))
        for batch, done, needed in zip(
            self._example_batches, self._num_calls, max_calls, strict=True
        ):
            for _ in range(needed - done):
                # A hook may have raised before this process cached the counters of a local step.
                counters = self._local_step_counters or forecast.counters(live.read())
                self._local_step_counters = counters
                live.replace(forecast.with_counters(live.read(), counters), live.number)
                self.repeat_call(batch)
        mark_meeting()

    def repeat_call(self, batch: PyTree) -> None:
        """Calls the step without logging, on a global batch that may be in host memory."""
        set_status("a repeated step", step=True)
        batch = restore_to_devices(batch)
        self._programs.select(batch)
        self._live.for_step()
        self._live.advance(self._programs.call, batch, advance_data=lambda: None)


def find_process_groups(mesh: Mesh, independent_axes: Collection[str]) -> ProcessGroups:
    """Returns the sets of processes connected by mesh axes other than ``independent_axes``.

    If the sets overlap or differ in size, all processes form one group.
    """
    owners = np.vectorize(lambda device: device.process_index)(mesh.devices)
    dims = [dim for dim, axis in enumerate(mesh.axis_names) if axis in independent_axes]
    owners = np.moveaxis(owners, dims, range(len(dims)))
    positions = np.ndindex(owners.shape[: len(dims)])
    groups = sorted({tuple(np.unique(owners[position]).tolist()) for position in positions})
    everyone = tuple(np.unique(owners).tolist())
    are_regular = all(len(group) * len(groups) == len(everyone) for group in groups)
    return tuple(groups) if are_regular else (everyone,)
