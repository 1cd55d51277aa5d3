"""The candidates of a step that saves memory in its own ways, and estimates what each costs."""

from collections.abc import Callable, Iterator, Mapping

from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.loop.candidates import Candidate, Estimate, Tier
from jdml.compiler.planning.loop.single import SingleStepSpace
from jdml.compiler.planning.planned_step import LowerableStep
from jdml.compiler.step_plan import MemoryPolicy


class ListedSpace(SingleStepSpace):
    """Has a candidate for each policy in ``estimates``, whose last has the most savings.

    Args:
      policy: The policy of the whole step, which is one of them.
    """

    hope_factor = 1.0  # Unlike a trace, its formulas leave out the arrays that XLA fuses away.
    unoptimized = None  # Such a step falls back by itself when it is lowered.

    def __init__(
        self,
        build: Callable[[MemoryPolicy], LowerableStep],
        mesh: Mesh,
        options: PlanOptions,
        policy: MemoryPolicy,
        budget: MemoryBudget,
        estimates: Mapping[MemoryPolicy, Estimate],
        remedy: str,
    ) -> None:
        super().__init__(build, mesh, options, policy, budget, remedy)
        self._estimates = estimates

    def iter_tiers(self, activation_scale: float) -> Iterator[Tier]:
        yield Tier(0, lambda: list(map(self.make_candidate, self._estimates)))

    def estimate(self, candidate: Candidate) -> Estimate:
        return self._estimates[candidate.policy]

    def guess_bytes(self, candidate: Candidate) -> float:
        return self.estimate(candidate).peak_bytes
