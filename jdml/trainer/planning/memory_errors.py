"""The errors for a step that fits no mesh, or does not fit its own; both say what would help."""

import dataclasses
import math
from collections.abc import Sequence

from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.layout import Layout
from jdml.plan.planner import make_plan, suggest_remedies
from jdml.plan.search.memory import MemoryResult
from jdml.plan.step_plan import NO_REMAT, MemoryPolicy
from jdml.plan.traced.costs import TracedCostModel
from jdml.plan.traced.memory_costs import TracedMemoryCosts
from jdml.runtime.wording import format_bytes
from jdml.trainer.planning.costs import TaskCosts


def make_no_mesh_error(
    costs: TaskCosts, layouts: Sequence[Layout], limit: float, advice: str
) -> ValueError:
    """The error if none of these layouts fits, even in pieces; ``advice`` ends its message."""
    most_pieces = max(costs.chunk_counts(), default=1)
    if most_pieces > 1:
        advice = f". These figures are with huge arrays in pieces{advice}"
    elif any(costs.chunk_choices):
        advice = f". With remat='auto', huge arrays can be computed in pieces{advice}"
    advice, model = costs.chunk_choices.advice + advice, costs.chunked_model(most_pieces)
    case = model.case(Layout(), limit)
    smallest = min(layouts, key=lambda x: case.predict(x).memory.total)
    case = model.case(smallest, limit, max(model.list_micro_batch_counts(smallest), default=None))
    try:
        make_plan(case, only=layouts if costs.task.options.mesh else ())
    except ValueError as error:
        return ValueError(f"{error}{_why_not_accumulated(model, smallest)}{advice}")
    return ValueError(
        f"Trainer: the step fits no mesh with {format_bytes(limit)} a device{advice}."
    )


def make_step_too_large_error(
    costs: TaskCosts,
    memory_costs: TracedMemoryCosts,
    result: MemoryResult[MemoryPolicy],
    budget: MemoryBudget,
    advice: str,
) -> ValueError:
    """The error if the smallest step, of the cost model ``tried``, is too large."""
    layout, case = memory_costs.layout, memory_costs.case(result.policy.accumulate)
    start = f"Trainer: with {_describe_policy(result.policy, case.blocks.count)}"
    if result.policy.remat != memory_costs.remat_levels[-1]:
        start += " (more recomputation takes more memory)"
    if math.isinf(result.size):
        # Another memory may be full, such as that of a kernel, so no remedy is known.
        return ValueError(
            f"{start}, the compiler refuses a step on {layout}: {result.compiler_error}"
        )
    size = format_bytes(result.size) if result.is_measured else f"about {format_bytes(result.size)}"
    if (
        result.compiler_error
    ):  # it counts from the chip's whole memory, which may be more than the limit
        size += " or more"
    if costs.task.options.memory is None:
        advice += ". If the devices have more memory, give it as memory="
    if layout.stage > 1:
        advice += ". A larger micro_batches= saves as accumulate= does, and shortens the bubble"
    advice = _why_not_accumulated(costs.model, layout) + costs.chunk_choices.advice + advice
    quoted = f" The compiler says: {result.compiler_error}" if result.compiler_error else ""
    return ValueError(
        f"{start}, a step on {layout} needs {size} on a device, which may use "
        f"{format_bytes(budget.limit)}. What would help: {_suggest_remedies(memory_costs, result, budget.limit)}. "
        f"{case.largest_arrays(layout)}Parameters and optimizer take "
        f"{format_bytes(memory_costs.state_bytes)}{advice}.{quoted}"
    )


def _describe_policy(policy: MemoryPolicy, num_layers: int) -> str:
    """Such as ``all 8 layers recomputed and 4 micro-batches``."""
    layers = f"all {num_layers} layers" if num_layers > 1 else "its layer"
    if policy.remat == NO_REMAT:
        layers = "no layer"
    elif policy.remat.others == "none" and policy.remat.fraction < 1:
        layers = f"{round(policy.remat.fraction * num_layers)} of {num_layers} layers"
    words = f"{layers} recomputed"
    words += " except for matmuls" if policy.remat.others == "dots" else ""
    words += f" and {policy.accumulate} micro-batches" if policy.accumulate > 1 else ""
    return words + (" and huge arrays in pieces" if policy.pieces > 1 else "")


def _suggest_remedies(
    memory_costs: TracedMemoryCosts, result: MemoryResult[MemoryPolicy], limit: float
) -> str:
    """The planner's advice, for a chip that is as much smaller as its prediction was too low."""
    case, layout = memory_costs.case(result.policy.accumulate), memory_costs.layout
    if case.refusal(layout):  # the planner cannot divide a batch that the devices do not divide
        return "fewer samples"
    predicted = min(
        memory_costs.predict_memory(result.policy._replace(remat=x)).total
        for x in memory_costs.remat_levels
    )
    room = limit * min(predicted / result.size, 1)
    case = dataclasses.replace(case, topology=case.topology.with_memory(room))
    return suggest_remedies(case, case.predict(layout), result.size if result.is_measured else None)


def _why_not_accumulated(model: TracedCostModel, layout: Layout) -> str:
    if (obstacle := model.explain_inexact_split(layout)) is None:
        return ""
    return (
        f". Micro-batches would change the result, because {obstacle}; so the Trainer takes them "
        "only if you give accumulate= a number"
    )
