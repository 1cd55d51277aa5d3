"""Decides which attention in a ``Trainer``'s loss is fused."""

from typing import Any

from jax.sharding import Mesh

from jdml.plan.step_plan import Decision, FusedAttention
from jdml.rewrite.attention.fuse import explain_traced_attention, replace_cudnn_calls
from jdml.rewrite.attention.report import AttentionReport, FusionObstacle
from jdml.sharding.platforms import first_device
from jdml.trainer.planning.sequence import raise_sequence_error
from jdml.trainer.task.task import Task

MIN_LENGTH = 512
"""Without a kernel, shorter sequences keep their scores, which is no slower than computing them
again in tiles."""


def choose_fusion(task: Task, device: Any) -> Decision[FusedAttention]:
    """What is fused on devices of this kind."""
    report = explain_traced_attention(task.jaxpr, task.params, MIN_LENGTH, device)
    if task.options.fuse_attention:
        return Decision(FusedAttention(MIN_LENGTH, report), "jdml", "it is provably the same")
    reason, change = "fusing is turned off", "leave out fuse_attention=False"
    turned_off = (site._replace(reason=reason, change=change) for site in report.replaced)
    kept = AttentionReport(kept=(*turned_off, *report.kept))
    return Decision(FusedAttention(None, kept), "user", reason)


def with_shardable_cudnn(
    task: Task, fusion: Decision[FusedAttention], mesh: Mesh | None
) -> tuple[Task, Decision[FusedAttention]]:
    """The task with jdml's call of cuDNN in place of the model's, and what is then fused.

    The specs and the stages are found in the task's loss, where JAX's call would hide its heads.

    Raises:
      ValueError: a call has to stay, and JAX cannot partition it in this mesh's pipeline.
    """
    min_length, report, _ = fusion.value
    axes = {axis for axis, size in (mesh.shape if mesh else {}).items() if size > 1}
    stays = [x for x in report.kept if x.calls_cudnn]
    takes_strips = min_length is not None and not axes.isdisjoint(("stage", "seq", "model"))
    biased = [x for x in stays if takes_strips and x.reason == FusionObstacle.BIAS.value]
    for site in stays:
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
        f"the attention at {x.line} has a bias, so it runs in strips instead of cuDNN, whose call "
        "this mesh cannot split"
        for x in biased
    )
    value = FusedAttention(min_length, report, has_query_blocks=bool(biased))
    fusion = Decision(value, fusion.chosen_by, fusion.reason, effects)
    return task.replace(loss=replace_cudnn_calls(task.loss, takes_strips)), fusion


def fuse_for_sequence_sharding(
    task: Task, fusion: Decision[FusedAttention], mesh: Mesh
) -> Decision[FusedAttention]:
    """Only fused attention can be split over ``seq``, so short sequences are fused too."""
    report = explain_traced_attention(task.jaxpr, task.params, 0, first_device(mesh))
    is_allowed = fusion.value.min_length is not None
    if report.replaced and not is_allowed:
        line = report.replaced[0].line
        raise_sequence_error(
            mesh, f"the attention at {line} is not jdml's; leave out fuse_attention=False"
        )
    value = fusion.value._replace(min_length=0 if is_allowed else None, report=report)
    return Decision(value, fusion.chosen_by, "'seq' splits only fused attention", fusion.effects)


def memory_advice(attention: FusedAttention) -> str:
    """For a message that nothing fits: the attention whose scores a change would save."""
    sites = (x for x in attention.report.kept if x.change and not x.calls_cudnn)
    return "".join(f". The attention at {x.line} keeps its scores: {x.change}" for x in sites)
