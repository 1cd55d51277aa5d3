"""Formats the decisions in a ``StepPlan`` as log messages.

Each decision carries ready-made sentences in its ``effects``, which this module selects and orders.
"""

from jax.sharding import Mesh

from jdml.compiler.planning.mesh import format_mesh
from jdml.plan.step_plan import NO_REMAT, Decision, StepPlan


def describe_mesh(decision: Decision[Mesh]) -> str:
    """Describes a mesh, with the reason for choosing it."""
    mesh = decision.value
    line = format_mesh(mesh)
    if mesh.size > 1:
        line = f"mesh {line}"
    if decision.reason:
        line += f": {decision.reason}"
    return line


def describe_rewrites(plan: StepPlan) -> list[str]:
    """Returns the messages on sequence sharding and fused attention."""
    lines = [*plan.attention.effects, *plan.sequence.effects]
    num_fused = len(plan.attention.value.report.replaced)
    # A sharded sequence needs fused attention, so the user cannot turn it off.
    hint = "" if plan.sequence.value else "; fuse_attention=False turns this off"
    for line in describe_attention(plan)[:num_fused]:
        lines.append(line + hint)
    return lines


def describe_memory(plan: StepPlan) -> list[str]:
    """Describes chunking, rematerialization, the step's memory use, and gradient accumulation."""
    if plan.memory is None:
        return ["the memory is not checked, and jdml recomputes nothing"]
    remat = plan.remat.value
    memory_use = plan.remat.reason
    if remat == NO_REMAT:
        recomputed = f"{memory_use}, without recomputation"
    else:
        recomputed = f"{remat.describe(plan.memory.num_blocks)}, and {memory_use}"
    return [*plan.pieces.effects, recomputed, *plan.accumulate.effects]


def describe_attention(plan: StepPlan) -> list[str]:
    """Returns one message per attention site, starting with those that are fused."""
    # The messages give sizes per device, and per micro-batch if the user has asked for those.
    num_parts = plan.mesh.value.size
    if plan.accumulate.chosen_by == "user":
        num_parts *= plan.accumulate.value
    return plan.attention.value.report.lines(num_parts)
