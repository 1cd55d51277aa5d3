"""Formats the decisions in a ``StepPlan`` as log messages.

Each decision carries ready-made sentences in its ``effects``, which this module selects and orders.
"""

from jax.sharding import Mesh

from jdml.compiler.planning.mesh import format_mesh
from jdml.plan.step_plan import NO_REMAT, Decision, StepPlan


def describe_mesh(decision: Decision[Mesh]) -> str:
    """Describes a mesh, with the reason for choosing it."""
    mesh = decision.value
    line = f"mesh {format_mesh(mesh)}" if mesh.size > 1 else format_mesh(mesh)
    return f"{line}: {decision.reason}" if decision.reason else line


def describe_rewrites(plan: StepPlan) -> list[str]:
    """Returns the messages on sequence sharding and fused attention."""
    # The report lists the fused sites first; omit the others.
    fused = describe_attention(plan)[: len(plan.attention.value.report.replaced)]
    hint = "" if plan.sequence.value else "; fuse_attention=False turns this off"
    return [*plan.attention.effects, *plan.sequence.effects, *(line + hint for line in fused)]


def describe_memory(plan: StepPlan) -> list[str]:
    """Describes chunking, rematerialization, the step's memory use, and gradient accumulation."""
    if plan.memory is None:
        return ["the memory is not checked, and jdml recomputes nothing"]
    remat, needed = plan.remat.value, plan.remat.reason
    if remat == NO_REMAT:
        recomputed = f"{needed}, without recomputation"
    else:
        recomputed = f"{remat.describe(plan.memory.num_blocks)}, and {needed}"
    return [*plan.pieces.effects, recomputed, *plan.accumulate.effects]


def describe_attention(plan: StepPlan) -> list[str]:
    """Returns one message per attention site, starting with those that are fused."""
    user_micro_batches = plan.accumulate.value if plan.accumulate.chosen_by == "user" else 1
    return plan.attention.value.report.lines(plan.mesh.value.size * user_micro_batches)
