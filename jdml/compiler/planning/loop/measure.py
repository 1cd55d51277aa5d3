"""Compiles one candidate. This is the only place where the planner calls the compiler.

Each process tunes its kernels separately, and may fail alone. So the processes exchange their
results, and all continue with the worst.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterator

import jax
from jax.sharding import Mesh

from jdml.compiler.costs.compiled.program import DoesNotFit, compile_for_mesh, read_memory
from jdml.compiler.costs.schedule.estimate import can_estimate, replay_schedule
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.loop.candidates import Measurement
from jdml.compiler.planning.planned_step import LowerableStep
from jdml.runtime.exit_on_failure import JobError
from jdml.runtime.messages import PeerError, all_gather
from jdml.runtime.wording import summarize_error
from jdml.sharding import collectives
from jdml.sharding.multihost.arrays import spans_all_processes
from jdml.sharding.platforms import first_device, platform
from jdml.sharding.programs.flops import program_flops
from jdml.sharding.programs.unreadable import UnreadableProgram

FATAL_ERRORS = (Warning, JobError, PeerError)
"""The errors that end a search, because no other candidate would fare better."""


def lower_in_all(step: LowerableStep) -> None:
    """Lowers a step without the options that any process rejects. Every process must call this."""
    if step.xla_options is not None:
        step.xla_options.drop_in_all()
    step.lower()


@dataclasses.dataclass
class Outcome:
    """The measurement of a program, with this process's error or its compiled program.

    ``executable`` is the program that would run. Absent GPUs have none, because their measurement
    takes options that compile faster.
    """

    measurement: Measurement
    error: Exception | None = None
    executable: jax.stages.Compiled | None = None


def measure(
    build: Callable[[], LowerableStep],
    mesh: Mesh,
    options: PlanOptions,
    limit_bytes: float,
    needs_time: bool,
) -> Outcome:
    """Compiles and measures a program. Every process must call this."""
    # A process that cannot trace the program must not leave the others waiting in the compiler.
    with _attempt(mesh) as lowering:
        lower_in_all(build())
    if lowering.measurement.failure:
        return lowering
    step = build()
    if step.xla_options is not None:
        step.xla_options.check_hosts(step.caller, step.lower)
    with _attempt(mesh) as compiling:
        measured = _compile(step.lower, mesh, options, limit_bytes, needs_time)
        compiling.measurement, compiling.executable = measured
    return compiling


@contextlib.contextmanager
def _attempt(mesh: Mesh) -> Iterator[Outcome]:
    """Records the block's error as a failure, and then takes the worst outcome of all processes."""
    outcome = Outcome(Measurement())
    try:
        yield outcome
    except FATAL_ERRORS:
        raise
    except Exception as error:
        outcome.measurement = Measurement(failure=summarize_error(error))
        outcome.error = error
    outcome.measurement = _agree(mesh, outcome.measurement)


def _compile(
    lower: Callable[[], jax.stages.Lowered],
    mesh: Mesh,
    options: PlanOptions,
    limit_bytes: float,
    needs_time: bool,
) -> tuple[Measurement, jax.stages.Compiled | None]:
    if not isinstance(first_device(mesh), jax.Device):  # An abstract device has no compiler.
        return Measurement(0, is_estimated=True), None
    is_attached = mesh.devices.flat[0] in jax.devices()
    try:
        compiled = compile_for_mesh(lower, mesh, is_attached)
    except DoesNotFit as error:  # Only the TPU compiler rejects a program for its size.
        if math.isinf(limit_bytes):  # The user has turned the check off, so the call will raise.
            return Measurement(0, is_estimated=True), None
        return Measurement(limit_bytes + (error.missing or math.inf), rejection=str(error)), None
    would_run = is_attached or platform(mesh) != "gpu"
    return _read_program(compiled, mesh, options, needs_time), compiled if would_run else None


def _read_program(
    compiled: jax.stages.Compiled, mesh: Mesh, options: PlanOptions, needs_time: bool
) -> Measurement:
    memory = read_memory(compiled)
    if memory is None:
        return Measurement(0, is_estimated=True)
    measurement = Measurement(
        memory.peak_bytes,
        argument_bytes=memory.fixed_bytes,
        # The sum of a TPU program's sizes can exceed the memory in which it runs.
        is_within_chip=platform(mesh) == "tpu" and options.memory is None,
    )
    if needs_time:
        with contextlib.suppress(UnreadableProgram):
            return _add_time(measurement, compiled, mesh, options)
    return measurement


def _add_time(
    measurement: Measurement, compiled: jax.stages.Compiled, mesh: Mesh, options: PlanOptions
) -> Measurement:
    """Adds the estimated step time, or else the figures that stand in for it."""
    if not can_estimate(first_device(mesh)):
        sent_bytes = total_bytes(collectives(compiled, mesh))
        return measurement._replace(sent_bytes=sent_bytes, flops=program_flops(compiled))
    chip = options.topology(list(mesh.devices.flat)).chip
    time = replay_schedule(compiled, chip, mesh)
    return measurement._replace(
        seconds=time.seconds,
        waiting_seconds=time.waiting_seconds - time.bubble_seconds,
        sent_bytes=time.bytes_within_nodes + time.bytes_between_nodes,
    )


def _agree(mesh: Mesh, own: Measurement) -> Measurement:
    """Returns the worst measurement of all processes."""
    if not spans_all_processes(mesh):
        return own
    measurements = [Measurement(*x) for x in all_gather(list(own), "measuring a program")]
    for rank, measurement in enumerate(measurements):
        if measurement.failure and not all(other.failure for other in measurements):
            return Measurement(failure=f"in process {rank}, {measurement.failure}")
    return max(measurements, key=lambda x: (bool(x.rejection), x.peak_bytes))
