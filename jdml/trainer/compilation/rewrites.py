"""Applies a plan's rewrites to a loss, and those that need no gradient to any function."""

from jdml.plan.step_plan import NO_REMAT, FusedAttention, StepPlan
from jdml.rewrite import fuse_attention, group_ragged_dots, in_pieces, remat_blocks
from jdml.rewrite.attention.fuse import replace_cudnn_calls
from jdml.rewrite.calls import Function
from jdml.sharding.platforms import first_device
from jdml.trainer.task.loss import PureLoss, apply_precision
from jdml.trainer.task.task import Task


def apply_plan_rewrites(task: Task, plan: StepPlan) -> PureLoss:
    """The task's loss with fused attention, pieces and recomputation; its value stays."""
    loss = apply_attention_fusion(task, plan.attention.value, first_device(plan.mesh.value))
    if plan.pieces.value > 1:
        loss = in_pieces(loss, plan.pieces.value)
    if (remat := plan.remat.value) != NO_REMAT:
        loss = remat_blocks(loss, remat.fraction, others=remat.others)
    return loss


def apply_attention_fusion(task: Task, attention: FusedAttention, device: object) -> PureLoss:
    """The task's loss with this attention; a loss in which nothing is replaced stays as it is."""
    if attention.min_length is None or not attention.report.replaced:
        return task.loss
    return fuse_attention(task.loss, min_length=attention.min_length, device=device)


def apply_forward_rewrites(function: Function, task: Task, plan: StepPlan) -> Function:
    """Another function of the parameters, with the step's precision, matmuls and attention."""
    attention, device = plan.attention.value, first_device(plan.mesh.value)
    function = group_ragged_dots(apply_precision(function, task.options.precision), device=device)
    if attention.min_length is not None:
        function = fuse_attention(function, min_length=attention.min_length, device=device)
    return replace_cudnn_calls(function, True) if attention.has_query_blocks else function
