"""Applies the jaxpr rewrites that a ``StepPlan`` selects; ``jdml.rewrite`` implements them.

The training loss gets fused attention, chunking of large arrays, and rematerialization, in that
order. Evaluation and prediction get the rewrites that also matter without a backward pass.
"""

from jax.sharding import Mesh

from jdml.compiler.task import LossTask, PureLoss
from jdml.plan.step_plan import NO_REMAT, FusedAttention, StepPlan
from jdml.rewrite import fuse_attention, group_ragged_dots, in_pieces, remat_blocks
from jdml.rewrite.attention.fuse import replace_cudnn_calls
from jdml.rewrite.calls import Function
from jdml.rewrite.precision import Precision, mixed_precision
from jdml.rewrite.ragged.recompute import recompute_experts
from jdml.sharding.auto.experts import EXPERT
from jdml.sharding.platforms import first_device


def apply_plan_rewrites(task: LossTask, plan: StepPlan) -> PureLoss:
    """Returns an equivalent loss with the plan's fused attention, chunking and remat."""
    loss = apply_attention_fusion(task, plan.attention.value, first_device(plan.mesh.value))
    return apply_memory_rewrites(loss, plan)


def apply_memory_rewrites(loss: PureLoss, plan: StepPlan) -> PureLoss:
    """Returns an equivalent loss with the plan's chunking and remat."""
    if plan.pieces.value > 1:
        loss = in_pieces(loss, plan.pieces.value)
    if (remat := plan.remat.value) != NO_REMAT:
        loss = remat_blocks(loss, remat.fraction, others=remat.others)
    # Together with `expert`, stages are the user's own pipeline, which cannot be rewritten.
    sizes = plan.mesh.value.shape
    if sizes.get(EXPERT, 1) > 1 and sizes.get("stage", 1) == 1:
        loss = recompute_experts(loss)
    return loss


def apply_attention_fusion(task: LossTask, attention: FusedAttention, device: object) -> PureLoss:
    """Returns the task's loss with fused attention, or unchanged if nothing is to be fused."""
    if attention.min_length is None or not attention.report.replaced:
        return task.loss
    return fuse_attention(task.loss, min_length=attention.min_length, device=device)


def apply_forward_rewrites(
    function: Function, precision: Precision | None, attention: FusedAttention, mesh: Mesh
) -> Function:
    """Applies the step's precision, grouped matmuls and fused attention to a forward function."""
    device = first_device(mesh)
    function = group_ragged_dots(apply_precision(function, precision), device=device)
    if attention.min_length is not None:
        function = fuse_attention(function, min_length=attention.min_length, device=device)
    return replace_cudnn_calls(function, True) if attention.has_query_blocks else function


def apply_precision(function: Function, precision: Precision | None) -> Function:
    """Applies mixed precision to a function of the parameters, unless ``precision`` is None."""
    return function if precision is None else mixed_precision(function, precision)
