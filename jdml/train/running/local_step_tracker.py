"""Finds the calls of a local step that processes may take without comparing their batches.

A collective hangs if one process never starts it, or starts it in a program for other shapes. So
all processes compare their batches before a step that exchanges. Before any other step, only those
that communicate in it compare theirs, such as the hosts that share one worker's model by FSDP.
"""

from collections.abc import Callable, Collection

import numpy as np
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.runtime.messages import all_gather
from jdml.runtime.stopping import align_stop_checks
from jdml.runtime.vote import ProcessGroups, vote_in_groups
from jdml.runtime.watchdog import mark_meeting, set_status
from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.host_arrays import axes_across_processes
from jdml.sharding.host_copy import offload_to_host, restore_to_devices
from jdml.train.running.live_state import LiveState
from jdml.train.running.programs import CompiledSteps
from jdml.train.step.round_forecast import RoundForecast, make_forecast


class LocalStepTracker:
    """Knows which of the next calls are silent. Every process makes the same calls.

    Attributes:
      exist: False if the processes have to compare their batches before every call.
    """

    def __init__(
        self, live: LiveState, programs: CompiledSteps, log: Callable[[str], None]
    ) -> None:
        self._live, self._programs = live, programs
        self._num_calls: list[int] = []  # of each compiled program
        self._example_batches: list[PyTree] = []  # a batch for each, on the host
        self._local_step_counters: list[np.ndarray] | None = None
        step, traffic = live.step, programs.traffic
        across = set(entry_to_axes(step.workers)) & set(axes_across_processes(step.mesh))
        in_any_step = {axis for x in traffic.collectives if not x.branches for axis in x.axes or ()}
        apart = across - in_any_step  # along these, processes communicate only in named branches
        self._groups = find_process_groups(step.mesh, apart)
        self._forecast: RoundForecast | None = None
        if len(self._groups) > 1:
            rounds = {x.branches[0] for x in traffic.collectives if apart & set(x.axes or ())}
            self._forecast = make_forecast(step.program, rounds, step.steps_per_call)
        self.has_local_steps = self._forecast is not None
        if self.has_local_steps:
            self.update_forecast()
            vote_in_groups(None, self._groups)  # connects them while all processes are here
        elif across and traffic.is_local:
            log(
                "the processes compare their batches before every step, because any step may "
                "exchange; see docs/local-steps.md"
            )

    def update_forecast(self) -> None:
        """Forecasts the exchanges from the present state, such as one that a hook has replaced."""
        if self._forecast is not None:
            self._forecast_start, self._exchanges = (
                self._live.number,
                self._forecast(self._live.read()),
            )

    def get_independent_groups(self, num_calls: int) -> ProcessGroups | None:
        """The groups that take the next calls independently; None if a call exchanges."""
        if self._forecast is None:
            return None
        done = (self._live.number - self._forecast_start) // self._live.step.steps_per_call
        if done + num_calls > len(self._exchanges):
            self.update_forecast()
            done = 0
        if self._exchanges[done : done + num_calls].any():
            return None
        if self._local_step_counters is None:
            self._local_step_counters = self._forecast.counters(self._live.read())
        return self._groups

    def count_call(self, batch: PyTree) -> None:
        """Notes that the chosen program has been called with this batch."""
        if self._programs.index == len(self._num_calls):
            self._num_calls.append(0)
            self._example_batches.append(offload_to_host(batch))
        self._num_calls[self._programs.index] += 1

    def realign(self) -> None:
        """Lets the processes exchange again, after a fault has made them take different calls.

        JAX numbers the launches of each program, and a collective joins only launches with the
        same number. So each process makes up for the calls that it lacks, with counters that lead
        to no exchange. If it lacks any, its state is meaningless afterwards.
        """
        live, forecast = self._live, self._forecast
        assert forecast is not None
        align_stop_checks()
        most = map(max, *all_gather(self._num_calls, "counting its steps"))
        for batch, done, needed in zip(self._example_batches, self._num_calls, most, strict=True):
            for _ in range(needed - done):
                # An error of a hook may have come before this process has asked for a silent call.
                counters = self._local_step_counters or forecast.counters(live.read())
                self._local_step_counters = counters
                live.replace(forecast.with_counters(live.read(), counters), live.number)
                self.repeat_call(batch)
        mark_meeting()

    def repeat_call(self, batch: PyTree) -> None:
        """Takes a call that is not logged, on a global batch that may be on the host."""
        set_status("a repeated step", step=True)
        batch = restore_to_devices(batch)
        self._programs.select(batch)
        self._live.for_step()
        self._live.advance(self._programs.call, batch, advance_data=lambda: None)


def find_process_groups(mesh: Mesh, independent_axes: Collection[str]) -> ProcessGroups:
    """The sets of processes that are connected by the mesh axes other than ``apart``.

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
