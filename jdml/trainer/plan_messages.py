"""Renders a plan as sentences: those that a ``Trainer`` prints, and those of ``explain``."""

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.step_plan import NO_REMAT, StepPlan
from jdml.sharding.host_arrays import format_array_type
from jdml.sharding.paths import leaves_with_paths
from jdml.train.step.assembly import WORKERS
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.planning.mesh import describe_mesh
from jdml.trainer.task.task import Task


def describe_layout(built: BuiltStep) -> list[str]:
    """What the constructor prints: the mesh, its workers, notes on the task, and the stages."""
    task, plan, mesh = built.task, built.plan, built.mesh
    on_workers = [_describe_workers(task, mesh)] if task.has_workers else []
    on_workers += [line for method in built.step.methods for line in method.description.notes]
    on_mesh = f"mesh {describe_mesh(mesh)}" if mesh.size > 1 else describe_mesh(mesh)
    on_mesh += f": {plan.mesh.reason}" if plan.mesh.reason else ""
    return [on_mesh, *on_workers, *describe_rounds(task), *task.notes, *plan.stages.effects]


def describe_rounds(task: Task) -> list[str]:
    """What ``local_steps="auto"`` has chosen, if the workers have rounds."""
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


def describe_rewrites(plan: StepPlan) -> list[str]:
    """What is printed before the search for memory: split positions, and fused attention."""
    fused = _describe_attention(plan)[: len(plan.attention.value.report.replaced)]
    hint = "" if plan.sequence.value else "; fuse_attention=False turns this off"
    return [*plan.attention.effects, *plan.sequence.effects, *(line + hint for line in fused)]


def describe_memory_search(plan: StepPlan, budget: MemoryBudget | None) -> list[str]:
    """What is printed after it; of a step that obviously fits, only the micro-batches."""
    lines = list(plan.accumulate.effects)
    if plan.memory is not None and budget is not None:
        is_obvious = plan.memory.basis == "estimate" and plan.memory.size <= budget.limit
        lines = lines if is_obvious else describe_memory(plan)
    exchange = plan.fsdp_exchange
    has_codec = exchange.chosen_by == "user" and exchange.value is not None
    return [*lines, *exchange.effects] if has_codec else lines


def describe_step(plan: StepPlan) -> list[str]:
    """For ``explain``: all that :func:`lines_on_layout` leaves out."""
    unknown = plan.memory and plan.memory.unknown
    return [
        *plan.sequence.effects,
        *plan.attention.effects,
        *_describe_attention(plan),
        *describe_memory(plan),
        *([f"only the compiler knows the memory of the {unknown}"] if unknown else []),
        *plan.fsdp_exchange.effects,
    ]


def describe_memory(plan: StepPlan) -> list[str]:
    """The pieces, the recomputed layers with the bytes of a step, and the micro-batches."""
    if plan.memory is None:
        return ["the memory is not checked, and the Trainer recomputes nothing"]
    remat, needed = plan.remat.value, plan.remat.reason
    if remat == NO_REMAT:
        recomputed = f"{needed}, without recomputation"
    else:
        recomputed = f"{remat.describe(plan.memory.num_blocks)}, and {needed}"
    return [*plan.pieces.effects, recomputed, *plan.accumulate.effects]


def format_shapes(batch: PyTree) -> str:
    """Such as ``x: float32[8, 4], y: int32[8]``."""
    if not isinstance(batch, jax.ShapeDtypeStruct):
        return ", ".join(f"{path}: {format_array_type(x)}" for path, x in leaves_with_paths(batch))
    return format_array_type(batch)


def _describe_attention(plan: StepPlan) -> list[str]:
    given = plan.accumulate.value if plan.accumulate.chosen_by == "user" else 1
    return plan.attention.value.report.lines(plan.mesh.value.size * given)
