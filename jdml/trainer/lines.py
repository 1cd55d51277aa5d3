"""Renders a plan as sentences: those that a ``Trainer`` prints, and those of ``explain``."""

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.step_plan import NO_RECOMPUTATION, StepPlan
from jdml.sharding.host_arrays import type_of
from jdml.sharding.paths import leaves_with_paths
from jdml.train.step.assembly import WORKERS
from jdml.trainer.build.step import BuiltStep
from jdml.trainer.choose.mesh import describe
from jdml.trainer.task.task import Task


def lines_on_layout(built: BuiltStep) -> list[str]:
    """What the constructor prints: the mesh, its workers, notes on the task, and the stages."""
    task, plan, mesh = built.task, built.plan, built.mesh
    on_workers = [_line_on_workers(task, mesh)] if task.has_workers else []
    on_workers += [line for method in built.step.methods for line in method.description.notes]
    on_mesh = f"mesh {describe(mesh)}" if mesh.size > 1 else describe(mesh)
    on_mesh += f": {plan.mesh.reason}" if plan.mesh.reason else ""
    return [on_mesh, *on_workers, *lines_on_rounds(task), *task.notes, *plan.stages.effects]


def lines_on_rounds(task: Task) -> list[str]:
    """What ``local_steps="auto"`` has chosen, if the workers have rounds."""
    if task.waiting is not None:
        return [f"the workers wait for each other in every step, because {task.waiting.value}"]
    if task.has_chosen_local_steps:
        return ["between their rounds the workers exchange nothing, not even their losses"]
    return []


def _line_on_workers(task: Task, mesh: Mesh) -> str:
    count = mesh.shape[WORKERS]
    if count == 1:
        line = f"{WORKERS!r} has size 1: there is one worker, so the optimizer exchanges nothing"
        if mesh.shape.get("fsdp", 1) > 1 and task.options.fsdp_codec is None:
            line += "; to compress what FSDP sends, pass fsdp_codec="
        return line
    line = f"the optimizer exchanges over {WORKERS!r}, so there are {count} workers"
    if task.own_losses is None:
        return f"{line}; the loss is that of the whole batch"
    return f"{line}; each has a loss on its part of the batch, because {task.own_losses.value}"


def lines_on_rewrites(plan: StepPlan) -> list[str]:
    """What is printed before the search for memory: split positions, and fused attention."""
    fused = _attention_lines(plan)[: len(plan.attention.value.report.replaced)]
    hint = "" if plan.sequence.value else "; fuse_attention=False turns this off"
    return [*plan.attention.effects, *plan.sequence.effects, *(line + hint for line in fused)]


def lines_on_memory_search(plan: StepPlan, budget: MemoryBudget | None) -> list[str]:
    """What is printed after it; of a step that obviously fits, only the micro-batches."""
    lines = list(plan.accumulate.effects)
    if plan.memory is not None and budget is not None:
        is_obvious = plan.memory.basis == "estimate" and plan.memory.size <= budget.limit
        lines = lines if is_obvious else memory_lines(plan)
    exchange = plan.fsdp_exchange
    has_codec = exchange.chosen_by == "user" and exchange.value is not None
    return [*lines, *exchange.effects] if has_codec else lines


def all_lines_on_step(plan: StepPlan) -> list[str]:
    """For ``explain``: all that :func:`lines_on_layout` leaves out."""
    unknown = plan.memory and plan.memory.unknown
    return [
        *plan.sequence.effects,
        *plan.attention.effects,
        *_attention_lines(plan),
        *memory_lines(plan),
        *([f"only the compiler knows the memory of the {unknown}"] if unknown else []),
        *plan.fsdp_exchange.effects,
    ]


def memory_lines(plan: StepPlan) -> list[str]:
    """The pieces, the recomputed layers with the bytes of a step, and the micro-batches."""
    if plan.memory is None:
        return ["the memory is not checked, and the Trainer recomputes nothing"]
    remat, needed = plan.remat.value, plan.remat.reason
    if remat == NO_RECOMPUTATION:
        recomputed = f"{needed}, without recomputation"
    else:
        recomputed = f"{remat.described(plan.memory.num_blocks)}, and {needed}"
    return [*plan.pieces.effects, recomputed, *plan.accumulate.effects]


def shapes_of(batch: PyTree) -> str:
    """Such as ``x: float32[8, 4], y: int32[8]``."""
    if not isinstance(batch, jax.ShapeDtypeStruct):
        return ", ".join(f"{path}: {type_of(x)}" for path, x in leaves_with_paths(batch))
    return type_of(batch)


def _attention_lines(plan: StepPlan) -> list[str]:
    given = plan.accumulate.value if plan.accumulate.chosen_by == "user" else 1
    return plan.attention.value.report.lines(plan.mesh.value.size * given)
