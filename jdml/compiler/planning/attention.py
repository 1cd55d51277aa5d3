"""Decides which attention in a planned loss is replaced with fused attention.

Fused attention does not store the score matrix, and jdml can shard it over heads and sequence
positions. ``choose_layout`` records these decisions in the step's plan, and
``jdml.rewrite.attention`` implements the rewrite. A decision's report lists the attention sites
that are ``replaced``, and those that are ``kept`` unfused, with the reason.
"""

from typing import Any

from jax.sharding import Mesh

from jdml.compiler.planning.sequence import raise_sequence_error
from jdml.compiler.task import LossTask, LossTaskT
from jdml.plan.step_plan import Decision, FusedAttention
from jdml.rewrite.attention.fuse import explain_traced_attention, replace_cudnn_calls
from jdml.rewrite.attention.report import AttentionReport, FusionObstacle
from jdml.sharding.platforms import first_device

MIN_LENGTH = 512
"""The shortest sequence that is fused on devices without an attention kernel.

For shorter sequences, storing the scores is no slower than recomputing them in tiles.
"""


def choose_fusion(task: LossTask, device: Any) -> Decision[FusedAttention]:
    """Decides which attention sites are fused on this kind of device."""
    report = explain_traced_attention(task.jaxpr, task.params, MIN_LENGTH, device)
    if task.options.fuse_attention:
        return Decision(FusedAttention(MIN_LENGTH, report), "jdml", "it is provably the same")
    reason, change = "fusing is turned off", "leave out fuse_attention=False"
    turned_off = (site._replace(reason=reason, change=change) for site in report.replaced)
    unfused = AttentionReport(kept=(*turned_off, *report.kept))
    return Decision(FusedAttention(None, unfused), "user", reason)


def with_shardable_cudnn(
    task: LossTaskT, fusion: Decision[FusedAttention], mesh: Mesh | None
) -> tuple[LossTaskT, Decision[FusedAttention]]:
    """Replaces the model's cuDNN attention calls with jdml's, which can be sharded.

    This must precede the inference of specs and pipeline stages, because JAX's call hides the head
    dimension. If the mesh has a ``stage``, ``seq`` or ``model`` axis, attention with a bias is
    computed in query blocks instead of with cuDNN.

    Returns:
      The updated task and fusion decision.

    Raises:
      ValueError: a call cannot be replaced, and JAX cannot partition it in this mesh's pipeline.
    """
    # min_length is None if the user has turned fusion off.
    min_length, report, _ = fusion.value
    axes = {axis for axis, size in (mesh.shape if mesh else {}).items() if size > 1}
    unreplaced = [x for x in report.kept if x.calls_cudnn]
    allows_blocks = min_length is not None and not axes.isdisjoint(("stage", "seq", "model"))
    biased = [x for x in unreplaced if allows_blocks and x.reason == FusionObstacle.BIAS.value]
    for site in unreplaced:
        if site not in biased and "stage" in axes and not axes.isdisjoint(("fsdp", "model")):
            raise ValueError(
                f"Trainer: JAX cannot partition the call of cuDNN at {site.line} in a "
                f"pipeline, and jdml cannot replace it: {site.reason}. Change that, or give "
                "the devices of 'stage' to 'fsdp'."
            )
    if not biased and not any(x.calls_cudnn for x in report.replaced):
        return task, fusion
    report = AttentionReport(report.replaced, tuple(x for x in report.kept if x not in biased))
    effects = tuple(
        f"the attention at {x.line} has a bias, so it runs in query blocks instead of cuDNN, "
        "whose call this mesh cannot split"
        for x in biased
    )
    value = FusedAttention(min_length, report, has_query_blocks=bool(biased))
    fusion = Decision(value, fusion.chosen_by, fusion.reason, effects)
    return task.replace(loss=replace_cudnn_calls(task.loss, allows_blocks)), fusion


def fuse_for_sequence_sharding(
    task: LossTask, fusion: Decision[FusedAttention], mesh: Mesh
) -> Decision[FusedAttention]:
    """Extends fusion to short sequences, because ``seq`` can shard only fused attention."""
    report = explain_traced_attention(task.jaxpr, task.params, 0, first_device(mesh))
    is_allowed = fusion.value.min_length is not None
    if report.replaced and not is_allowed:
        line = report.replaced[0].line
        raise_sequence_error(
            task, mesh, f"the attention at {line} is not jdml's; leave out fuse_attention=False"
        )
    value = fusion.value._replace(min_length=0 if is_allowed else None, report=report)
    return Decision(value, fusion.chosen_by, "'seq' splits only fused attention", fusion.effects)


def memory_advice(attention: FusedAttention) -> str:
    """Returns sentences for an out-of-memory error on how to make unfused attention fusible."""
    sites = (x for x in attention.report.kept if x.change and not x.calls_cudnn)
    return "".join(f". The attention at {x.line} keeps its scores: {x.change}" for x in sites)
