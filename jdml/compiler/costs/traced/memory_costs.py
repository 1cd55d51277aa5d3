"""Adapts the cost model of a traced loss to ``search_memory``, for a fixed mesh.

The search asks for candidate *policies*, each a number of micro-batches with a level of
rematerialization, and for their estimated memory and slowdown. Only *exact* micro-batch counts are
chosen, which reproduce the result of the unsplit batch.
A ``RematLevel`` gives a ``fraction`` of the layers one policy, and the ``others`` another.
"""

import dataclasses
import functools

from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.memory import Memory
from jdml.compiler.costs.search.memory import PolicyEstimate
from jdml.compiler.costs.traced.case import TracedRun
from jdml.compiler.costs.traced.costs import TracedCostModel
from jdml.compiler.costs.traced.tradeoffs import choose_accumulation
from jdml.compiler.loss_passes.remat import FractionPolicy, OthersPolicy
from jdml.compiler.step_plan import NO_REMAT, MemoryPolicy, RematLevel

_MIN_GAIN_OF_MIXING = 0.01
"""Keeping attention in only some layers, or more in some, must save this fraction of a step."""


class TracedMemoryCosts:
    """A ``MemoryCostModel`` that lists the remat levels for one micro-batch count at a time.

    Args:
      state_bytes, gradient_bytes: The exact per-device sizes of the training state and a gradient.
      num_chunks: In how many chunks ``model``'s loss computes huge arrays; copied into each policy.
    """

    def __init__(
        self,
        model: TracedCostModel,
        layout: Layout,
        usable_bytes: float,
        state_bytes: int,
        gradient_bytes: int,
        num_chunks: int = 1,
    ) -> None:
        self.model, self.layout, self.state_bytes = model, layout, state_bytes
        self._usable_bytes, self._gradient_bytes = usable_bytes, gradient_bytes
        self._num_chunks = num_chunks
        self._get_best_count = functools.cache(self._find_best_count)
        self._get_run = functools.cache(self._make_run)
        # Both take the arguments of `_make_run`, and return a dict by remat fraction.
        self._memories = functools.cache(lambda *x: self._get_run(*x).memory_by_fraction(layout))
        self._slowdowns = functools.cache(lambda *x: self._get_run(*x).slowdown_by_fraction(layout))

    def default(self) -> MemoryPolicy:
        count = (
            self._get_best_count(self._usable_bytes, more_than=0) or self.model.base_run.accumulate
        )
        return MemoryPolicy(count, self.remat_levels[0], self._num_chunks)

    def policies(
        self, capacity_bytes: float, after: MemoryPolicy | None = None
    ) -> list[MemoryPolicy]:
        """Returns the Pareto-optimal remat levels for one micro-batch count, fastest first.

        The count is the fastest that fits in ``capacity_bytes``, or else the user's. With
        ``after``, only larger counts are considered, and the largest is the fallback; the result is
        empty if there is none. The level that recomputes most always comes last.
        """
        if after is None:
            count = (
                self._get_best_count(capacity_bytes, more_than=0) or self.model.base_run.accumulate
            )
        else:
            failed_count = after.accumulate
            count = self._get_best_count(capacity_bytes, failed_count) or self._find_max_count(
                failed_count
            )
        if not count:
            return []
        policies = [MemoryPolicy(count, level, self._num_chunks) for level in self.remat_levels]
        policies = [policy for policy in policies if not self._mixes_policies_needlessly(policy)]
        last = policies[-1]
        peak_bytes = {policy: self.estimate(policy).peak_bytes for policy in policies}
        # A level is worth trying if it is faster than the last, and smaller than all faster ones.
        worthwhile: list[MemoryPolicy] = []
        for policy in sorted(policies, key=lambda x: (self.slowdown(x), peak_bytes[x])):
            if policy == last:
                break
            if not worthwhile or peak_bytes[policy] < peak_bytes[worthwhile[-1]]:
                worthwhile.append(policy)
        return [*worthwhile, last]

    def estimate(self, policy: MemoryPolicy) -> PolicyEstimate:
        """Estimates the peak memory: at the logits, or early or late in the backward pass."""
        level, gradient_bytes = policy.remat, self._gradient_bytes
        run_arguments = _get_run_arguments(policy)
        by_fraction = self._memories(*run_arguments)
        memory = by_fraction[level.fraction]
        no_remat, full_remat = by_fraction[0], by_fraction[max(by_fraction)]
        activations = self._get_run(*run_arguments).activations(self.layout)
        scale = self.model.base_run.activation_scale
        bytes_at_logits = memory.activations + scale * activations.head_bytes
        # Among identical blocks, the first ones are recomputed. The backward pass reaches them, and
        # allocates their gradients, only after it has freed the residuals of the later blocks.
        early_gradient_bytes = (1 - level.fraction) * gradient_bytes
        early_bytes = memory.activations + no_remat.temporaries + early_gradient_bytes
        copied_bytes = scale * activations.count_split_scan_bytes(level.fraction)  # of weights
        late_bytes = full_remat.activations + copied_bytes + memory.temporaries + gradient_bytes
        accumulator_bytes = gradient_bytes if policy.accumulate > 1 else 0
        backward_bytes = max(bytes_at_logits, early_bytes, late_bytes)
        peak_bytes = self.state_bytes + accumulator_bytes + backward_bytes
        if level == self.remat_levels[-1]:
            return PolicyEstimate(peak_bytes, self.state_bytes, recomputes="all")
        return PolicyEstimate(peak_bytes, self.state_bytes, "none" if level == NO_REMAT else "some")

    def slowdown(self, policy: MemoryPolicy) -> float:
        return self._slowdowns(*_get_run_arguments(policy))[policy.remat.fraction]

    def predict_seconds(self, policy: MemoryPolicy) -> float:
        """Predicts the time of a step, so that policies compare across counts and meshes."""
        without_remat = self._get_run(policy.accumulate, "full", "none").lower_bound(self.layout)
        return without_remat.seconds + self.slowdown(policy) * without_remat.compute_seconds

    def predict_memory(self, policy: MemoryPolicy) -> Memory:
        """Returns the formulas' memory breakdown, without the exact state and gradient sizes."""
        return self._memories(*_get_run_arguments(policy))[policy.remat.fraction]

    def get_run(self, count: int | None = None) -> TracedRun:
        """Returns the run with ``count`` micro-batches, or by default with the user's number."""
        return self.model.get_run(self.layout, self._usable_bytes, count)

    @functools.cached_property
    def remat_levels(self) -> list[RematLevel]:
        """The levels that the run's ``remat`` option allows; the first recomputes least."""
        blocks = self.get_run().blocks
        fractions = blocks.remat_fractions
        # Identical layers of a pipeline share one program, so all or none are recomputed.
        if self.layout.stage > 1:
            fractions = sorted({0.0, fractions[-1]})
        full = [RematLevel(x) for x in fractions]
        dots = [RematLevel(x, "dots") for x in fractions[:-1]]
        attention = []
        if blocks.attention_flops:
            # The layers that keep attention's results are mixed with layers of each other policy.
            attention += [RematLevel(x, "attention") for x in fractions[:-1]]
            attention += [RematLevel(x, "none", "attention") for x in fractions[1:-1]]
            attention += [RematLevel(x, "dots", "attention") for x in fractions[1:-1]]
        return {
            "auto": [*full[:-1], *dots, *attention, full[-1]],
            "none": [NO_REMAT],
            "dots": dots[:1] or [NO_REMAT],
            "attention": attention[:1] or full[-1:],
            "full": full[-1:],
        }[self.model.base_run.remat]

    def _mixes_policies_needlessly(self, policy: MemoryPolicy) -> bool:
        """Checks whether a level with attention is hardly faster than its smaller policy alone.

        Two policies split a scan, which takes more memory and compiles the layer twice.
        """
        level = policy.remat
        if level.policy == "attention":
            uniform = RematLevel(0.0, "attention")
        elif level.others == "attention" and level.fraction > 0:
            uniform = RematLevel(1.0)
        else:
            return False
        gain = self.slowdown(policy._replace(remat=uniform)) - self.slowdown(policy)
        return gain < _MIN_GAIN_OF_MIXING

    def _make_run(self, count: int, policy: FractionPolicy, others: OthersPolicy) -> TracedRun:
        """Returns the run with ``count`` micro-batches whose blocks have these remat policies."""
        run = self.get_run(count)
        if (run.blocks.policy, run.blocks.others) == (policy, others):
            return run
        return dataclasses.replace(run, remat=others, remat_policy=policy)

    def _find_best_count(self, capacity_bytes: float, more_than: int) -> int:
        """Returns the fastest exact count above ``more_than`` that fits, or 0."""
        model, layout = self.model, self.layout
        if not model.may_accumulate or self.get_run().refusal(layout):
            return 0
        while best := choose_accumulation(model, layout, capacity_bytes, more_than):
            if model.is_exact(layout, best.num_micro_batches):
                return best.num_micro_batches
            more_than = best.num_micro_batches
        return 0

    def _find_max_count(self, more_than: int) -> int:
        """Returns the largest exact micro-batch count above ``more_than``, or 0."""
        counts = reversed(self.model.list_micro_batch_counts(self.layout))
        return next((x for x in counts if x > more_than and self.model.is_exact(self.layout, x)), 0)


def _get_run_arguments(policy: MemoryPolicy) -> tuple[int, FractionPolicy, OthersPolicy]:
    """Returns what selects a policy's run, which then has the costs of every remat fraction."""
    return policy.accumulate, policy.remat.policy, policy.remat.others
