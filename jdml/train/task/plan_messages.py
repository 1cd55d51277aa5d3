"""The log messages that tell the user how the Trainer runs its step.

The Trainer logs the layout in its constructor, unless compiling may replace the mesh, and the rest
before the first step. ``Trainer.explain`` shows all messages.
"""

import jax
from jax.sharding import Mesh

from jdml._checks import abridged
from jdml.communicate.exchange import has_masks
from jdml.compiler.costs.schedule.estimate import can_estimate
from jdml.compiler.fallback import describe_fallback
from jdml.compiler.gradient_passes.auto_sharding.explain import explain_specs
from jdml.compiler.planning.codec import describe_codec
from jdml.compiler.planning.network import describe_network
from jdml.compiler.reports.messages import describe_mesh, describe_rewrites, describe_unused_fsdp
from jdml.compiler.reports.unrolled_layers import describe_unrolled_layers
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.arrays import spans_all_processes
from jdml.sharding.platforms import first_device
from jdml.step.build.program import StepProgram
from jdml.step.call.planner import StepPlanner
from jdml.step.explain import ExplainedLoss, ReportInputs
from jdml.train.step.function import UpdateFunction
from jdml.train.step.state_roles import StateShardings
from jdml.train.task.task import Task

_QUIET_FRACTION = 1 / 3
"""A step's size is logged if it exceeds this fraction of the budget."""


def describe_layout(program: StepProgram[UpdateFunction]) -> list[str]:
    """Returns the first messages: mesh, workers, notes on the task, and layers."""
    loss = program.layout.losses[0]
    task: Task = loss.task
    plan = loss.plan
    mesh = program.mesh
    state = program.function.layout
    worker_lines = [_describe_workers(task, mesh)] if task.has_workers else []
    worker_lines += [line for method in state.traced.methods for line in method.description.notes]
    mesh_line = describe_mesh(plan.mesh)
    lines = [
        mesh_line,
        *task.tracer.describe(),
        *describe_network(task.options, mesh),
        *worker_lines,
    ]
    lines += [*describe_rounds(task), *task.notes, *plan.stages.effects]
    if not task.options.zero:  # ZeRO shards the state further than the plan's specs do.
        lines += describe_unused_fsdp(plan.mesh, plan.specs.value)
    stacked_paths = state.stacking.large_state_paths if state.stacking else []
    if paths := sorted({*state.large_state_specs, *stacked_paths}):
        lines.append(f"large optimizer state of any shape is sharded too: {abridged(paths, 3)}")
    if plan.stages.value is None:  # A pipeline stacks the layers itself.
        lines += describe_unrolled_layers(task.jaxpr, mesh, is_loss=True)
    return lines


def describe_rounds(task: Task) -> list[str]:
    """Reports whether ``local_steps="auto"`` lets workers skip communication between rounds.

    A *round* is a step in which they exchange, such as every k-th step of local SGD.
    """
    if task.sync_reason is not None:
        return [f"the workers wait for each other in every step, because {task.sync_reason.value}"]
    if task.has_auto_local_steps:
        return ["between their rounds the workers exchange nothing, not even their losses"]
    return []


def _describe_workers(task: Task, mesh: Mesh) -> str:
    count = mesh.shape[WORKERS]
    if count == 1:
        line = f"{WORKERS!r} has size 1: there is one worker, so the optimizer exchanges nothing"
        if mesh.shape.get("fsdp", 1) > 1 and task.options.fsdp_codec is None:
            line += "; to compress what FSDP sends, pass fsdp_codec="
        return line
    line = f"the optimizer exchanges over {WORKERS!r}, so there are {count} workers"
    if task.per_worker_reason is None:
        return f"{line}; the loss is that of the whole batch"
    return (
        f"{line}; each has a loss on its part of the batch, because {task.per_worker_reason.value}"
    )


def describe_search(planner: StepPlanner[UpdateFunction]) -> list[str]:
    """Returns the messages on the rewrites, the memory policy and ``fsdp_codec``.

    For a step with ample memory and without recomputation, only micro-batches are reported.
    """
    task = planner.loss.task
    plan = planner.loss.plan
    compiled = planner.compile()
    lines = list(plan.accumulate.effects)  # `effects` are the messages about a choice.
    if compiled.fallback_reason:
        lines.append(describe_fallback(compiled.fallback_reason))
    if plan.memory is not None and compiled.budget is not None:
        is_small = plan.memory.size <= _QUIET_FRACTION * compiled.budget.usable
        if plan.policy.savings - {"accumulate"} or not is_small:
            lines = compiled.describe()
    if plan.fsdp_exchange.chosen_by == "user" and plan.fsdp_exchange.value is not None:
        _ = planner.program.traced  # Tracing records which weights the codec sends.
        lines += describe_codec(task, plan)
    return [*describe_rewrites(plan), *lines]


def describe_for_report(planner: StepPlanner[UpdateFunction]) -> ReportInputs:
    """Returns what ``explain`` needs to know about a fully planned step."""
    compiled = planner.compile()
    program = compiled.step
    state = program.function.layout
    mesh = program.mesh
    task: Task = planner.loss.task
    plan = planner.loss.plan
    lines = describe_layout(program)
    loss = ExplainedLoss("the loss", task, plan, task.trained, str(task.batch_size))
    # GPUs autotune together, so a process that explains alone would wait for the others.
    may_compile = not spans_all_processes(mesh)
    if plan.fsdp_exchange.value is not None:
        _ = program.traced  # Tracing records which weights the codec sends.
    if task.workers_share_loss and mesh.shape.get(WORKERS, 1) > 1:
        _ = program.traced  # It also records which gradients are summed before any compression.
        gradient = program.function.gradient.loss
        loss = loss._replace(shared_gradient=gradient, exact_paths=gradient.exact_gradients)
        if task.options.has_attached_devices:
            # All processes must take part in this check, so they can compile together too.
            program.xla_options.check_hosts("Trainer", program.lower)
            may_compile = True
    if not task.has_workers:
        lines.append("the optimizer gets the gradient of the whole batch")
    lines += describe_one_message(state)
    if has_masks(state.abstract.opt_state):
        lines.append("weights that the optimizer's masks freeze are counted as trained")
    if not (may_compile or compiled.executable) and can_estimate(first_device(mesh)):
        lines.append(_advise_on_estimate(task))
    specs = plan.specs.value
    if plan.stages.value is not None:
        specs = jax.tree.map(lambda spec: remove_spec_axes(spec, frozenset({"stage"})), specs)
        lines.append("the table counts all layers, as without stages; a device has only its share")
    return ReportInputs(
        program=compiled,
        num_examples=task.count_examples(),
        losses=[loss],
        layout_lines=lines,
        weights=explain_specs(
            task.loss, task.params, task.batch, mesh, specs, **task.loss_keywords
        ),
        may_compile=may_compile,
    )


def _advise_on_estimate(task: Task) -> str:
    arguments = "trainer.lower().compile()"
    if task.options.bandwidth is not None:
        arguments += f", jdml.plan.topology_of(bandwidth={task.options.bandwidth})"
    return (
        f"for the estimated step time, call jdml.plan.estimate_step_time({arguments}) in every "
        "process"
    )


def describe_one_message(state: StateShardings) -> list[str]:
    """Reports if two workers send compressed values in one all-gather, not in two phases."""
    if not state.traced.chain.one_message.is_used:
        return []
    return ["the two workers exchange their compressed values in one message"]
