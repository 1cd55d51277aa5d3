"""The second phase of planning: builds the fastest step that fits, for one batch shape.

    estimates propose a plan -> compile -> measure memory, replay the schedule -> keep it, or revise

An estimate from a jaxpr can be wrong by a factor of ten, because XLA fuses arrays away. So a plan
that pays time to save memory must be shown to need it. Each measurement gives the *scale* of the
activations, as a multiple of their estimate, and the planner chooses again with that scale. The
*plain* step, which takes the whole batch and recomputes nothing, is always a candidate.

For example, a step with 16 micro-batches on ``model=4`` is estimated at 43 GB, and compiles to 0.4.
With a scale of 0.01 the plain step fits on ``data=8``, so it is compiled second, and replaces it.
"""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Generic, NamedTuple

from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.search.memory import MemoryResult
from jdml.compiler.costs.traced.costs import TIME_TOLERANCE
from jdml.compiler.planning.baseline import Baseline
from jdml.compiler.planning.memory import (
    REFUTED_SHARE,
    guess_policy,
    summarize_choice,
)
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.memory_plan import build_chosen_step, search_on_mesh
from jdml.compiler.planning.mesh import format_mesh, plan_mesh
from jdml.compiler.planning.meter import StepMeter
from jdml.compiler.planning.planned_step import PlannedStepT
from jdml.compiler.planning.stored_scores import has_room_for_scores
from jdml.compiler.step_plan import Decision, MemoryPolicy, is_in_doubt
from jdml.runtime.wording import format_bytes

MAX_COMPILATIONS = 3
"""Once a step fits, no further candidate is compiled beyond this number."""

_OPTIMISM = 2 / 3
"""After a refuted estimate, the plain step is tried if it fits at this multiple of the scale.

A step with micro-batches has few activations, so arrays of a fixed size make its scale too large.
"""

_TIE = 0.99
"""The plain step wins a tie of predicted times, which omit the cost of more and smaller kernels."""

_SAFETY = 1.1
"""After a step that is too large, a mesh must have room for this multiple of the scale."""

_REVISED_MESH = "it replaces the first choice, whose estimate the compiler has refuted"


def build_within_budget(
    baseline: Baseline[PlannedStepT],
    budget: MemoryBudget,
    log: Callable[[str], None],
    must_fit: bool,
    move_to: Callable[[Decision[Mesh]], Baseline[PlannedStepT]] | None = None,
) -> PlannedStepT:
    """Returns the fastest step that fits. A few may be compiled, and training reuses one of them.

    Args:
      baseline: The step without automatic memory savings.
      budget: The memory per device.
      log: Logs a message.
      must_fit: Whether to raise if nothing fits, instead of returning the smallest step.
      move_to: Returns the baseline for another mesh. Without it, the mesh stays.

    Raises:
      StepTooLargeError: the step does not fit under any policy that the user's options allow.
    """
    return _Revision(baseline, StepMeter(budget, log), move_to).run(must_fit)


class _Candidate(NamedTuple, Generic[PlannedStepT]):
    """A memory policy on the mesh of a baseline, which has the policy's form of attention."""

    baseline: Baseline[PlannedStepT]
    policy: MemoryPolicy

    def build(self) -> PlannedStepT:
        return self.baseline.build(self.policy)


class _Revision(Generic[PlannedStepT]):
    """Searches on the first mesh, and then plans again with what the compiler has measured."""

    def __init__(
        self,
        first: Baseline[PlannedStepT],
        meter: StepMeter,
        move_to: Callable[[Decision[Mesh]], Baseline[PlannedStepT]] | None,
    ) -> None:
        self._first = first
        self._meter = meter
        self._usable = meter.budget.usable
        self._knows_speed = first.costs.model.knows_speed
        self._move_to = move_to
        self._baselines = {first.step.mesh.shape_tuple: first}
        self._estimate_seconds = functools.cache(meter.estimate_seconds)
        self._doubts_mesh = move_to is not None and is_in_doubt(first.step.plan.mesh)

    def run(self, must_fit: bool) -> PlannedStepT:
        try:
            built = search_on_mesh(self._first, self._meter, must_fit)
        except StepTooLargeError as error:
            if error.policy and (moved := self._search_roomier_mesh(self._find(error.policy))):
                return moved
            raise
        memory = built.plan.memory
        assert memory is not None
        current = self._find(built.plan.policy)
        if memory.size > self._usable:  # The step takes the safety margin, or does not fit.
            return self._search_roomier_mesh(current) or built
        is_measured = memory.basis == "compiler"
        saves_memory = is_measured and not self._is_plain(current)
        if not (saves_memory or self._doubts_mesh) or not self._first.has_predicted_times:
            return built
        faster = self._find_faster(current)
        return built if faster is current else self._explain(faster)

    def _find_faster(self, best: _Candidate[PlannedStepT]) -> _Candidate[PlannedStepT]:
        """Compiles faster candidates while they seem to fit, and returns the best."""
        newest = best
        self._meter.measure_memory(best.build())
        while self._meter.num_compilations < MAX_COMPILATIONS:
            # A step fits already, so a candidate that cannot be built must not cause an error.
            try:
                proposal = self._propose(newest, best)
                if proposal is None:
                    break
                self._log_revision(newest, proposal)
                peak_bytes = self._meter.measure_memory(proposal.build()).peak_bytes
            except ValueError:
                break
            newest = proposal
            if peak_bytes > self._usable:
                self._meter.log("that step does not fit")
            elif not self._is_slower(proposal, best):
                best = proposal
        return best

    def _propose(
        self, measured: _Candidate[PlannedStepT], best: _Candidate[PlannedStepT]
    ) -> _Candidate[PlannedStepT] | None:
        """Returns the planner's choice after a measurement, if it is new and worth compiling."""
        scale = self._find_scale(measured)
        if math.isinf(scale):  # The compiler has rejected the step without giving a size.
            return None
        is_refuted = scale < REFUTED_SHARE
        # A failed attempt at the plain step must leave a compilation for a more careful guess.
        has_spare_attempt = self._meter.num_compilations + 1 < MAX_COMPILATIONS
        hopeful_scale = _OPTIMISM * scale if is_refuted and has_spare_attempt else scale
        plain = self._make_plain(self._choose_baseline(hopeful_scale))
        if self._is_promising(plain, hopeful_scale, best, _TIE):
            return plain

        # The predicted times of CPUs are too rough to show that another compilation pays.
        if not (self._knows_speed or is_refuted):
            return None
        guess = self._guess(self._choose_baseline(scale), scale)
        min_gain = TIME_TOLERANCE if self._knows_speed else 1
        return guess if self._is_promising(guess, scale, best, min_gain) else None

    def _is_promising(
        self,
        candidate: _Candidate[PlannedStepT],
        scale: float,
        best: _Candidate[PlannedStepT],
        min_gain: float,
    ) -> bool:
        """Checks that a candidate should fit, should be faster by ``min_gain``, and is untried."""
        if self._estimate_bytes(candidate, scale) > self._usable:
            return False
        new_layout, old_layout = candidate.baseline.layout, best.baseline.layout
        if self._knows_speed or new_layout == old_layout:
            is_faster = min_gain * self._predict_seconds(candidate) <= self._predict_seconds(best)
        else:  # On CPUs, the axes that split a layer's work cost the most.
            is_faster = new_layout.num_batch_shards >= old_layout.num_batch_shards
        return is_faster and not self._meter.has_measured(candidate.build())

    def _search_roomier_mesh(self, smallest: _Candidate[PlannedStepT]) -> PlannedStepT | None:
        """Returns a step that fits on another mesh, given the smallest one on the first mesh."""
        if self._move_to is None or not self._meter.has_measured(smallest.build()):
            return None
        scale = _SAFETY * self._find_scale(smallest)
        if math.isinf(scale) or not self._first.has_predicted_times:
            return None
        with contextlib.suppress(ValueError):  # No mesh fits. The first one's result then stands.
            baseline = self._plan_baseline(scale)
            if baseline is not self._first:
                self._log_revision(smallest, self._make_plain(baseline))
                corrected = baseline.with_activation_scale(scale)
                built = search_on_mesh(corrected, self._meter, must_fit=True)
                if built.plan.memory and built.plan.memory.size <= self._usable:
                    return built
        return None

    # Candidates

    def _find(self, policy: MemoryPolicy) -> _Candidate[PlannedStepT]:
        """Returns the candidate with this policy on the first mesh."""
        unfused = self._first.unfused if policy.stores_scores else None
        return _Candidate(unfused or self._first, policy)

    def _choose_baseline(self, scale: float) -> Baseline[PlannedStepT]:
        return self._plan_baseline(scale) if self._doubts_mesh else self._first

    def _plan_baseline(self, scale: float) -> Baseline[PlannedStepT]:
        """Returns the baseline on the best mesh for this scale."""
        assert self._move_to is not None
        costs = self._first.costs.with_activation_scale(scale)
        mesh = dataclasses.replace(plan_mesh(costs, self._meter.budget), reason=_REVISED_MESH)
        sizes = mesh.value.shape_tuple
        if sizes not in self._baselines:
            self._baselines[sizes] = self._move_to(mesh)
        return self._baselines[sizes]

    def _make_plain(self, baseline: Baseline[PlannedStepT]) -> _Candidate[PlannedStepT]:
        """Returns the step with only those memory savings that the user has asked for."""
        baseline = baseline.unfused or baseline
        remat = baseline.make_memory_costs(self._usable).remat_levels[0]
        policy = MemoryPolicy(baseline.step.task.accumulate, remat, 1, baseline.stores_scores)
        return _Candidate(baseline, policy)

    def _guess(self, baseline: Baseline[PlannedStepT], scale: float) -> _Candidate[PlannedStepT]:
        """Returns the step that a search on this mesh would compile first, at this scale."""
        budget = self._meter.budget
        corrected = baseline.with_activation_scale(scale)
        if baseline.unfused and has_room_for_scores(corrected, budget):
            baseline = baseline.unfused
            corrected = baseline.with_activation_scale(scale)
        return _Candidate(baseline, guess_policy(corrected, budget))

    def _is_plain(self, candidate: _Candidate[PlannedStepT]) -> bool:
        return candidate.policy == self._make_plain(candidate.baseline).policy

    # Estimates and measurements

    def _estimate_bytes(self, candidate: _Candidate[PlannedStepT], scale: float) -> float:
        baseline, policy = candidate
        costs = baseline.with_activation_scale(scale).make_memory_costs(self._usable, policy.pieces)
        return costs.estimate(policy).peak_bytes

    def _find_scale(self, candidate: _Candidate[PlannedStepT]) -> float:
        """Returns the factor on the activations with which the estimate meets the measurement."""
        measured_bytes = self._meter.measure_memory(candidate.build()).peak_bytes
        other_bytes = self._estimate_bytes(candidate, scale=0)
        activation_bytes = self._estimate_bytes(candidate, scale=1) - other_bytes
        return max(measured_bytes - other_bytes, 0) / max(activation_bytes, 1)

    def _predict_seconds(self, candidate: _Candidate[PlannedStepT]) -> float:
        baseline, policy = candidate
        return baseline.make_memory_costs(self._usable, policy.pieces).predict_seconds(policy)

    def _is_slower(self, new: _Candidate[PlannedStepT], old: _Candidate[PlannedStepT]) -> bool:
        """Compares two compiled steps. Where their time has no estimate, the prediction stands."""
        new_seconds = self._estimate_seconds(new.build())
        old_seconds = self._estimate_seconds(old.build())
        if new_seconds is None or old_seconds is None or new_seconds <= old_seconds:
            return False
        self._meter.log("by its estimated time, that step is slower than the previous one")
        return True

    def _explain(self, candidate: _Candidate[PlannedStepT]) -> PlannedStepT:
        baseline, policy = candidate
        budget = self._meter.budget
        peak_bytes = self._meter.measure_memory(candidate.build()).peak_bytes
        result = MemoryResult(policy, peak_bytes, is_measured=True, verdict="fits")
        return build_chosen_step(baseline, summarize_choice(baseline, result, budget), budget)

    def _log_revision(
        self, measured: _Candidate[PlannedStepT], proposal: _Candidate[PlannedStepT]
    ) -> None:
        size = format_bytes(self._meter.measure_memory(measured.build()).peak_bytes)
        estimate = format_bytes(self._estimate_bytes(measured, scale=1))
        line = (
            f"that step needs {size} on a device, and was estimated at {estimate}; planning again"
        )
        mesh = proposal.baseline.step.mesh
        if mesh != measured.baseline.step.mesh:
            line += f", for {format_mesh(mesh)}"
        self._meter.log(line)
