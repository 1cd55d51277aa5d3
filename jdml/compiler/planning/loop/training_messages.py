"""Describes the search for a training step: each compilation, and the winner or the refusal."""

import dataclasses
from collections.abc import Mapping

from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.memory import MeasuredMemory
from jdml.compiler.planning import attention
from jdml.compiler.planning.loop.baseline import Baseline
from jdml.compiler.planning.loop.candidates import Candidate, Estimate, Measurement
from jdml.compiler.planning.loop.losers import describe_savings
from jdml.compiler.planning.memory_errors import (
    advise_without_mesh,
    describe_policy,
    explain_step_too_large,
)
from jdml.compiler.planning.mesh import format_mesh
from jdml.compiler.step_plan import MemoryPolicy, StepMemory, StepPlan, fits_by_estimate
from jdml.runtime.wording import format_bytes

Tried = Mapping[Candidate, tuple[Baseline, Measurement]]


def describe_compilation(policy: MemoryPolicy) -> str:
    return f"compiling the step{describe_savings(policy)}, to see whether it fits in memory"


def describe_rival(policy: MemoryPolicy, mesh: Mesh) -> str:
    """Announces a candidate that is compiled only for its speed."""
    difference = "with XLA's own sharding" if policy.is_plain else f"for {format_mesh(mesh)}"
    return f"compiling the step again {difference}, to see whether that is faster"


def describe_revision(
    measurement: Measurement, estimate: Estimate, budget: MemoryBudget, new_mesh: Mesh | None
) -> str:
    """Says what has become of a candidate, before the next one is compiled."""
    line = f"that step {measurement.describe()}"
    if measurement.has_compiled:
        line += f" on a device, and was estimated at {format_bytes(estimate.peak_bytes)}"
    if measurement.fits(budget):
        line += "; it fits, but another may be faster"
    line += "; planning again"
    return line if new_mesh is None else f"{line}, for {format_mesh(new_mesh)}"


def explain_plan(baseline: Baseline, policy: MemoryPolicy, measurement: Measurement) -> StepPlan:
    """Returns the plan with a policy that has been compiled, with its size and its messages."""
    plan = baseline.plan.with_policy(policy)
    memory = StepMemory(
        size=float(measurement.peak_bytes),
        chunk_lines=baseline.costs.chunk_choices.describe(policy.num_chunks),
        num_blocks=_count_blocks(baseline, policy),
    )
    accumulate = dataclasses.replace(
        plan.accumulate, effects=_describe_accumulation(baseline, policy)
    )
    return dataclasses.replace(plan, memory=memory, accumulate=accumulate)


def _count_blocks(baseline: Baseline, policy: MemoryPolicy) -> int:
    if policy.remat.fraction in (0, 1):  # No message needs the number, which takes an analysis.
        return 0
    return baseline.get_memory_costs(policy).get_run().blocks.num_blocks


def _describe_accumulation(baseline: Baseline, policy: MemoryPolicy) -> tuple[str, ...]:
    """Describes the step's gradient accumulation, if any."""
    num_micro_batches = policy.accumulate
    if num_micro_batches == 1:
        return ()
    report = baseline.build(policy).get_split_report(baseline.task)
    line = f"the gradients of {num_micro_batches} micro-batches are"
    if baseline.task.options.loss_per_part:
        return (f"{line} accumulated, each with a separate loss",)
    if report is None:
        return (f"{line} accumulated",)
    scope = "each worker's whole part" if baseline.task.loss_per_worker else "the whole batch"
    line += f" accumulated, with the result of {scope}"
    if report.passes > 1:
        line += f"; a second forward pass is needed, because {report.reason}"
    return (line,)


def explain_refusal(
    first: Baseline,
    baseline: Baseline,
    smallest: Candidate,
    tried: Tried,
    budget: MemoryBudget,
) -> str:
    """Returns the message for a step that is too large.

    Args:
      first: The step on the mesh of the first phase.
      baseline, smallest: The candidate whose size and remedies the message gives.
      tried: The compiled candidates.
    """
    advice = attention.memory_advice(baseline.plan.attention)
    if not fits_by_estimate(first.plan.mesh):
        advice = advise_without_mesh(first.costs) + advice
    if len(tried) > 1:
        advice = _list_tried(tried) + advice
    _, measurement = tried.get(smallest, (baseline, None))
    memory = None
    if measurement is not None and not measurement.is_estimated:
        memory = MeasuredMemory(measurement.peak_bytes, measurement.rejection)
    policy = smallest.policy
    max_micro_batches = max((candidate.policy.accumulate for candidate in tried), default=1)
    memory_costs = baseline.get_memory_costs(policy)
    return explain_step_too_large(
        baseline.costs, memory_costs, policy, memory, budget, advice, max_micro_batches
    )


def _list_tried(tried: Tried) -> str:
    clauses = []
    for candidate, (baseline, measurement) in tried.items():
        savings = describe_policy(candidate.policy, _count_blocks(baseline, candidate.policy))
        clauses.append(f"on {baseline.layout} with {savings}, it {measurement.describe()}")
    return f". The step was compiled: {'; '.join(clauses)}" if clauses else ""
