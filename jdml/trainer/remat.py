"""Chooses how many blocks a ``Trainer`` recomputes: by an estimate, and then by compiling."""

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, get_args

import jax

from jdml import plan
from jdml._checks import check_choice, check_number
from jdml._typing import PyTree
from jdml.partition.pipeline import gpipe, zero_bubble
from jdml.plan.any_loss import Remat
from jdml.plan.device_memory import MemoryBudget, held_by_others, memory_budget_of
from jdml.plan.memory import gigabytes
from jdml.plan.planner import remedies
from jdml.plan.program import DoesNotFit, compile_for, held_bytes
from jdml.rewrite import remat_blocks, remat_options
from jdml.sharding.programs.memory import peak_bytes
from jdml.trainer.candidate import Candidate
from jdml.trainer.mesh import layout_of, loss_case

_NEGLIGIBLE = 0.01
"""Other arrays are not counted if they take less than this share of a device's memory."""

_OBVIOUS = 3
"""A step fits without a check if so many times its estimate fit."""

_ROOM_OF_FIRST = 1.25
"""The first program still fits if its temporary arrays take so many times their estimate."""

_LEAST, _MOST = 0.9, 1.05
"""What further blocks keep, as shares of their estimate after one program has corrected it."""


@dataclasses.dataclass(frozen=True)
class MemoryOptions:
    """The arguments ``remat`` and ``memory`` of ``Trainer``."""

    remat: Remat = "auto"
    memory: float | None = None

    def __post_init__(self) -> None:
        check_choice("Trainer", "remat", self.remat, get_args(Remat))
        hint = "it is the bytes of one device, such as 16e9"
        check_number("Trainer", "memory", self.memory, least=1e4, optional=True, hint=hint)

    def budget(self, devices: Sequence[Any]) -> MemoryBudget:
        """The memory of each device; all processes ask."""
        if self.memory is None:
            return memory_budget_of(devices)
        return MemoryBudget(self.memory, self.memory)

    def left_beside_others(
        self, devices: Sequence[Any], own: PyTree, say: Callable[[str], None] | None = None
    ) -> MemoryBudget:
        """The budget less what the devices hold beside the Trainer's ``own`` arrays.

        The limit stays, so nothing is refused for arrays that the program may yet free.
        """
        budget = self.budget(devices)
        least = _NEGLIGIBLE * budget.usable
        others = held_by_others(devices, jax.tree.leaves(own), least)
        if others and say is not None:
            say(
                f"other arrays of this program take {gigabytes(others)} of the "
                f"{gigabytes(budget.usable)} on a device; the step gets the rest"
            )
        return budget._replace(usable=max(budget.usable - others, least))


def with_remat(
    plain: Candidate,
    options: MemoryOptions,
    own: PyTree,
    say: Callable[[str], None],
    advice: str = "",
) -> Candidate:
    """The candidate with as many recomputed blocks as the options ask for.

    ``own`` are the arrays that the Trainer has on the devices already.

    Raises:
      ValueError: with ``"auto"``, the step does not fit even if all blocks are recomputed;
        ``advice`` ends the message.
    """
    if options.remat == "none" and options.memory is None:
        return plain.noting("no block is recomputed, as remat='none' asks")
    if options.memory is None:
        advice += ". If the devices have more memory, give it as memory="
    budget = options.left_beside_others(list(plain.mesh.devices.flat), own, say)
    search = _Search(plain, budget, advice)
    if options.remat != "auto":
        fraction = search.fractions[-1] if options.remat == "full" else 0.0
        estimate = search.estimates[fraction]
        reason = f"as remat={options.remat!r} asks, and a step needs about {search.used(estimate)}"
        chosen = search.candidate(fraction, reason)
        if estimate > search.budget.limit:
            say(chosen.lines[-1])
        return chosen
    # The estimate lacks a private step's gradient for each row.
    is_private = plain.task.options.get("privacy") is not None
    if _OBVIOUS * search.estimates[0] <= search.budget.usable and not is_private:
        return search.candidate(0, f"because a step needs about {search.used(search.estimates[0])}")
    say("compiling the step, to see how many blocks must be recomputed")
    fraction = search.least_fraction()
    chosen = search.candidate(fraction, f"and a step needs {search.used(search.peak(fraction))}")
    say(chosen.lines[-1])
    return chosen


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


def _layout(candidate: Candidate) -> plan.Layout:
    """The candidate's mesh and pipeline, for the planner; any other schedule counts as 1F1B."""
    if (pipeline := candidate.pipeline) is None:
        return layout_of(candidate.mesh)
    schedule = pipeline.schedule
    name = {gpipe(): "gpipe", zero_bubble(): "zero_bubble"}.get(schedule, "1f1b")
    if schedule.chunks > 1:
        name = f"interleaved:{schedule.chunks}"
    return layout_of(candidate.mesh, micro_batches=pipeline.micro_batches, schedule=name)


class _Search:
    """Steps with different fractions of recomputed blocks; each is compiled at most once."""

    def __init__(self, plain: Candidate, budget: MemoryBudget, advice: str) -> None:
        self._plain, self.budget, self._advice = plain, budget, advice
        task = dataclasses.replace(plain.task, loss=plain.loss)
        self._case = loss_case(task, list(plain.mesh.devices.flat), budget.usable, "full")
        self._layout = _layout(plain)
        self.fractions = self._case.blocks.fractions
        if plain.pipeline is not None:  # its equal layers run one program
            self.fractions = sorted({0.0, self.fractions[-1]})
        self._steps = functools.cache(self._step)
        self.peak = functools.cache(self._peak)

    @functools.cached_property
    def _state_bytes(self) -> int:
        """What a device holds between steps, which is known exactly."""
        leaves = jax.tree.leaves((self._plain.abstract, self._plain.made.step.frozen_shapes))
        return held_bytes([x for x in leaves if x.sharding.memory_kind != "pinned_host"])

    @functools.cached_property
    def estimates(self) -> dict[float, float]:
        """The estimated bytes on a device, for each fraction."""
        gradients = held_bytes(self._plain.abstract.params)
        summed = gradients if self._plain.task.options.get("accumulate", 1) > 1 else 0
        memories = self._case.memory_by_fraction(self._layout)
        nothing, everything = memories[0], memories[self.fractions[-1]]

        def estimate(fraction: float) -> float:
            # Of equal blocks the first are recomputed. The backward pass reaches them, and makes
            # their gradients, only when it has freed what the later ones kept.
            memory = memories[fraction]
            early = memory.activations + nothing.temporaries + (1 - fraction) * gradients
            late = everything.activations + memory.temporaries + gradients
            return self._state_bytes + summed + max(early, late)

        return {fraction: estimate(fraction) for fraction in self.fractions}

    def least_fraction(self) -> float:
        """The result of :func:`search_fraction`, if its step fits."""
        state, everything = self._state_bytes, self.fractions[-1]
        if state > self.budget.limit:
            raise self._does_not_fit(self.estimates[everything])
        fraction = search_fraction(
            {x: size - state for x, size in self.estimates.items()},
            lambda x: self.peak(x) - state,
            self.budget.usable - state,
        )
        # The last resort may fill the margin that is otherwise left free.
        if self.peak(fraction) > self.budget.limit:
            raise self._does_not_fit(self.peak(everything))
        return fraction

    def candidate(self, fraction: float, reason: str) -> Candidate:
        """The step with this fraction, and a line that ends with the reason for it."""
        count = self._case.blocks.count
        recomputed = (
            f"{round(fraction * count)} of {count} blocks are" if fraction else "no block is"
        )
        return self._steps(fraction).noting(f"{recomputed} recomputed, {reason}")

    def used(self, size: float) -> str:
        return f"{gigabytes(size)} of the {gigabytes(self.budget.usable)} on a device"

    def _step(self, fraction: float) -> Candidate:
        plain, options = self._plain, self._plain.task.options
        if not fraction:
            return plain
        if needed := remat_options(plain.mesh):
            options = options | {
                "compiler_options": needed | (options.get("compiler_options") or {})
            }
        task = dataclasses.replace(plain.task, options=options)
        return dataclasses.replace(plain, task=task, loss=remat_blocks(plain.loss, fraction))

    def _peak(self, fraction: float) -> float:
        """The bytes on a device, by the compiler."""
        mesh = self._plain.mesh
        is_attached = mesh.devices.flat[0] in jax.devices()
        try:
            return peak_bytes(compile_for(self._steps(fraction).lower, mesh, is_attached))
        except DoesNotFit as error:  # the compiler for TPUs refuses such a program
            return self.budget.limit + (error.missing or self.budget.limit)

    def _does_not_fit(self, size: float) -> ValueError:
        case, layout = self._case, self._layout
        # The remedies come from the estimate, so they get as much less room as it was too low.
        room = self.budget.limit * min(self.estimates[self.fractions[-1]] / size, 1)
        chip = dataclasses.replace(case.topology.chip, memory=int(room))
        case = dataclasses.replace(case, topology=dataclasses.replace(case.topology, chip=chip))
        # The planner cannot divide a batch that the devices do not divide.
        changes = "fewer samples" if case.refusal(layout) else remedies(case, case.predict(layout))
        return ValueError(
            f"Trainer: with all {case.blocks.count} blocks recomputed, a step on {layout} needs "
            f"{gigabytes(size)} on a device, which may use {gigabytes(self.budget.limit)}. "
            f"Parameters and optimizer take {gigabytes(self._state_bytes)}. "
            f"{case.largest_arrays(layout)}What would help: {changes}{self._advice}."
        )
