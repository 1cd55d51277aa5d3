"""The search space of a step that jdml cannot make smaller, or whose memory is not checked."""

import copy
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Self

from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.fallback import has_optimizations
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.loop.candidates import Candidate, Estimate, Measurements, Tier
from jdml.compiler.planning.loop.run import StepSpace
from jdml.compiler.planning.planned_step import LowerableStep
from jdml.compiler.step_plan import MemoryPolicy
from jdml.runtime.wording import format_bytes

UNLIMITED = MemoryBudget(math.inf, math.inf)


class SingleStepSpace(StepSpace):
    """Has one candidate, which is measured, and falls back, like any other.

    Args:
      build: Returns the program for ``policy``, or for that policy without optimizations.
      remedy: The last sentence of a refusal.
    """

    safety_factor = 1.0

    def __init__(
        self,
        build: Callable[[MemoryPolicy], LowerableStep],
        mesh: Mesh,
        options: PlanOptions,
        policy: MemoryPolicy,
        budget: MemoryBudget = UNLIMITED,
        remedy: str = "",
        variant: str = "",
    ) -> None:
        self.options = options
        self.budget = budget
        self.variant = variant
        self.is_optimized = policy.is_optimized
        self._build = build
        self._mesh = mesh
        self._policy = policy
        self._remedy = remedy

    @functools.cached_property
    def unoptimized(self) -> Self | None:
        if not self.is_optimized or not has_optimizations(self._mesh):
            return None
        space = copy.copy(self)
        space.is_optimized = False
        return space

    def list_whole_steps(self) -> Sequence[Candidate]:
        return [self.make_candidate(self._policy)]

    def iter_tiers(self, activation_scale: float) -> Iterator[Tier]:
        yield Tier(0, self.list_whole_steps)

    def estimate(self, candidate: Candidate) -> Estimate:
        return Estimate(0, 0, 1)

    def build(self, candidate: Candidate) -> LowerableStep:
        return self._build(candidate.policy)

    def get_mesh(self, candidate: Candidate) -> Mesh:
        return self._mesh

    def explain_refusal(self, measurements: Measurements) -> str:
        *_, measurement = measurements.values()
        return (
            f"{self.options.caller}: a step {measurement.describe()} on a device, which may use "
            f"{format_bytes(self.budget.limit)}. {self._remedy}."
        )


def needs_trial(options: PlanOptions, mesh: Mesh) -> bool:
    """Checks whether a step with ``memory=math.inf`` is compiled early, so it can fall back."""
    return options.has_attached_devices and has_optimizations(mesh)
