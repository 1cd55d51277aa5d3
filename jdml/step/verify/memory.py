"""Counts the memory of a comparison, and chooses a layout of the reference in which it fits.

With Adam, let W be the size of the weights, so that the state takes 3 W. An outcome has a new state
and its gradients, and so takes 4 W. Beside the user's state, a device holds in turn:

1. the step's outcome;
2. the outcomes of the step and of the reference: 8 W;
3. for a probe, the gradients of both, perturbed weights and gradients, and a new outcome: 8 W.

A reference with other shardings than the step's also needs its own copy of the state.
"""

import math
from typing import Any, NamedTuple

import jax

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MARGIN, MemoryBudget, count_other_array_bytes
from jdml.compiler.costs.compiled.program import count_device_bytes, measure_memory
from jdml.step.layout.offload import HOST
from jdml.step.verify.layout import iter_layouts
from jdml.step.verify.reference import ReferenceProgram
from jdml.step.verify.step_under_test import ComparisonTooLargeError, StepRun, StepUnderTest

_NEGLIGIBLE_SHARE = 0.01
"""The program's other arrays are not counted if they take less than this share of a device."""


class ComparisonMemory(NamedTuple):
    """The bytes on the fullest device.

    Attributes:
      state: The user's state and batch.
      moving: The step's outcome, with the copies that moving it to the reference makes.
      inputs: The copies of the state and the batch for the reference.
      actual, expected: The outcomes of the step and of the reference, in the reference's layout.
      probe: The gradients that stay alive during a probe, and its perturbed arguments.
      largest: The largest array of an outcome, other than a gradient.
      temporaries: Those of the reference's compiled program.
    """

    state: float
    moving: float
    inputs: float
    actual: float
    expected: float
    probe: float
    largest: float
    temporaries: float = 0

    @property
    def peak(self) -> float:
        """The most that is alive at once, if probes are needed for one array at a time."""
        comparing = self._during_reference + self.actual
        moving = self.state + self.inputs + self.moving
        return max(moving, comparing, self._during_probe + self.largest)

    def count_room(self, available: float) -> float:
        """Returns the bytes that the reference's new state may keep during a probe."""
        return available - self._during_probe

    @property
    def _during_reference(self) -> float:
        return self.state + self.inputs + self.expected + self.temporaries

    @property
    def _during_probe(self) -> float:
        return self._during_reference + self.probe


class ChosenReference(NamedTuple):
    """A reference, and the memory of a comparison with it.

    Attributes:
      memory: None if ``memory=math.inf`` has turned the check off.
      room: The bytes of its new state that the reference may keep during a probe.
    """

    program: ReferenceProgram
    memory: ComparisonMemory | None
    room: float


def choose_reference(step: StepUnderTest, run: StepRun, budget: MemoryBudget) -> ChosenReference:
    """Returns the most independent reference that fits, and allocates nothing.

    All processes must call this, and get the same layout.

    Raises:
      ComparisonTooLargeError: the comparison does not fit in any layout.
    """
    arrays = run.outcome, run.inputs, run.held
    outcome, inputs, held = _to_types(arrays)
    types = run._replace(outcome=outcome, inputs=inputs, held=held)
    if budget.limit == math.inf:
        layout = next(iter_layouts(step, types, math.inf))
        program = ReferenceProgram(step, layout.place(types, step.sample_dims), layout)
        return ChosenReference(program, None, math.inf)

    # On CPUs, `usable` is half of the limit, because training steps overlap. These programs do not.
    available = max(budget.usable, (1 - MARGIN) * budget.limit)
    own = [array for array in jax.tree.leaves(arrays) if isinstance(array, jax.Array)]
    devices = list(step.mesh.devices.flat)
    available -= count_other_array_bytes(devices, own, _NEGLIGIBLE_SHARE * budget.usable)
    last_resort = None  # The smallest comparison, which may fit without the safety margin.
    smallest = math.inf
    for layout in iter_layouts(step, types, available - step.state_bytes):
        placed = layout.place(types, step.sample_dims)
        program = ReferenceProgram(step, placed, layout)
        memory = _count_memory(types, placed)
        if memory.peak <= budget.limit:  # Otherwise there is no need to compile.
            mesh = layout.mesh
            measured = measure_memory(program.lower, mesh, budget.limit, mesh.is_multi_process)
            memory = memory._replace(temporaries=measured.peak_bytes - measured.fixed_bytes)
        chosen = ChosenReference(program, memory, memory.count_room(available))
        if memory.peak <= available:
            return chosen
        if memory.peak < smallest:
            last_resort = chosen
            smallest = memory.peak
    if last_resort is None or smallest > budget.limit:
        raise ComparisonTooLargeError(smallest)
    return last_resort


def _count_memory(run: StepRun, placed: StepRun) -> ComparisonMemory:
    """Returns the memory without the reference's temporaries; both runs hold types."""
    outputs = run.outcome, run.inputs.gradients
    placed_outputs = placed.outcome, placed.inputs.gradients
    inputs = run.inputs._replace(gradients={})
    # A probe keeps the reference's gradients, and perturbs the weights and the step's gradients.
    probe = _count_bytes(placed.outcome.gradients) + _count_bytes(placed.inputs.weights)
    probe += 2 * _count_bytes(placed.inputs.gradients)
    return ComparisonMemory(
        state=_count_bytes((inputs, run.held)),
        moving=_count_bytes(outputs) + _count_copied_bytes(outputs, placed_outputs),
        inputs=_count_copied_bytes(inputs, placed.inputs._replace(gradients={})),
        actual=_count_bytes(placed_outputs),
        expected=count_device_bytes(placed.outcome),
        probe=probe,
        largest=max(map(_count_bytes, placed.outcome.non_gradients().values())),
    )


def _to_types(arrays: PyTree) -> PyTree:
    """Replaces each array by its type. An array that occurs twice gets the same object twice."""
    types = {}
    for array in jax.tree.leaves(arrays):
        aval = jax.typeof(array)
        sharding = getattr(array, "sharding", None)
        types[id(array)] = jax.ShapeDtypeStruct(
            aval.shape, aval.dtype, sharding=sharding, weak_type=aval.weak_type
        )
    return jax.tree.map(lambda array: types[id(array)], arrays)


def _is_on_devices(array: Any) -> bool:
    return array.sharding is not None and array.sharding.memory_kind != HOST


def _count_bytes(types: PyTree) -> int:
    """Returns the bytes per device. An array that occurs twice counts once."""
    by_id = {id(array): array for array in jax.tree.leaves(types) if _is_on_devices(array)}
    return count_device_bytes(list(by_id.values()))


def _count_copied_bytes(types: PyTree, placed: PyTree) -> int:
    """Returns the bytes per device that moving arrays allocates."""

    def is_copied(old: Any, new: Any) -> bool:
        if not _is_on_devices(old):
            return True
        is_replica = old.sharding.is_fully_replicated and new.sharding.is_fully_replicated
        return not (is_replica or old.sharding.is_equivalent_to(new.sharding, old.ndim))

    pairs = zip(jax.tree.leaves(types), jax.tree.leaves(placed), strict=True)
    return _count_bytes([new for old, new in pairs if is_copied(old, new)])
