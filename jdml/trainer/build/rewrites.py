"""Applies a plan's rewrites to a loss, and those that need no gradient to any function."""

from jdml.plan.step_plan import NO_RECOMPUTATION, FusedAttention, StepPlan
from jdml.rewrite import fuse_attention, group_ragged_dots, in_pieces, remat_blocks
from jdml.rewrite.attention.fuse import with_jdmls_cudnn
from jdml.rewrite.calls import Function
from jdml.sharding.platforms import first_device
from jdml.trainer.task.loss import PureLoss, in_precision
from jdml.trainer.task.task import Task


def planned_loss(task: Task, plan: StepPlan) -> PureLoss:
    """The task's loss with fused attention, pieces and recomputation; its value stays."""
    loss = fused_loss(task, plan.attention.value, first_device(plan.mesh.value))
    if plan.pieces.value > 1:
        loss = in_pieces(loss, plan.pieces.value)
    if (remat := plan.remat.value) != NO_RECOMPUTATION:
        loss = remat_blocks(loss, remat.fraction, others=remat.others)
    return loss


def fused_loss(task: Task, attention: FusedAttention, device: object) -> PureLoss:
    """The task's loss with this attention; a loss in which nothing is replaced stays as it is."""
    if attention.min_length is None or not attention.report.replaced:
        return task.loss
    return fuse_attention(task.loss, min_length=attention.min_length, device=device)


def like_the_loss(function: Function, task: Task, plan: StepPlan) -> Function:
    """Another function of the parameters, with the step's precision, matmuls and attention."""
    attention, device = plan.attention.value, first_device(plan.mesh.value)
    function = group_ragged_dots(in_precision(function, task.options.precision), device=device)
    if attention.min_length is not None:
        function = fuse_attention(function, min_length=attention.min_length, device=device)
    return with_jdmls_cudnn(function, True) if attention.has_strips else function
