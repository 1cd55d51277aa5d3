"""Compiles the training step ahead of time for each batch shape, and caches the programs.

Explicit compilation lets the training loop check that all processes built the same program, wait
until all have compiled it, and report the compile time and the bytes that a step sends.
"""

import functools
import itertools
import time
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.runtime import order
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.messages import all_gather, barrier
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.runtime.watchdog import set_status
from jdml.runtime.wording import format_bytes
from jdml.sharding import Collective, collectives, full_gathers
from jdml.sharding.multihost.arrays import format_array_type, get_canonical_dtype
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.programs.unreadable import (
    UNCHECKED_TRAFFIC,
    UnreadableProgram,
    skipped_if_unreadable,
)
from jdml.sharding.user_mesh.explicit import call_on_auto_axes, convert_axis_types
from jdml.step.build.program import StepProgram
from jdml.step.call.planner import StepPlanner
from jdml.train.loss_scale import DynamicLossScaleState
from jdml.train.monitor.progress import log_if_slow
from jdml.train.monitor.step_traffic import StepTraffic
from jdml.train.running.flat_state import FlatState, FlatStateCall
from jdml.train.running.live_state import LiveState
from jdml.train.running.settings import MonitorSettings
from jdml.train.state import TrainState
from jdml.train.step.function import UpdateFunction
from jdml.train.step.layers.stacked import AnyState, get_unstacked_part

COMPILE_SECONDS = 3600.0
"""The timeout for waiting until all processes have finished compiling."""

MANY_SHAPES = 16
"""After this many batch shapes, one warning replaces the message for each new shape."""

MAX_REPORTED_GATHERS = 3
"""XLA reshards some arrays by fully all-gathering them. This many of the largest are reported."""

_compilation_counter = itertools.count()  # gives barriers the same names in every process


class ShapeProgram(NamedTuple):
    """The compiled step for one shape of batch.

    Attributes:
      traffic: Its collectives and byte counts.
      num_samples: Its number of examples per step; 0 if that is ambiguous or training is private.
      position: Its index in compilation order.
    """

    planner: StepPlanner[UpdateFunction]
    program: StepProgram[UpdateFunction]
    call: FlatStateCall
    traffic: StepTraffic
    num_samples: int
    position: int


class CompiledSteps:
    """A cache of compiled steps by batch shape. All processes must make the same calls.

    For each batch, call ``select``, then ``compile`` if that returned False, and then ``call``.
    """

    selected: ShapeProgram

    def __init__(
        self,
        live: LiveState,
        mesh: Mesh,
        workers: str | tuple[str, ...],
        monitoring: MonitorSettings,
    ) -> None:
        self._step, self._mesh, self._workers = live.step, mesh, workers
        self._seconds_waited, live.seconds_waited = live.seconds_waited, 0.0
        self._monitoring = monitoring
        self._by_shapes: dict[Any, ShapeProgram] = {}

    def select(self, batch: PyTree) -> bool:
        """Selects the program for this batch; returns False if it has yet to be compiled."""
        if (cached := self._by_shapes.get(_get_batch_signature(batch))) is not None:
            self.selected = cached
        return cached is not None

    def compile(self, state: TrainState, batch: PyTree) -> None:
        """Compiles and selects the program for a batch of new shapes.

        Raises:
          ValueError: the processes have different programs.
        """
        compiled, traffic = self._compile(state, batch)
        planner = self._step.get_planner(batch)
        self._by_shapes[_get_batch_signature(batch)] = ShapeProgram(
            planner,
            planner.program,
            FlatStateCall(compiled),
            traffic,
            self._count_samples(batch),
            len(self._by_shapes),
        )
        self.select(batch)

    def call(self, state: AnyState | FlatState, batch: PyTree) -> tuple[AnyState | FlatState, Any]:
        """Calls the selected program."""
        # Local steps are not counted: after a data error, their number may differ by process.
        if self._step.placer.is_active and self._step.placer.may_wait:
            order.count_step("a step")

        def run(program: StepProgram[UpdateFunction]) -> Any:
            selected = self.selected
            if program is not selected.program:  # The planner has replaced a program that failed.
                tree = state.tree() if isinstance(state, FlatState) else state
                call = FlatStateCall(self._step.lower_program(program, tree, batch).compile())
                selected = selected._replace(program=program, call=call)
            arguments = convert_axis_types(batch), *self._step.make_extra_args()
            results = call_on_auto_axes(
                functools.partial(selected.call, state, *arguments), self._step.mesh
            )
            if selected is not self.selected:
                self.selected = self._by_shapes[_get_batch_signature(batch)] = selected
            return results

        arrays = state.leaves if isinstance(state, FlatState) else state
        return self._step.run_monitored(self.selected.planner, run, arrays)

    def _count_samples(self, batch: PyTree) -> int:
        if self._step.privacy is not None:
            return 0
        pairs = zip(jax.tree.leaves(batch), self._step.placer.get_sample_dims(batch), strict=True)
        sizes = {np.shape(x)[dim] for x, dim in pairs if dim is not None}
        return sizes.pop() if len(sizes) == 1 else 0  # a graph's nodes and edges differ

    @collecting_rarely()
    def _compile(self, state: TrainState, batch: PyTree) -> tuple[jax.stages.Compiled, StepTraffic]:
        step, name, log = self._step, self._monitoring.name, self._monitoring.log
        shapes = ", ".join(
            f"{path}: {format_array_type(x)}" for path, x in leaves_with_paths(batch)
        )
        if len(self._by_shapes) == MANY_SHAPES:
            warn_once_per_job(
                f"{name}: the step was compiled for {MANY_SHAPES} shapes of batches, and this one "
                f"is new again ({shapes}). Each shape costs compile time and memory; pad the "
                "batches to a few lengths, such as powers of two.",
                PerformanceWarning,
            )
        # The first reported time includes the wait for the compiler before this loop.
        started = time.perf_counter() - self._seconds_waited
        self._seconds_waited = 0.0
        set_status(f"compiling {name}", rare=True)
        with log_if_slow(log, "compiling the step"):
            lower = functools.cache(lambda: step.lower(state, batch))
            program = step.jitted_for(batch)
            program.xla_options.check_hosts(name, lower)
            compiled = lower().compile()
        program.check_traffic(lambda: compiled)
        # On CPU, the job fails if a process reaches the first collective 30 s after the others.
        if step.placer.is_active:
            barrier(f"compiled/{next(_compilation_counter)}", timeout=COMPILE_SECONDS)
        counted_axes = self._monitoring.counted_axes
        listed = self._list_collectives(compiled)
        traffic = StepTraffic(listed, self._mesh, self._workers, step.steps_per_call, counted_axes)
        waited = f"waited {time.perf_counter() - started:.1f} s for the compiler"
        if not self._by_shapes:
            self._log_program_summary(waited, state, compiled, traffic)
        elif len(self._by_shapes) < MANY_SHAPES:
            log(f"{waited}, for batches of another shape ({shapes})")
        return compiled, traffic

    def _list_collectives(self, compiled: jax.stages.Compiled) -> list[Collective] | None:
        """Returns None if any process cannot read its program.

        The collectives decide when the processes wait for each other, so all need the same answer.
        """
        listed = None
        reason = ""
        try:
            listed = collectives(compiled, self._mesh)
        except UnreadableProgram as error:
            reason = str(error)
        if self._step.placer.is_active:
            reason = max(all_gather(reason, "reading the compiled step"))
        if not reason:
            return listed
        unknown = "what a step sends is unknown"
        if self._step.layout.method_with_rounds:
            unknown += ", so saves and evaluations do not wait for the end of a round"
        self._monitoring.log(f"{unknown}: {reason}")
        return None

    def _log_program_summary(
        self, waited: str, state: TrainState, compiled: jax.stages.Compiled, traffic: StepTraffic
    ) -> None:
        log = self._monitoring.log
        at_most = "" if traffic.unconditional_bytes == traffic.max_bytes else "at most "
        axes = [x for x in (self._workers, *self._monitoring.counted_axes) if x]
        sends = f"; each device sends {at_most}{format_bytes(traffic.max_bytes)} per step over "
        log(waited + (sends + " and ".join(map(repr, axes)) if traffic.max_bytes else ""))
        if self._step.local_steps and not traffic.is_local:
            log(
                "the steps are not local: the method, the weighting by counts or a collective in "
                "the loss makes the workers wait for each other in every step"
            )
        if isinstance(get_unstacked_part(state).opt_state, DynamicLossScaleState):
            log("the loss is scaled for float16; the workers agree on the scale in every step")
        with skipped_if_unreadable(UNCHECKED_TRAFFIC):
            for gather in full_gathers(compiled)[:MAX_REPORTED_GATHERS]:
                log(str(gather))


def _get_batch_signature(batch: PyTree) -> Any:
    leaves, treedef = jax.tree.flatten(batch)
    return treedef, tuple((np.shape(x), get_canonical_dtype(x)) for x in leaves)
