"""Builds the out-of-memory errors that planning raises, with advice on what would help.

The mesh search fails if the state fits no mesh. The planner's loop fails if each compiled step
exceeds the limit, despite rematerialization, micro-batches and chunking.
"""

import dataclasses
import math
from collections.abc import Sequence

from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.memory import MeasuredMemory
from jdml.compiler.costs.traced.case import TracedRun
from jdml.compiler.costs.traced.costs import TracedCostModel
from jdml.compiler.costs.traced.memory_costs import TracedMemoryCosts
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.ranking import rank_layouts, suggest_remedies
from jdml.compiler.step_plan import KEPT_RESULTS, MemoryPolicy, describe_recomputed
from jdml.compiler.task import LossTask
from jdml.runtime.wording import format_bytes


class StepTooLargeError(ValueError):
    """No plan fits in the memory of the devices."""


def with_examples(message: str, examples: str) -> str:
    """Appends the result of ``describe_examples``, since a wrong batch often exhausts memory."""
    if examples in message:
        return message
    return f"{message.rstrip('.')}. Here {examples}."


def make_no_mesh_error(
    costs: TaskCosts, layouts: Sequence[Layout], limit_bytes: float, advice: str
) -> StepTooLargeError:
    """Returns the error, ending in ``advice``, for a step whose state fits no layout."""
    max_chunks = max(costs.chunk_counts(), default=1)
    model = costs.chunked_model(max_chunks)
    run = model.get_run(Layout(), limit_bytes)

    # Report the best attempt: the layout that needs least memory, with the most micro-batches.
    smallest = min(layouts, key=lambda layout: run.predict(layout).memory.total)
    max_micro_batches = max(model.list_micro_batch_counts(smallest), default=None)
    best_attempt = model.get_run(smallest, limit_bytes, max_micro_batches)
    best_attempt = _without_inexact_advice(costs.task, model, best_attempt, smallest)
    # By default rank_layouts lists its own layouts, which ignore the user's sizes and `expert`.
    only_layouts: Sequence[Layout] = ()
    if costs.task.options.mesh or any(layout.expert > 1 for layout in layouts):
        only_layouts = layouts
    try:  # rank_layouts is called only for its error, which lists sizes and remedies.
        rank_layouts(best_attempt, only=only_layouts)
    except ValueError as error:
        accumulation = _advise_on_accumulation(costs.task, model, best_attempt, smallest)
        problem = f"{error}{accumulation}"
    else:
        limit = format_bytes(limit_bytes)
        problem = f"{costs.task.caller}: the step fits no mesh with {limit} per device"
    return StepTooLargeError(with_examples(problem + advice, costs.task.describe_examples()))


def advise_without_mesh(costs: TaskCosts) -> str:
    """Returns further sentences for a step whose activations fit no mesh by the estimate."""
    advice = ". By the estimates too, the parameters fit on no mesh with this batch"
    if costs.task.options.remat == "none" and any(costs.chunk_choices):
        advice += ". With remat='auto', huge arrays can be computed in chunks"
    return advice


def explain_step_too_large(
    costs: TaskCosts,
    memory_costs: TracedMemoryCosts,
    policy: MemoryPolicy,
    memory: MeasuredMemory | None,
    budget: MemoryBudget,
    advice: str,
    max_tried_count: int,
) -> str:
    """Returns the message for a step that exceeds the budget under every memory policy.

    Args:
      memory_costs, policy: The formulas and the policy of the smallest step.
      memory: Its size, or None if the compiler has not reported one.
      max_tried_count: The most micro-batches with which a step was compiled.
    """
    result = memory or MeasuredMemory(sum(memory_costs.estimate_bytes(policy)))
    layout = memory_costs.layout
    run = memory_costs.get_run(policy.accumulate)
    run = dataclasses.replace(run, topology=run.topology.with_memory(budget.usable))
    opening = f"{costs.task.caller}: with {describe_policy(policy, run.blocks.num_blocks)}"
    if policy.remat != memory_costs.remat_levels[-1]:
        opening += " (more recomputation takes more memory)"
    examples = costs.task.describe_examples()
    if math.isinf(result.peak_bytes):
        # The compiler gave no size. It may have run out of another kind of memory, such as a
        # kernel's, so no remedy is known.
        rejection = f"{opening}, the compiler rejects a step on {layout}: {result.compiler_error}"
        return with_examples(rejection, examples)
    size = format_bytes(result.peak_bytes)
    if memory is None:
        size = f"about {size}"
    # The compiler reports sizes relative to the chip's capacity, which may exceed the limit.
    if result.compiler_error:
        size += " or more"
    if costs.task.options.memory is None:
        advice += ". If the devices have more memory, give it as memory="
    if layout.stage > 1:
        advice += ". A larger micro_batches= saves as accumulate= does, and shortens the bubble"
    accumulation = _advise_on_accumulation(costs.task, costs.model, run, layout)
    advice = accumulation + costs.chunk_choices.advice + advice
    quote = f" The compiler says: {result.compiler_error}" if result.compiler_error else ""
    remedies = _suggest_remedies(
        costs, memory_costs, policy, result.peak_bytes, budget.limit, max_tried_count
    )
    message = (
        f"{opening}, a step on {layout} needs {size} on a device, which may use "
        f"{format_bytes(budget.limit)}. What would help: {remedies}. "
        f"{run.largest_arrays(layout)}Without gradients, the training state takes "
        f"{format_bytes(memory_costs.state_bytes)} per device{advice}"
    )
    return with_examples(message, examples) + quote


def describe_policy(policy: MemoryPolicy, num_blocks: int) -> str:
    """Returns a phrase such as ``all layers recomputed and 4 micro-batches``."""
    remat = policy.remat
    phrase = f"{describe_recomputed(remat.fraction, num_blocks)} recomputed"
    phrase += remat.describe_kept("others")
    if remat.others != "none" and remat.fraction == 0:
        phrase = f"only {KEPT_RESULTS[remat.others]} kept"
    if policy.accumulate > 1:
        phrase += f" and {policy.accumulate} micro-batches"
    if policy.num_chunks > 1:
        phrase += " and huge arrays in chunks"
    return phrase


def _suggest_remedies(
    costs: TaskCosts,
    memory_costs: TracedMemoryCosts,
    policy: MemoryPolicy,
    peak_bytes: float,
    limit_bytes: float,
    max_tried_count: int,
) -> str:
    """Returns remedies, judged against the limit times estimated / measured bytes (at most 1)."""
    run = memory_costs.get_run(policy.accumulate)
    layout = memory_costs.layout
    # The cost model does not support a batch that cannot be sharded evenly.
    if run.refusal(layout):
        return "fewer samples"
    predicted_bytes = min(
        memory_costs.predict_memory(policy._replace(remat=level)).total
        for level in memory_costs.remat_levels
    )
    scaled_limit = limit_bytes * min(predicted_bytes / peak_bytes, 1)
    run = dataclasses.replace(run, topology=run.topology.with_memory(scaled_limit))
    run = _without_inexact_advice(costs.task, costs.model, run, layout)
    failed_counts = range(policy.accumulate + 1, max_tried_count + 1)
    other_mesh = _suggest_other_mesh(costs, layout, policy, scaled_limit)
    return suggest_remedies(run, run.predict(layout), peak_bytes, failed_counts, other_mesh)


def _suggest_other_mesh(
    costs: TaskCosts, layout: Layout, policy: MemoryPolicy, limit_bytes: float
) -> list[str]:
    """Names the mesh of the same devices that needs the least memory, if the step fits on it."""
    task = costs.task
    model = costs.chunked_model(policy.num_chunks)
    # The user's annotations, specs or pipeline may depend on the axes of the current mesh.
    has_own_axes = isinstance(task.options.mesh, Mesh) or task.options.axis_roles
    if has_own_axes or model.base_run.has_given_specs or layout.stage > 1:
        return []
    predictions = []
    for other in model.base_run.layouts():
        # The user's distributed method needs `data`, and an FSDP codec needs `fsdp`.
        loses_workers = task.prefers_data_parallelism and other.data == 1 < layout.data
        loses_fsdp = task.options.fsdp_codec is not None and other.fsdp == 1
        run = model.get_run(other, limit_bytes, policy.accumulate)
        if other != layout and not (loses_workers or loses_fsdp or run.refusal(other)):
            predictions.append(run.predict(other))
    best = min(predictions, key=lambda prediction: prediction.memory.total, default=None)
    if best is None or not best.fits:
        return []
    mesh = {axis: size for axis, size in best.layout.sizes.items() if size > 1}
    return [f"mesh={mesh}, which is enough by the estimate"]


def _without_inexact_advice(
    task: LossTask, model: TracedCostModel, run: TracedRun, layout: Layout
) -> TracedRun:
    """Keeps ``accumulate=`` out of the remedies if the entry point would refuse it as inexact."""
    if task.options.allows_inexact_accumulation or _has_exact_split(model, run, layout):
        return run
    return dataclasses.replace(run, suggests_accumulation=False)


def _has_exact_split(model: TracedCostModel, run: TracedRun, layout: Layout) -> bool:
    """Checks that the run can take more micro-batches, and that they preserve the result."""
    if run.refusal(layout):
        return False
    counts = [smaller.accumulate for _, smaller in run.smaller_runs(layout)]
    return any(count > run.accumulate and model.is_exact(layout, count) for count in counts)


def _advise_on_accumulation(
    task: LossTask, model: TracedCostModel, run: TracedRun, layout: Layout
) -> str:
    """Explains why jdml has not taken more micro-batches."""
    if task.options.accumulate != "auto" and _has_exact_split(model, run, layout):
        return ". Leave out accumulate=, so that jdml chooses the micro-batches"
    obstacle = model.explain_inexact_split(layout)
    if obstacle is None:
        return ""
    problem = f". Micro-batches would change the result, because {obstacle}"
    if not task.options.allows_inexact_accumulation:
        return problem
    return f"{problem}; so the Trainer takes them only if you give accumulate= a number"
