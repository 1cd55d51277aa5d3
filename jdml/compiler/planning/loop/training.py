"""The candidates of a training step: its memory policies, on each mesh that it may take."""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Self

from jax.sharding import Mesh

from jdml.compiler.costs import factors
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.fallback import has_optimizations
from jdml.compiler.planning.costs import find_unestimated_operation
from jdml.compiler.planning.loop import training_messages
from jdml.compiler.planning.loop.baseline import Baseline
from jdml.compiler.planning.loop.candidates import Candidate, Estimate, Measurements, Tier
from jdml.compiler.planning.loop.propose import choose
from jdml.compiler.planning.loop.run import Choice, StepSpace
from jdml.compiler.planning.mesh_search import list_rival_meshes, plan_mesh
from jdml.compiler.planning.planned_step import LowerableStep
from jdml.compiler.step_plan import Decision, MemoryPolicy, StepPlan, fits_by_estimate, is_in_doubt
from jdml.runtime.messages import PeerError
from jdml.runtime.wording import format_bytes

_REVISED_MESH = "it replaces the first choice, whose estimate the compiler has refuted"


class TrainingSpace(StepSpace):
    """The search space of a step with a planned loss.

    Args:
      first: The step on the mesh that the first phase of planning has chosen.
      budget: The memory per device.
      move_to: Returns the step on another mesh. Without it, the mesh stays.
      variant: The name of the variant.
      later_batch: Describes the batch, if the run has begun with another shape.
    """

    def __init__(
        self,
        first: Baseline,
        budget: MemoryBudget,
        move_to: Callable[[Decision[Mesh]], Baseline] | None = None,
        variant: str = "",
        later_batch: str = "",
    ) -> None:
        self.first = first
        self.budget = budget
        self.variant = variant
        self.options = first.task.options
        self.is_optimized = first.plan.is_optimized
        self.has_rivals = first.may_be_plain
        self._move_to = move_to
        self._later_batch = later_batch
        self._baselines = {first.mesh.shape_tuple: first}
        self._baseline_by_scale = {1.0: first}

    def get_baseline(self, candidate: Candidate) -> Baseline:
        return self._baselines[candidate.mesh]

    # What `propose` reads

    @functools.cached_property
    def unoptimized(self) -> Self | None:
        if not self.is_optimized or not has_optimizations(self.first.mesh):
            return None
        move_to = self._move_to

        def move_unoptimized(mesh: Decision[Mesh]) -> Baseline:
            assert move_to is not None
            return move_to(mesh).without_optimizations()

        first = self.first.without_optimizations()
        moves = move_unoptimized if move_to else None
        return type(self)(first, self.budget, moves, self.variant, self._later_batch)

    @functools.cached_property
    def safety_factor(self) -> float:
        is_gpu = self.first.costs.devices[0].platform == "gpu"
        return factors.SAFETY_ON_GPU if is_gpu and not self._unestimated else factors.SAFETY

    def list_whole_steps(self) -> Sequence[Candidate]:
        if self.first.state_bytes > self.budget.limit and not self.runs_if_too_large:
            return []
        baselines = [self.first]
        if self._doubts_mesh and self.first.layout.num_batch_shards < self.first.mesh.size:
            fastest = self._plan_baseline(activation_scale=0)
            if fastest.layout.num_batch_shards > self.first.layout.num_batch_shards:
                baselines.insert(0, fastest)
        return list(map(self._make_whole, baselines))

    def iter_tiers(self, activation_scale: float) -> Iterator[Tier]:
        baseline = self._plan_baseline(activation_scale) if self._doubts_mesh else self.first
        yield Tier(0, lambda: [self._make_whole(baseline)])
        yield from self._iter_tiers_on(baseline)
        # If nothing is expected to fit there, another mesh may have more room.
        if self._move_to is not None and activation_scale != 1:
            roomier = self._plan_baseline(self.safety_factor * activation_scale)
            if roomier is not baseline:
                yield from self._iter_tiers_on(roomier)

    def estimate(self, candidate: Candidate) -> Estimate:
        return self.get_baseline(candidate).estimate(candidate.policy)

    def count_weight_bytes(self, candidate: Candidate) -> float:
        baseline = self.get_baseline(candidate)
        return baseline.count_weight_bytes(candidate.policy) if baseline.may_be_plain else math.inf

    def pads_batch(self, candidate: Candidate) -> bool:
        baseline = self.get_baseline(candidate)
        return baseline.task.batch_size % baseline.layout.num_batch_shards > 0

    def recompute_most(self, candidate: Candidate) -> Candidate:
        policy = candidate.policy
        others = self.get_baseline(candidate).list_policies(
            policy.num_chunks, policy.accumulate > 1
        )
        similar = (x for x in reversed(others) if x._replace(remat=policy.remat) == policy)
        return candidate._replace(policy=next(similar, policy))

    def list_rival_meshes(self) -> Sequence[Candidate]:
        return list(map(self._make_whole, self._rival_baselines))

    def is_exact(self, candidate: Candidate) -> bool:
        return self.get_baseline(candidate).is_exact(candidate.policy)

    def _iter_tiers_on(self, baseline: Baseline) -> Iterator[Tier]:
        def list_candidates(num_chunks: int, has_micro_batches: bool) -> list[Candidate]:
            mesh = baseline.mesh.shape_tuple
            policies = baseline.list_policies(num_chunks, has_micro_batches)
            return [Candidate(policy, mesh, self.variant) for policy in policies]

        for min_seconds, num_chunks, has_micro_batches in baseline.iter_tiers():
            candidates = functools.partial(list_candidates, num_chunks, has_micro_batches)
            bounds = functools.partial(baseline.bound_chunked_estimates, has_micro_batches)
            yield Tier(min_seconds, candidates, bounds if num_chunks > 1 else None)

    def _make_whole(self, baseline: Baseline) -> Candidate:
        return Candidate(baseline.whole_policy, baseline.mesh.shape_tuple, self.variant)

    @property
    def _doubts_mesh(self) -> bool:
        return self._move_to is not None and is_in_doubt(self.first.plan.mesh)

    def _plan_baseline(self, activation_scale: float) -> Baseline:
        """Returns the step on the best mesh for this multiple of the estimated activations."""
        if activation_scale not in self._baseline_by_scale:
            try:
                baseline = self._move_to_best_mesh(activation_scale)
            except PeerError:
                raise
            except ValueError:  # No mesh fits, or the best one does not suit the step.
                baseline = self.first
            self._baseline_by_scale[activation_scale] = baseline
        return self._baseline_by_scale[activation_scale]

    def _move_to_best_mesh(self, activation_scale: float) -> Baseline:
        if self._move_to is None or not self.first.covers_mesh:
            return self.first
        mesh = plan_mesh(self.first.costs.with_activation_scale(activation_scale), self.budget)
        if not mesh.fits_by_estimate:
            return self.first
        return self._get_baseline_on(dataclasses.replace(mesh, reason=_REVISED_MESH))

    @functools.cached_property
    def _rival_baselines(self) -> list[Baseline]:
        if self._move_to is None or not self.first.covers_mesh:
            return []
        baselines = []
        for mesh in list_rival_meshes(self.first.costs, self.budget):
            try:
                baselines.append(self._get_baseline_on(mesh))
            except PeerError:
                raise
            except ValueError:  # The mesh does not suit the step.
                continue
        return baselines

    def _get_baseline_on(self, mesh: Decision[Mesh]) -> Baseline:
        assert self._move_to is not None
        sizes = mesh.value.shape_tuple
        if sizes not in self._baselines:
            self._baselines[sizes] = self._move_to(mesh)
        return self._baselines[sizes]

    @functools.cached_property
    def _unestimated(self) -> str:
        return find_unestimated_operation(self.first.task)

    # What the loop calls

    def make_candidate(self, policy: MemoryPolicy) -> Candidate:
        return super().make_candidate(policy)._replace(mesh=self.first.mesh.shape_tuple)

    def build(self, candidate: Candidate) -> LowerableStep:
        return self.get_baseline(candidate).build(candidate.policy)

    def get_mesh(self, candidate: Candidate) -> Mesh:
        return self.get_baseline(candidate).mesh

    def guess_bytes(self, candidate: Candidate) -> float:
        return self.estimate(candidate).peak_bytes

    def announce(self, candidate: Candidate, measurements: Measurements) -> list[str]:
        fitting = [key for key, value in measurements.items() if value.fits(self.budget)]
        if candidate.policy.is_plain or any(not key.policy.savings for key in fitting):
            return [training_messages.describe_rival(candidate.policy, self.get_mesh(candidate))]
        lines = []
        if measurements:
            previous, measurement = list(measurements.items())[-1]
            new_mesh = None if candidate.mesh == previous.mesh else self.get_mesh(candidate)
            estimate = self.estimate(previous)
            lines.append(
                training_messages.describe_revision(measurement, estimate, self.budget, new_mesh)
            )
        elif self._unestimated:
            lines.append(f"only the compiler knows the memory of the {self._unestimated}")
        elif self._is_small(candidate.policy):  # Such a check is not worth a line.
            return []
        return [*lines, training_messages.describe_compilation(candidate.policy)]

    def explain_choice(self, choice: Choice) -> StepPlan:
        """Returns the winner's plan, with its size and its messages."""
        baseline = self.get_baseline(choice.candidate)
        policy = choice.candidate.policy
        return training_messages.explain_plan(baseline, policy, choice.measurement)

    def explain_refusal(self, measurements: Measurements) -> str:
        if self._later_batch:
            chosen = choose(self, measurements) or list(measurements)[-1]
            return (
                f"{self.options.caller}: {self._later_batch} {measurements[chosen].describe()} on "
                f"a device, which may use {format_bytes(self.budget.limit)}. Give the largest "
                "batch as the example."
            )
        sized = [key for key, value in measurements.items() if not value.failure]
        # Of equal sizes, as after rejections without a size, the later has more savings.
        by_size = sorted(reversed(sized), key=lambda key: measurements[key].peak_bytes)
        shown = choose(self, measurements) if self.runs_if_too_large else None
        shown = shown or next(iter(by_size), self._make_whole(self.first))
        tried = {key: (self.get_baseline(key), value) for key, value in measurements.items()}
        return training_messages.explain_refusal(
            self.first, self.get_baseline(shown), shown, tried, self.budget
        )

    @property
    def runs_if_too_large(self) -> bool:
        """True if the user has chosen the savings, or if the estimate is far below the limit."""
        if self._later_batch:  # An automatic choice must not end a run.
            return True
        if not fits_by_estimate(self.first.plan.mesh):
            return False
        if self.options.remat != "auto":
            return True
        whole = self.first.whole_policy
        return self._is_small(whole) or self._is_small(whole._replace(stores_scores=False))

    def _is_small(self, policy: MemoryPolicy) -> bool:
        """Checks whether a step has a reliable estimate that is far below the limit."""
        if not self.first.task.trusts_low_estimates or self._unestimated:
            return False
        max_bytes = factors.LOW_ESTIMATE_FRACTION * self.budget.usable
        return self.first.estimate(policy).peak_bytes <= max_bytes
