"""Formats the decisions in a ``StepPlan`` as log messages.

Each decision carries ready-made sentences in its ``effects``, which this module selects and orders.
"""

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import MIN_SIZE
from jdml.compiler.loss_passes.attention.report import (
    REMAT_ADVICE,
    AttentionReport,
    FusionObstacle,
    Site,
)
from jdml.compiler.planning.mesh import format_mesh
from jdml.compiler.step_plan import NO_REMAT, Decision, StepPlan

_LARGE_SCORES = 64e6
"""Unfused attention is logged if its scores take this many bytes per device, over all layers."""


def describe_mesh(decision: Decision[Mesh]) -> str:
    """Describes a mesh, with the reason for choosing it."""
    mesh = decision.value
    line = format_mesh(mesh)
    if mesh.size > 1:
        line = f"mesh {line}"
    if decision.reason:
        line += f": {decision.reason}"
    return line


def describe_unused_fsdp(mesh: Decision[Mesh], weight_specs: PyTree) -> list[str]:
    """Returns a message if the user has asked for an ``fsdp`` axis that shards no weight."""
    size = mesh.value.shape.get("fsdp", 1)
    specs = jax.tree.leaves(weight_specs)
    axes = jax.tree.leaves([tuple(spec) for spec in specs])
    if mesh.chosen_by != "user" or size == 1 or not specs or "fsdp" in axes:
        return []
    return [
        "'fsdp' shards only the batch, and no weight; by default a weight needs at least "
        f"{MIN_SIZE:,} elements, and a dim that {size} divides"
    ]


def describe_positions(plan: StepPlan) -> list[str]:
    """Returns the messages on what the axis ``seq`` shards."""
    if plan.positions is None:
        return []
    stores_scores = plan.attention.stores_scores
    return list(plan.positions.unfused_lines if stores_scores else plan.positions.lines)


def describe_rewrites(plan: StepPlan) -> list[str]:
    """Returns the messages on the sharded positions, and on attention that is fused or large.

    The memory search may leave attention unfused, so ``plan`` must be its result.
    """
    lines = describe_positions(plan)
    report = _get_final_report(plan)
    for site in report.replaced:
        lines.append(_describe_site(site, plan) + "; fuse_attention=False turns this off")
    for site in report.kept:
        is_large = is_large_attention(site, _count_parts(plan))
        # The log must not call a line fused if it runs unfused attention too.
        is_partly_fused = any(fused.line == site.line for fused in report.replaced)
        if is_large or is_partly_fused or site.reason == FusionObstacle.SLOW_TILES.value:
            lines.append(_describe_site(site, plan))
    return lines


def is_large_attention(site: Site, num_parts: int) -> bool:
    """Checks whether one part of the batch has enough scores to mention them in the log."""
    return site.calls * site.scores_bytes >= _LARGE_SCORES * num_parts


def describe_memory(plan: StepPlan, memory_use: str) -> list[str]:
    """Describes chunking, rematerialization, the step's memory use, and gradient accumulation.

    The plan's memory must have been checked. ``memory_use`` is the clause on its size.
    """
    assert plan.memory is not None
    remat = plan.remat
    if remat == NO_REMAT:
        recomputed = f"{memory_use}, and jdml adds no gradient checkpointing"
    else:
        recomputed = f"{remat.describe(plan.memory.num_blocks)}, and {memory_use}"
    lines = [*plan.memory.chunk_lines, recomputed, *plan.accumulate.effects]
    if plan.is_plain:
        lines.append("XLA shards the activations, which is faster here than jdml's constraints")
    return lines


def describe_attention(plan: StepPlan) -> list[str]:
    """Returns one message per attention site, starting with those that are fused."""
    report = _get_final_report(plan)
    return [_describe_site(site, plan) for site in (*report.replaced, *report.kept)]


def _get_final_report(plan: StepPlan) -> AttentionReport:
    attention = plan.attention
    return attention.report.with_stored_scores() if attention.stores_scores else attention.report


def _describe_site(site: Site, plan: StepPlan) -> str:
    remat = plan.remat
    checkpoints_all_layers = remat.fraction == 1 or remat.others != "none"
    if checkpoints_all_layers and site.change == REMAT_ADVICE:
        site = site._replace(change=None)
    num_parts = plan.mesh.value.size * plan.accumulate.value
    line = site.describe(num_parts, with_remat=remat != NO_REMAT)
    if site.reason is None and site.has_slow_tiles and plan.may_store_scores:
        line += "; unfused attention is faster, but its scores may not fit"
    return line


def _count_parts(plan: StepPlan) -> int:
    """Counts devices and the user's micro-batches; large scores may have caused planned ones."""
    num_parts = plan.mesh.value.size
    if plan.accumulate.chosen_by == "user":
        num_parts *= plan.accumulate.value
    return num_parts
