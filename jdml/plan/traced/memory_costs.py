"""A traced loss on its mesh, as the cost model of the search for a memory policy."""

import dataclasses
import functools

from jdml.plan.layout import Layout
from jdml.plan.memory import Memory
from jdml.plan.search.memory import PolicyEstimate
from jdml.plan.step_plan import NO_REMAT, MemoryPolicy, RematLevel
from jdml.plan.traced.case import LossCase, Remat
from jdml.plan.traced.costs import TracedCostModel


class TracedMemoryCosts:
    """Lists the levels of recomputation for one number of micro-batches at a time.

    Args:
      model: The formulas for the loss, which is in ``pieces`` already.
      layout: The mesh and its pipeline.
      usable: The bytes that a step should use on a device.
      state_bytes, gradient_bytes: What a device holds between steps, and its part of one gradient.
        Both are known exactly.
    """

    def __init__(
        self,
        model: TracedCostModel,
        layout: Layout,
        usable: float,
        state_bytes: int,
        gradient_bytes: int,
        pieces: int = 1,
    ) -> None:
        self.model, self.layout, self.state_bytes = model, layout, state_bytes
        self._usable, self._gradient_bytes, self._pieces = usable, gradient_bytes, pieces
        self._count = functools.cache(self._best_count)
        self._case = functools.cache(self._make_case)
        self._memories = functools.cache(lambda *x: self._case(*x).memory_by_fraction(layout))
        self._slowdowns = functools.cache(lambda *x: self._case(*x).slowdown_by_fraction(layout))

    def default(self) -> MemoryPolicy:
        count = self._count(self._usable, 0) or self.model.base_case.accumulate
        return MemoryPolicy(count, self.remat_levels[0], self._pieces)

    def policies(self, capacity: float, after: MemoryPolicy | None = None) -> list[MemoryPolicy]:
        if after is None:
            count = self._count(capacity, 0) or self.model.base_case.accumulate
        else:
            count = self._count(capacity, after.accumulate) or self._largest_count(after.accumulate)
        if not count:
            return []
        *others, last = (MemoryPolicy(count, level, self._pieces) for level in self.remat_levels)
        # A level is worth trying if it is faster than the last, and smaller than all faster ones.
        worthwhile: list[MemoryPolicy] = []
        for policy in sorted(
            (*others, last), key=lambda x: (self.slowdown(x), self.estimate(x).size)
        ):
            if policy == last:
                break
            if not worthwhile or self.estimate(policy).size < self.estimate(worthwhile[-1]).size:
                worthwhile.append(policy)
        return [*worthwhile, last]

    def estimate(self, policy: MemoryPolicy) -> PolicyEstimate:
        level, gradients = policy.remat, self._gradient_bytes
        memories = self._memories(policy.accumulate, level.others)
        nothing, memory, everything = memories[0], memories[level.fraction], memories[max(memories)]
        # Of equal blocks the first are recomputed. The backward pass reaches them, and makes
        # their gradients, only when it has freed what the later ones kept.
        early = memory.activations + nothing.temporaries + (1 - level.fraction) * gradients
        late = everything.activations + memory.temporaries + gradients
        summed = gradients if policy.accumulate > 1 else 0
        size = self.state_bytes + summed + max(early, late)
        if level == self.remat_levels[-1]:
            return PolicyEstimate(size, self.state_bytes, "all")
        return PolicyEstimate(size, self.state_bytes, "none" if level == NO_REMAT else "some")

    def slowdown(self, policy: MemoryPolicy) -> float:
        return self._slowdowns(policy.accumulate, policy.remat.others)[policy.remat.fraction]

    def predict_memory(self, policy: MemoryPolicy) -> Memory:
        """The memory by the formulas alone, without what is known exactly."""
        return self._memories(policy.accumulate, policy.remat.others)[policy.remat.fraction]

    def case(self, count: int | None = None) -> LossCase:
        """The run with so many micro-batches, or else with the given ones."""
        return self.model.case(self.layout, self._usable, count)

    @functools.cached_property
    def remat_levels(self) -> list[RematLevel]:
        """Those that the run's ``remat`` allows; the first recomputes least, and the last most."""
        fractions = self.case().blocks.fractions
        if self.layout.stage > 1:  # its equal layers run one program
            fractions = sorted({0.0, fractions[-1]})
        whole = [RematLevel(x) for x in fractions]
        dots = [RematLevel(x, "dots") for x in fractions[:-1]]
        return {
            "auto": [*whole[:-1], *dots, whole[-1]],
            "none": [NO_REMAT],
            "dots": dots[:1] or [NO_REMAT],
            "full": whole[-1:],
        }[self.model.base_case.remat]

    def _make_case(self, count: int, others: Remat) -> LossCase:
        """The run in which the blocks beyond a fraction have the policy ``others``."""
        case = self.case(count)
        return case if case.blocks.others == others else dataclasses.replace(case, remat=others)

    def _best_count(self, capacity: float, above: int) -> int:
        """The fastest exact number of micro-batches above ``above`` that fits; 0 if none does."""
        model, layout = self.model, self.layout
        if not model.may_accumulate or self.case().refusal(layout):
            return 0
        while found := model.find_best_accumulation(layout, capacity, above):
            if model.is_exact(layout, found.num_micro_batches):
                return found.num_micro_batches
            above = found.num_micro_batches
        return 0

    def _largest_count(self, above: int) -> int:
        """The largest exact number of micro-batches above ``above``; 0 if there is none."""
        larger = (x for x in reversed(self.model.list_micro_batch_counts(self.layout)) if x > above)
        return next((x for x in larger if self.model.is_exact(self.layout, x)), 0)
