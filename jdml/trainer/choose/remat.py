"""Chooses what a ``Trainer`` recomputes: by an estimate, and then by compiling."""

import dataclasses
import functools
import math
from collections.abc import Callable

import jax

from jdml import plan
from jdml.partition.pipeline import gpipe, zero_bubble
from jdml.plan.device_memory import MemoryBudget
from jdml.plan.memory import gigabytes
from jdml.plan.planner import remedies
from jdml.plan.program import DoesNotFit, compile_for, held_bytes
from jdml.plan.step_plan import NO_RECOMPUTATION, MemoryPolicy, Recomputation, StepPlan
from jdml.plan.traced.case import Remat
from jdml.runtime.messages import all_gather
from jdml.sharding.programs.memory import peak_bytes
from jdml.trainer.build.step import BuiltStep
from jdml.trainer.choose.mesh import layout_of
from jdml.trainer.choose.remat_levels import Estimate, search_level


def planned_layout(step_plan: StepPlan) -> plan.Layout:
    """The plan's mesh and pipeline, for the planner; any other schedule counts as 1F1B."""
    if (pipeline := step_plan.stages.value) is None:
        return layout_of(step_plan.mesh.value)
    schedule = pipeline.schedule
    name = {gpipe(): "gpipe", zero_bubble(): "zero_bubble"}.get(schedule, "1f1b")
    if schedule.chunks > 1:
        name = f"interleaved:{schedule.chunks}"
    return layout_of(step_plan.mesh.value, micro_batches=pipeline.micro_batches, schedule=name)


class RematSearch:
    """Steps with different levels of recomputation; each is compiled at most once.

    Attributes:
      count: The number of micro-batches that they accumulate.
      levels: Those that ``remat`` allows; the first recomputes least, and the last most.
    """

    def __init__(
        self,
        first: BuiltStep,
        build: Callable[[MemoryPolicy], BuiltStep],
        policy: MemoryPolicy,
        case: plan.LossCase,
        layout: plan.Layout,
        budget: MemoryBudget,
    ) -> None:
        self._plain, self._case, self.budget, self.policy = first, case, budget, policy
        self._layout, self.count, remat = layout, policy.accumulate, first.task.options.remat
        self.num_blocks = case.blocks.count
        fractions = case.blocks.fractions
        if layout.stage > 1:  # its equal layers run one program
            fractions = sorted({0.0, fractions[-1]})
        whole, dots = (
            [Recomputation(x) for x in fractions],
            [Recomputation(x, "dots") for x in fractions[:-1]],
        )
        self.levels = {
            "auto": [*whole[:-1], *dots, whole[-1]],
            "none": [NO_RECOMPUTATION],
            "dots": dots[:1] or [NO_RECOMPUTATION],
            "full": whole[-1:],
        }[remat]
        self._refusals: dict[Recomputation, DoesNotFit] = {}
        self._memories = functools.cache(lambda x: self._with(x).memory_by_fraction(self._layout))
        self._steps = lambda level: build(policy._replace(remat=level))
        self.peak = functools.cache(self._peak)

    @functools.cached_property
    def state_bytes(self) -> int:
        """What a device holds between steps, which is known exactly."""
        leaves = jax.tree.leaves((self._plain.abstract, self._plain.step.frozen_shapes))
        return held_bytes([x for x in leaves if x.sharding.memory_kind != "pinned_host"])

    @functools.cached_property
    def _gradient_bytes(self) -> int:
        return held_bytes(self._plain.abstract.params)

    def _with(self, others: Remat) -> plan.LossCase:
        """The case in which the blocks beyond a fraction have this policy."""
        case = self._case
        return case if case.blocks.others == others else dataclasses.replace(case, remat=others)

    def estimate(self, level: Recomputation) -> float:
        """The estimated bytes on a device."""
        gradients, memories = self._gradient_bytes, self._memories(level.others)
        summed = gradients if self.count > 1 else 0
        nothing, memory, everything = memories[0], memories[level.fraction], memories[max(memories)]
        # Of equal blocks the first are recomputed. The backward pass reaches them, and makes
        # their gradients, only when it has freed what the later ones kept.
        early = memory.activations + nothing.temporaries + (1 - level.fraction) * gradients
        late = everything.activations + memory.temporaries + gradients
        return self.state_bytes + summed + max(early, late)

    @property
    def least_estimate(self) -> float:
        """The estimated bytes with the most recomputation."""
        return self.estimate(self.levels[-1])

    def fastest_level(self) -> Recomputation | None:
        """The result of :func:`search_level`, if its step fits."""
        if self.is_hopeless:
            return None
        state, policies = self.state_bytes, {x.others for x in self.levels}
        slowdowns = {x: self._with(x).slowdown_by_fraction(self._layout) for x in policies}
        estimates = {
            x: Estimate(slowdowns[x.others][x.fraction], self.estimate(x) - state)
            for x in self.levels
        }
        level = search_level(estimates, lambda x: self.peak(x) - state, self.budget.usable - state)
        # The last resort may fill the margin that is otherwise left free.
        return level if self.peak(level) <= self.budget.limit else None

    def corrected(self, memory: float) -> float:
        """After a step that is too large: as much less memory as its estimate was too low."""
        return memory * min(self.least_estimate / self.least_size, 1)

    @property
    def least_size(self) -> float:
        """The bytes with the most recomputation: the compiler's if it names any, else estimated."""
        return self._least_measured or self.least_estimate

    @property
    def is_hopeless(self) -> bool:
        """Whether the state alone is too large, so that nothing is compiled."""
        return self.state_bytes > self.budget.limit

    @property
    def _least_measured(self) -> float | None:
        size = math.inf if self.is_hopeless else self.peak(self.levels[-1])
        return size if math.isfinite(size) else None

    def _peak(self, level: Recomputation) -> float:
        """The most that the compiler of any process needs, so that all of them choose alike."""
        step = self._steps(level)
        step.check_hosts()
        size = self._own_peak(level)
        return max(all_gather(size, "measuring a step")) if step.step.placer.is_active else size

    def _own_peak(self, level: Recomputation) -> float:
        """The bytes on a device, by the compiler; infinite if it refuses and names no figure."""
        mesh = self._plain.mesh
        is_attached = mesh.devices.flat[0] in jax.devices()
        try:
            return peak_bytes(compile_for(self._steps(level).lower, mesh, is_attached))
        except DoesNotFit as error:  # the compiler for TPUs refuses such a program
            self._refusals[level] = error
            return self.budget.limit + (error.missing or math.inf)

    def does_not_fit(self, advice: str) -> ValueError:
        """The error for a search that has found no step; ``advice`` ends its message."""
        case, layout, measured = self._case, self._layout, self._least_measured
        refusal = self._refusals.get(self.levels[-1])
        tried = f"all {case.blocks.count} blocks" if case.blocks.count > 1 else "its block"
        tried = (
            "no block recomputed" if self.levels[-1] == NO_RECOMPUTATION else f"{tried} recomputed"
        )
        tried += " except for matmuls" if self.levels[-1].others == "dots" else ""
        tried += f" and {self.count} micro-batches" if self.count > 1 else ""
        tried += " and huge arrays in pieces" if self.policy.pieces > 1 else ""
        if refusal and measured is None:
            # Another memory may be full, such as that of a kernel, so no remedy is known.
            message = f"the compiler refuses a step on {layout}: {refusal}"
        else:
            size = gigabytes(self.least_size)
            # A refusal counts from the chip's whole memory, which may be more than the limit.
            size = f"{size} or more" if refusal else size if measured else f"about {size}"
            message = (
                f"a step on {layout} needs {size} on a device, which may use "
                f"{gigabytes(self.budget.limit)}. What would help: {self._remedies()}. "
                f"{case.largest_arrays(layout)}Parameters and optimizer take "
                f"{gigabytes(self.state_bytes)}{advice}."
            )
            message += f" The compiler says: {refusal}" if refusal else ""
        error = ValueError(f"Trainer: with {tried}, {message}")
        error.__cause__ = refusal
        return error

    def _remedies(self) -> str:
        """The planner's, for a chip that is as much smaller as its prediction was too low."""
        case, layout = self._case, self._layout
        if case.refusal(layout):  # the planner cannot divide a batch that the devices do not divide
            return "fewer samples"
        predicted = min(self._memories(x.others)[x.fraction].total for x in self.levels)
        room = int(self.budget.limit * min(predicted / self.least_size, 1))
        chip = dataclasses.replace(case.topology.chip, memory=room)
        case = dataclasses.replace(case, topology=dataclasses.replace(case.topology, chip=chip))
        return remedies(case, case.predict(layout), self._least_measured)
