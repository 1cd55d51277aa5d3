"""Estimates the memory and the time of a traced loss under each memory policy, on a fixed mesh.

A ``RematLevel`` gives a ``fraction`` of the layers one policy, and the ``others`` another.
"""

import dataclasses
import functools
import math

from jdml.compiler.costs import factors
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.memory import Memory
from jdml.compiler.costs.roofline import Prediction
from jdml.compiler.costs.traced.case import TracedRun
from jdml.compiler.costs.traced.costs import TracedCostModel
from jdml.compiler.loss_passes.remat import FractionPolicy, OthersPolicy
from jdml.compiler.step_plan import NO_REMAT, MemoryPolicy, RematLevel

_AMPLE_BYTES = 1e15
"""A run needs a size for its chips, but these formulas do not read it."""


class TracedMemoryCosts:
    """The formulas for one loss on one layout. The policies' chunks must be those of the loss.

    Args:
      state_bytes, gradient_bytes: The exact per-device sizes of the training state and a gradient.
    """

    def __init__(
        self, model: TracedCostModel, layout: Layout, state_bytes: int, gradient_bytes: int
    ) -> None:
        self.model = model
        self.layout = layout
        self.state_bytes = state_bytes
        self._gradient_bytes = gradient_bytes
        self._without_remat = functools.cache(self._predict_without_remat)
        self._get_run = functools.cache(self._make_run)
        # Both take the arguments of `_make_run`, and return a dict by remat fraction.
        self._memories = functools.cache(lambda *x: self._get_run(*x).memory_by_fraction(layout))
        self._slowdowns = functools.cache(lambda *x: self._get_run(*x).slowdown_by_fraction(layout))

    def list_counts(self) -> list[int]:
        """Returns the numbers of micro-batches that may be added, in ascending order."""
        if self.get_run().refusal(self.layout):
            return []
        return self.model.list_micro_batch_counts(self.layout)

    def list_remat_levels(self, count: int) -> list[RematLevel]:
        """Returns the levels that are worth trying with this number of micro-batches."""
        policies = [MemoryPolicy(count, level) for level in self.remat_levels]
        return [policy.remat for policy in policies if not self._mixes_policies_needlessly(policy)]

    def estimate_bytes(self, policy: MemoryPolicy) -> tuple[float, float]:
        """Returns the bytes of the state with the gradients, and those of the activations.

        Their sum is the peak, which is at the logits, or early or late in the backward pass.
        """
        level = policy.remat
        gradient_bytes = self._gradient_bytes
        run_arguments = _get_run_arguments(policy)
        by_fraction = self._memories(*run_arguments)
        memory = by_fraction[level.fraction]
        no_remat, full_remat = by_fraction[0], by_fraction[max(by_fraction)]
        activations = self._get_run(*run_arguments).activations(self.layout)
        bytes_at_logits = memory.activations + activations.head_bytes
        # Among identical blocks, the first ones are recomputed. The backward pass reaches them, and
        # allocates their gradients, only after it has freed the residuals of the later blocks.
        early_gradient_bytes = (1 - level.fraction) * gradient_bytes
        early_bytes = memory.activations + no_remat.temporaries + early_gradient_bytes
        copied_bytes = activations.count_split_scan_bytes(level.fraction)  # of weights
        late_bytes = full_remat.activations + copied_bytes + memory.temporaries + gradient_bytes
        accumulator_bytes = gradient_bytes if policy.accumulate > 1 else 0
        backward_bytes = max(bytes_at_logits, early_bytes, late_bytes)
        fixed_bytes = self.state_bytes + accumulator_bytes + gradient_bytes
        return fixed_bytes, backward_bytes - gradient_bytes

    def slowdown(self, policy: MemoryPolicy) -> float:
        """Returns the time that a policy's recomputation adds, relative to the matmuls' time."""
        return self._slowdowns(*_get_run_arguments(policy))[policy.remat.fraction]

    def predict_seconds(self, policy: MemoryPolicy) -> float:
        """Predicts the time of a step, so that policies compare across counts and meshes."""
        without_remat = self._without_remat(policy.accumulate)
        return without_remat.seconds + self.slowdown(policy) * without_remat.compute_seconds

    def bound_chunk_slowdown(self) -> float:
        """Returns the least factor by which chunks slow the step; infinity without large logits."""
        run = self.get_run()
        logits = run.blocks.logits
        if logits is None or self.layout.stage > 1:
            return math.inf
        activations = run.activations(self.layout)
        logits_bytes = activations.shard_bytes(logits.matmul.result) + activations.head_bytes
        _, min_bytes = self.estimate_bytes(MemoryPolicy(run.accumulate, self.remat_levels[-1]))
        if logits_bytes < factors.MIN_LOGITS_FRACTION * min_bytes:
            return math.inf
        step = self._without_remat(run.accumulate)
        # Chunking repeats the logits' matmul, but none of the waiting for other chips.
        flops_fraction = logits.matmul.flops / (run.topology.num_chips * step.flops)
        return 1 + flops_fraction * step.overlapped_seconds / step.seconds

    def bound_bytes_saved_by_chunks(self, policy: MemoryPolicy) -> float:
        """Returns the most bytes by which chunks can reduce the activations of a policy."""
        run = self._get_run(*_get_run_arguments(policy))
        return run.activations(self.layout).max_bytes_saved_by_chunks

    def predict_memory(self, policy: MemoryPolicy) -> Memory:
        """Returns the formulas' memory breakdown, without the exact state and gradient sizes."""
        return self._memories(*_get_run_arguments(policy))[policy.remat.fraction]

    def get_run(self, count: int | None = None) -> TracedRun:
        """Returns the run with ``count`` micro-batches, or by default with the user's number."""
        return self.model.get_run(self.layout, _AMPLE_BYTES, count)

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
        return gain < factors.MIN_GAIN_OF_MIXING

    def _make_run(self, count: int, policy: FractionPolicy, others: OthersPolicy) -> TracedRun:
        """Returns the run with ``count`` micro-batches whose blocks have these remat policies."""
        run = self.get_run(count)
        if (run.blocks.policy, run.blocks.others) == (policy, others):
            return run
        return dataclasses.replace(run, remat=others, remat_policy=policy)

    def _predict_without_remat(self, count: int) -> Prediction:
        return self._get_run(count, "full", "none").lower_bound(self.layout)


def _get_run_arguments(policy: MemoryPolicy) -> tuple[int, FractionPolicy, OthersPolicy]:
    """Returns what selects a policy's run, which then has the costs of every remat fraction."""
    return policy.accumulate, policy.remat.policy, policy.remat.others
