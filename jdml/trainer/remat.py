"""Chooses how many blocks a ``Trainer`` recomputes: by an estimate, and then by compiling."""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping

import jax

from jdml import plan
from jdml.partition.pipeline import gpipe, zero_bubble
from jdml.plan.any_loss import Remat
from jdml.plan.device_memory import MemoryBudget
from jdml.plan.memory import gigabytes
from jdml.plan.planner import remedies
from jdml.plan.program import DoesNotFit, compile_for, held_bytes
from jdml.rewrite import remat_blocks, remat_options
from jdml.sharding.programs.memory import peak_bytes
from jdml.trainer.candidate import Candidate
from jdml.trainer.mesh import layout_of

_ROOM_OF_FIRST = 1.25
"""The first program still fits if its temporary arrays take so many times their estimate."""

_LEAST, _MOST = 0.9, 1.05
"""What further blocks keep, as shares of their estimate after one program has corrected it."""


def search_fraction(
    estimates: Mapping[float, float], measure: Callable[[float], float], room: float
) -> float:
    """The least fraction that two measurements can show to fit, or else the one that needs least.

    The result is always a measured fraction, so that the step compiles no third program. The first
    attempt is therefore cautious: it is the fallback for the second, which aims close to the limit.

    Args:
      estimates: The estimated bytes of temporary arrays for each fraction, from 0 upward.
      measure: The true bytes for a fraction; it is asked about at most two.
      room: The bytes that they may take.
    """
    everything = max(estimates)
    first = next((x for x, size in estimates.items() if _ROOM_OF_FIRST * size <= room), everything)
    measured = measure(first)
    if measured > room:  # without a fallback, the last attempt must be the safest
        return min(first, everything, key=measure)
    # An estimate that was too high counts arrays that XLA fuses away, in every block. One that was
    # too low rather lacks something that exists once, such as a kernel's workspace.
    scale = min(measured / estimates[first], 1)

    def is_promising(fraction: float) -> bool:
        added = scale * (estimates[fraction] - estimates[first])
        # A step that may fit without any recomputation gets the benefit of the doubt.
        return measured + (_MOST if fraction else _LEAST) * added <= room

    second = next(filter(is_promising, estimates))
    return second if measure(second) <= room else first


def planned_layout(candidate: Candidate) -> plan.Layout:
    """The candidate's mesh and pipeline, for the planner; any other schedule counts as 1F1B."""
    if (pipeline := candidate.pipeline) is None:
        return layout_of(candidate.mesh)
    schedule = pipeline.schedule
    name = {gpipe(): "gpipe", zero_bubble(): "zero_bubble"}.get(schedule, "1f1b")
    if schedule.chunks > 1:
        name = f"interleaved:{schedule.chunks}"
    return layout_of(candidate.mesh, micro_batches=pipeline.micro_batches, schedule=name)


def recomputing(plain: Candidate, fraction: float) -> Candidate:
    """The candidate with this fraction of its blocks recomputed."""
    if not fraction:
        return plain
    given = plain.task.options.compiler_options or {}
    task = plain.task.with_options(compiler_options=remat_options(plain.mesh) | given)
    return dataclasses.replace(plain, task=task, loss=remat_blocks(plain.loss, fraction))


class RematSearch:
    """Steps with different fractions of recomputed blocks; each is compiled at most once.

    Attributes:
      count: The number of micro-batches that they accumulate.
      fractions: Those that ``remat`` allows, ascending.
    """

    def __init__(
        self, plain: Candidate, case: plan.LossCase, budget: MemoryBudget, remat: Remat
    ) -> None:
        self._plain, self._case, self.budget = plain, case, budget
        self._layout, self.count = planned_layout(plain), plain.task.accumulate
        fractions = case.blocks.fractions
        if plain.pipeline is not None:  # its equal layers run one program
            fractions = sorted({0.0, fractions[-1]})
        self.fractions = {"auto": fractions, "none": [0.0], "full": fractions[-1:]}[remat]
        self._refusals: dict[float, DoesNotFit] = {}
        self._steps = functools.cache(functools.partial(recomputing, plain))
        self.peak = functools.cache(self._peak)

    @functools.cached_property
    def state_bytes(self) -> int:
        """What a device holds between steps, which is known exactly."""
        leaves = jax.tree.leaves((self._plain.abstract, self._plain.made.step.frozen_shapes))
        return held_bytes([x for x in leaves if x.sharding.memory_kind != "pinned_host"])

    @functools.cached_property
    def estimates(self) -> dict[float, float]:
        """The estimated bytes on a device, for each fraction."""
        gradients = held_bytes(self._plain.abstract.params)
        summed = gradients if self.count > 1 else 0
        memories = self._case.memory_by_fraction(self._layout)
        nothing, everything = memories[0], memories[max(memories)]

        def estimate(fraction: float) -> float:
            # Of equal blocks the first are recomputed. The backward pass reaches them, and makes
            # their gradients, only when it has freed what the later ones kept.
            memory = memories[fraction]
            early = memory.activations + nothing.temporaries + (1 - fraction) * gradients
            late = everything.activations + memory.temporaries + gradients
            return self.state_bytes + summed + max(early, late)

        return {fraction: estimate(fraction) for fraction in self.fractions}

    @property
    def least_estimate(self) -> float:
        """The estimated bytes with the most recomputation."""
        return self.estimates[self.fractions[-1]]

    def least_fraction(self) -> float | None:
        """The result of :func:`search_fraction`, if its step fits."""
        if self.is_hopeless:
            return None
        state = self.state_bytes
        fraction = search_fraction(
            {x: size - state for x, size in self.estimates.items()},
            lambda x: self.peak(x) - state,
            self.budget.usable - state,
        )
        # The last resort may fill the margin that is otherwise left free.
        return fraction if self.peak(fraction) <= self.budget.limit else None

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
        size = math.inf if self.is_hopeless else self.peak(self.fractions[-1])
        return size if math.isfinite(size) else None

    def candidate(self, fraction: float, reason: str) -> Candidate:
        """The step with this fraction, and a line that ends with the reason for it."""
        count = self._case.blocks.count
        recomputed = (
            f"{round(fraction * count)} of {count} blocks are" if fraction else "no block is"
        )
        return self._steps(fraction).noting(f"{recomputed} recomputed, {reason}")

    def used(self, size: float) -> str:
        return f"{gigabytes(size)} of the {gigabytes(self.budget.usable)} on a device"

    def _peak(self, fraction: float) -> float:
        """The bytes on a device, by the compiler; infinite if it refuses and names no figure."""
        mesh = self._plain.mesh
        is_attached = mesh.devices.flat[0] in jax.devices()
        try:
            return peak_bytes(compile_for(self._steps(fraction).lower, mesh, is_attached))
        except DoesNotFit as error:  # the compiler for TPUs refuses such a program
            self._refusals[fraction] = error
            return self.budget.limit + (error.missing or math.inf)

    def does_not_fit(self, advice: str) -> ValueError:
        """The error for a search that has found no step; ``advice`` ends its message."""
        case, layout, measured = self._case, self._layout, self._least_measured
        refusal = self._refusals.get(self.fractions[-1])
        tried = f"all {case.blocks.count} blocks" if case.blocks.count > 1 else "its block"
        tried = tried if self.fractions[-1] else "no block"
        tried += f" recomputed and {self.count} micro-batches" if self.count > 1 else " recomputed"
        tried += " and huge arrays in pieces" if self._plain.has_pieces else ""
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
        memories = case.memory_by_fraction(layout)
        predicted = min(memories[x].total for x in self.fractions)
        room = int(self.budget.limit * min(predicted / self.least_size, 1))
        chip = dataclasses.replace(case.topology.chip, memory=room)
        case = dataclasses.replace(case, topology=dataclasses.replace(case.topology, chip=chip))
        return remedies(case, case.predict(layout), self._least_measured)
