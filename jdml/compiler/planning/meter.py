"""Compiles the candidate steps of a plan, and reads their memory and their estimated time.

Each process tunes its kernels separately, so the processes exchange these figures to agree on them.
"""

from collections.abc import Callable, Hashable

import jax

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.compiled.program import compile_for_mesh, measure_memory
from jdml.compiler.costs.memory import MeasuredMemory
from jdml.compiler.costs.schedule.estimate import can_estimate, replay_schedule
from jdml.compiler.planning.planned_step import PlannedStep
from jdml.compiler.step_plan import MemoryPolicy
from jdml.runtime.messages import all_gather
from jdml.sharding.multihost.arrays import spans_all_processes
from jdml.sharding.platforms import first_device


class StepMeter:
    """Measures the candidates for one step. Every process must make the same calls.

    Attributes:
      budget: The memory per device.
      log: Logs a message.
    """

    def __init__(self, budget: MemoryBudget, log: Callable[[str], None]) -> None:
        self.budget = budget
        self.log = log
        self._memories: dict[Hashable, MeasuredMemory] = {}

    @property
    def num_compilations(self) -> int:
        return len(self._memories)

    def has_measured(self, step: PlannedStep) -> bool:
        return _identify(step) in self._memories

    def measure_memory(self, step: PlannedStep) -> MeasuredMemory:
        """Compiles a step, unless that has been done, and returns its peak memory."""
        if not self.has_measured(step):
            self.log(_describe_compilation(step.plan.policy))
            step.check_hosts()
            self._memories[_identify(step)] = measure_memory(
                step.lower, step.mesh, self.budget.limit, spans_all_processes(step.mesh)
            )
        return self._memories[_identify(step)]

    def estimate_seconds(self, step: PlannedStep) -> float | None:
        """Returns the estimated time of a measured step, or None if its chips have no estimate."""
        mesh = step.mesh
        if not can_estimate(first_device(mesh)):
            return None
        compiled = compile_for_mesh(step.lower, mesh, mesh.devices.flat[0] in jax.devices())
        chip = step.task.options.topology(list(mesh.devices.flat)).chip
        seconds = replay_schedule(compiled, chip, mesh).seconds
        if not spans_all_processes(mesh):
            return seconds
        return max(all_gather(seconds, "estimating the time of a program"))


def _identify(step: PlannedStep) -> Hashable:
    pipeline = step.plan.stages.value
    return step.mesh.shape_tuple, pipeline and pipeline.micro_batches, step.plan.policy


def _describe_compilation(policy: MemoryPolicy) -> str:
    action = "compiling the step"
    if policy.pieces > 1:
        action += " in chunks"
    if policy.accumulate > 1:
        action += f" with {policy.accumulate} micro-batches"
    return f"{action}, to see whether it fits in memory"
