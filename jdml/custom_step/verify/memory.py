"""Chooses a reference for ``step.verify`` that fits, from shapes and before anything runs."""

import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax

from jdml.compiler.costs.chips.device_memory import MARGIN, count_other_array_bytes
from jdml.compiler.costs.compiled.program import (
    DoesNotFit,
    compile_for_mesh,
    count_device_bytes,
    measure_memory,
    read_memory,
)
from jdml.compiler.costs.memory import MeasuredMemory
from jdml.custom_step.program import ProgramSignature
from jdml.custom_step.verify.layout import (
    ReferencePlacement,
    find_layout_on_other_mesh,
    make_layout_of_step,
    make_unsharded_layout,
)
from jdml.custom_step.verify.reference import Reference
from jdml.custom_step.verify.tapped_program import TappedProgram
from jdml.custom_step.verify.taps import Computed, Taps, select
from jdml.runtime.messages import all_gather
from jdml.runtime.wording import format_bytes
from jdml.sharding.mesh import WORKERS
from jdml.step.verify.memory import REMEDY, ComparisonMemory, count_copied_bytes

_NUM_COPIES = 4
"""Of a state with Adam's moments, including the user's own; see ``verification.memory``."""

_NEGLIGIBLE_SHARE = 0.01
"""The program's other arrays are not counted if they take less than this share of a device."""


class ComparisonTooLargeError(ValueError):
    """The comparison does not fit in the memory of the devices."""


class FittedReference(NamedTuple):
    """A reference, and the memory of a comparison with it.

    Attributes:
      memory: None if ``memory=math.inf`` has turned the check off.
      room: The bytes of its new state that the reference may keep during a probe.
    """

    reference: Reference
    memory: ComparisonMemory | None
    room: float


def fit_reference(program: TappedProgram, leaves: Sequence[Any]) -> FittedReference:
    """Compiles both sides, and returns the most independent reference that fits.

    All processes must call this, and get the same layout. ``leaves`` are the step's placed
    arguments, which do not count as other arrays of the program.

    Raises:
      ComparisonTooLargeError: the comparison does not fit in any layout.
    """
    signature = program.signature
    options = signature.layout.analysis.step.options
    traced = program.with_taps.trace(signature.abstract_leaves)
    if not options.limits_memory:
        layout = make_unsharded_layout(signature, _select_compared(traced.out_info[1]))
        return FittedReference(Reference(program, layout), None, math.inf)

    devices = list(program.mesh.devices.flat)
    limit, usable = options.budget(devices)
    # Plans use only half of a CPU's memory, because their steps overlap. These programs do not.
    available = max(usable, (1 - MARGIN) * limit)
    available -= count_other_array_bytes(devices, leaves, _NEGLIGIBLE_SHARE * usable)
    step = _CompiledStep(program, traced, limit)
    last_resort = None
    smallest = math.inf
    for layout in _iter_layouts(step, available):
        reference = Reference(program, layout)
        memory = step.count_memory(layout)
        if memory.peak <= limit:  # Otherwise there is no need to compile.
            memory = memory._replace(temporaries=step.measure_temporaries(reference))
        fitted = FittedReference(reference, memory, memory.count_room(available))
        if memory.peak <= available:
            return fitted
        if memory.peak < smallest:
            last_resort = fitted
            smallest = memory.peak
    if last_resort is None or smallest > limit:
        raise _make_too_large_error(signature, smallest, limit)
    return last_resort


def _iter_layouts(step: "_CompiledStep", available: float) -> Iterator[ReferencePlacement]:
    signature = step.program.signature
    _, taps = step.compared
    yield make_unsharded_layout(signature, taps)
    num_workers = step.program.mesh.shape[WORKERS] if signature.workers else 1
    if step.program.mesh.size == num_workers:  # There are no further devices to shard over.
        return
    free = available - count_device_bytes(signature.abstract_leaves)
    if layout := find_layout_on_other_mesh(signature, step.compared, free):
        yield layout
    yield make_layout_of_step(signature, step.compared)


class _CompiledStep:
    """The step's side of the comparison, as the compiler has laid it out.

    Attributes:
      compared: The types of its results, losses and gradients, with their shardings.
    """

    def __init__(self, program: TappedProgram, traced: jax.stages.Traced, limit: float) -> None:
        self.program = program
        self._limit = limit
        is_attached = program.signature.layout.analysis.step.options.has_attached_devices
        try:
            compiled = compile_for_mesh(traced.lower, program.mesh, is_attached)
        except DoesNotFit as error:
            size = limit + (error.missing or 0)
            raise _make_too_large_error(program.signature, size, limit) from error
        memory = read_memory(compiled) or MeasuredMemory(0)
        self._temporaries = memory.peak_bytes - memory.fixed_bytes
        if program.mesh.is_multi_process:  # Each process autotunes its kernels separately.
            self._temporaries = max(all_gather(self._temporaries, "verify"))
        results, taps = jax.tree.map(_with_sharding, traced.out_info, compiled.output_shardings)
        self._sent = select(taps, "sent")
        self.compared: Computed = results, _select_compared(taps)

    def count_memory(self, layout: ReferencePlacement) -> ComparisonMemory:
        """Returns the memory of a comparison, without the reference's temporaries."""
        signature = self.program.signature
        results, taps = self.compared
        leaves = layout.place_leaves(signature.abstract_leaves)
        outcome = layout.place_results(results), layout.place_taps(taps)
        # With `codec=`, the exact means of what the workers have sent are compared too.
        means = {}
        for tap in self._sent:
            means[tap._replace(kind="gradient")] = taps[tap._replace(kind="gradient")]
        kept = self.compared, means
        placed = outcome, layout.place_taps(means)
        after_step = count_device_bytes(means) + count_copied_bytes(kept, placed)
        step_outputs = count_device_bytes([self.compared, self._sent])
        perturbed = [leaves[index] for index in self.program.perturbed_leaves]
        gradients = select(outcome[1], "gradient")
        return ComparisonMemory(
            state=count_device_bytes(signature.abstract_leaves),
            step=step_outputs + max(self._temporaries, after_step),
            inputs=count_copied_bytes(signature.abstract_leaves, leaves),
            actual=count_device_bytes(placed),
            expected=count_device_bytes(outcome),
            # The gradients are the step's, the reference's, and the perturbed ones.
            probe=count_device_bytes(perturbed) + 3 * count_device_bytes(gradients),
            largest=max(map(count_device_bytes, outcome[0].values()), default=0),
        )

    def measure_temporaries(self, reference: Reference) -> float:
        """Compiles the reference, and returns the bytes beyond its arguments and results."""
        mesh = self.program.mesh
        leaves = reference.layout.place_leaves(self.program.signature.abstract_leaves)
        gradients = reference.layout.place_taps(select(self.compared[1], "gradient"))
        lower = functools.partial(reference.jitted.lower, leaves, gradients)
        measured = measure_memory(lower, mesh, self._limit, mesh.is_multi_process)
        return measured.peak_bytes - measured.fixed_bytes


def _select_compared(taps: Taps) -> Taps:
    return select(taps, "gradient") | select(taps, "loss")


def _with_sharding(array: Any, sharding: jax.sharding.Sharding) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(array.shape, array.dtype, sharding=sharding)


def _make_too_large_error(signature: ProgramSignature, size: float, limit: float) -> ValueError:
    # The TPU compiler may reject a program without giving its size.
    need = f"at least {format_bytes(size)}" if limit < size < math.inf else "more memory"
    mesh = signature.mesh.value
    remedy = f"Pass {REMEDY}"
    state_bytes = count_device_bytes(signature.abstract_leaves)
    if _NUM_COPIES * state_bytes > limit:  # Smaller batches would not help.
        remedy = f"It keeps about {_NUM_COPIES} copies of the state, so verify fewer layers"
        if mesh.shape.get(WORKERS, 1) > 1 and not signature.workers:
            remedy += f", or a step whose mesh= gives the devices of {WORKERS!r} to 'fsdp'"
    return ComparisonTooLargeError(
        f"verify: the comparison needs {need} on one device, which may use {format_bytes(limit)}. "
        f"{remedy}."
    )
