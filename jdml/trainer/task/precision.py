"""Says what ``precision`` of a ``Trainer`` does, and what the model's dtypes cost."""

import jax

from jdml import plan
from jdml._checks import abridged
from jdml.rewrite.precision import Float32Reason, plan_precision
from jdml.runtime.warn import warn_once_per_job
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_dtype, source_line, walk_equations
from jdml.trainer.task.task import Task

_MIN_REPORTED_SHARE = 0.25
"""The share of the matmuls' operations from which a slow dtype is mentioned."""


def describe_precision(task: Task) -> list[str]:
    """What has 16 bits; warns of a ``precision`` without effect, and of float16 without a scale.

    Raises:
      ValueError: float16 is asked for, but there is nothing to scale; or the loss is a pipeline.
    """
    if task.options.precision and task.has_custom_pipeline:
        raise ValueError(
            "Trainer: precision= does not reach into a pipeline of your own; cast in its layers."
        )
    products = [
        x
        for x in walk_equations(task.jaxpr)
        if get_op_kind(x) in (OpKind.MATMUL, OpKind.CONVOLUTION)
    ]
    wanted = task.options.precision or "float16"
    short = [x for x in products if get_dtype(x.invars[0]) == wanted]
    if task.options.precision is None:
        if short and not task.scales_loss:
            warn_once_per_job(
                f"Trainer: the matmul at {source_line(short[0])} is in float16, in which small "
                "gradients become 0. Pass precision='float16', which adds a dynamic_loss_scale."
            )
        return []
    count = len(jax.tree.leaves((task.params, task.model_state)))  # a teacher is in the state
    kept = plan_precision(
        task.jaxpr, [i < count for i in range(len(task.jaxpr.in_avals))]
    ).float32_lines
    stays = [f"float32 stays at {abridged(x, 3)}, {reason.value}" for reason, x in kept.items()]
    if not short and kept.keys() - {Float32Reason.USER_DEFINED}:
        # No error in float16, as a run with such a model may have begun, and keeps its loss scale.
        message = f"Trainer: precision={wanted!r} changes no matmul: {'; '.join(stays)}."
        warn_once_per_job(message)
        return []
    if not short:
        message = (
            f"Trainer: precision={wanted!r} changes nothing, because no matmul or convolution with "
            "weights has float32 and JAX's default precision. Leave it out."
        )
        if wanted == "float16":
            raise ValueError(message)
        warn_once_per_job(message)
        return []
    scale = "; a dynamic loss scale skips the steps that overflow" if wanted == "float16" else ""
    return [f"matmuls and convolutions with weights are in {wanted}{scale}", *stays]


def describe_dtype_costs(case: plan.LossCase) -> list[str]:
    """On accelerators, a line for a dtype that makes much of the step slower or larger."""
    chip, lines = case.topology.chip, []
    fast = "bfloat16" if chip.slowness("bfloat16") == 1 else "float16"
    for dtype, share in case.dtype_shares.items():
        costs = [f"{factor:g} times the time"] if (factor := chip.slowness(dtype)) > 1 else []
        costs += ["twice the memory"] if dtype == "float32" else []
        remedy = f"pass precision={fast!r}" if dtype == "float32" else f"use {fast}"
        if costs and share >= _MIN_REPORTED_SHARE:
            lines.append(
                f"{share:.0%} of the matmuls' work is in {dtype}, for which these devices need "
                f"{' and '.join(costs)} of {fast}; for mixed precision, {remedy}"
            )
    return lines
