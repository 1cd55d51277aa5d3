"""The errors for a step that fits no mesh, or does not fit its own; both say what would help."""

import dataclasses
import math
from collections.abc import Sequence

from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.layout import Layout
from jdml.plan.planner import make_plan, remedies
from jdml.plan.search.memory import MemoryResult
from jdml.plan.step_plan import NO_RECOMPUTATION, MemoryPolicy
from jdml.plan.traced.costs import TracedCostModel
from jdml.plan.traced.memory_costs import TracedMemoryCosts
from jdml.runtime.wording import format_bytes
from jdml.trainer.choose.costs import TaskCosts


def fits_no_mesh(
    costs: TaskCosts, layouts: Sequence[Layout], limit: float, advice: str
) -> ValueError:
    """The error if none of these layouts fits, even in pieces; ``advice`` ends its message."""
    most_pieces = max(costs.piece_counts(), default=1)
    if most_pieces > 1:
        advice = f". These figures are with huge arrays in pieces{advice}"
    elif any(costs.pieces):
        advice = f". With remat='auto', huge arrays can be computed in pieces{advice}"
    advice, model = costs.pieces.advice + advice, costs.model_in(most_pieces)
    case = model.case(Layout(), limit)
    smallest = min(layouts, key=lambda x: case.predict(x).memory.total)
    case = model.case(smallest, limit, max(model.counts(smallest), default=None))
    try:
        make_plan(case, only=layouts if costs.task.options.mesh else ())
    except ValueError as error:
        return ValueError(f"{error}{_why_not_accumulated(model, smallest)}{advice}")
    return ValueError(
        f"Trainer: the step fits no mesh with {format_bytes(limit)} a device{advice}."
    )


def step_does_not_fit(
    costs: TaskCosts,
    tried: TracedMemoryCosts,
    found: MemoryResult[MemoryPolicy],
    budget: MemoryBudget,
    advice: str,
) -> ValueError:
    """The error if the smallest step, of the cost model ``tried``, is too large."""
    layout, case = tried.layout, tried.case(found.policy.accumulate)
    start = f"Trainer: with {_described(found.policy, case.blocks.count)}"
    if found.policy.remat != tried.levels[-1]:
        start += " (more recomputation takes more memory)"
    if math.isinf(found.size):
        # Another memory may be full, such as that of a kernel, so no remedy is known.
        return ValueError(f"{start}, the compiler refuses a step on {layout}: {found.refusal}")
    size = format_bytes(found.size) if found.is_measured else f"about {format_bytes(found.size)}"
    if found.refusal:  # it counts from the chip's whole memory, which may be more than the limit
        size += " or more"
    if costs.task.options.memory is None:
        advice += ". If the devices have more memory, give it as memory="
    if layout.stage > 1:
        advice += ". A larger micro_batches= saves as accumulate= does, and shortens the bubble"
    advice = _why_not_accumulated(costs.model, layout) + costs.pieces.advice + advice
    quoted = f" The compiler says: {found.refusal}" if found.refusal else ""
    return ValueError(
        f"{start}, a step on {layout} needs {size} on a device, which may use "
        f"{format_bytes(budget.limit)}. What would help: {_remedies(tried, found, budget.limit)}. "
        f"{case.largest_arrays(layout)}Parameters and optimizer take "
        f"{format_bytes(tried.state_bytes)}{advice}.{quoted}"
    )


def _described(policy: MemoryPolicy, num_layers: int) -> str:
    """Such as ``all 8 layers recomputed and 4 micro-batches``."""
    layers = f"all {num_layers} layers" if num_layers > 1 else "its layer"
    if policy.remat == NO_RECOMPUTATION:
        layers = "no layer"
    elif policy.remat.others == "none" and policy.remat.fraction < 1:
        layers = f"{round(policy.remat.fraction * num_layers)} of {num_layers} layers"
    words = f"{layers} recomputed"
    words += " except for matmuls" if policy.remat.others == "dots" else ""
    words += f" and {policy.accumulate} micro-batches" if policy.accumulate > 1 else ""
    return words + (" and huge arrays in pieces" if policy.pieces > 1 else "")


def _remedies(tried: TracedMemoryCosts, found: MemoryResult[MemoryPolicy], limit: float) -> str:
    """The planner's advice, for a chip that is as much smaller as its prediction was too low."""
    case, layout = tried.case(found.policy.accumulate), tried.layout
    if case.refusal(layout):  # the planner cannot divide a batch that the devices do not divide
        return "fewer samples"
    predicted = min(tried.predicted(found.policy._replace(remat=x)).total for x in tried.levels)
    room = limit * min(predicted / found.size, 1)
    case = dataclasses.replace(case, topology=case.topology.with_memory(room))
    return remedies(case, case.predict(layout), found.size if found.is_measured else None)


def _why_not_accumulated(model: TracedCostModel, layout: Layout) -> str:
    if (obstacle := model.obstacle(layout)) is None:
        return ""
    return (
        f". Micro-batches would change the result, because {obstacle}; so the Trainer takes them "
        "only if you give accumulate= a number"
    )
