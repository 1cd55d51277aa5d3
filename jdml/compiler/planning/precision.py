"""Reports the effect of ``Trainer(precision=...)``, and points out slow or unsafe dtypes.

The planner logs these messages. The mixed-precision rewrite itself is ``jdml.rewrite.precision``.
"""

import jax

from jdml import plan
from jdml._checks import abridged
from jdml.compiler.task import LossTask
from jdml.rewrite.precision import Float32Reason, plan_precision
from jdml.runtime.warn import warn_once_per_job
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_dtype, source_line, walk_equations

_MIN_REPORTED_SHARE = 0.25
"""A costly dtype is reported if it accounts for at least this fraction of the matmul FLOPs."""


def describe_precision(task: LossTask) -> list[str]:
    """Returns messages on which operations run in 16 bits, and which stay in float32.

    Warns if ``precision`` has no effect, or if the model uses float16 without a loss scale.

    Raises:
      ValueError: float16 was requested but applies to no operation, or ``precision`` was given for
        a loss that runs a user-defined pipeline.
    """
    if task.options.precision and task.has_custom_pipeline:
        raise ValueError(
            "Trainer: precision= does not reach into a pipeline of your own; cast in its layers."
        )
    matmuls = [
        x
        for x in walk_equations(task.jaxpr)
        if get_op_kind(x) in (OpKind.MATMUL, OpKind.CONVOLUTION)
    ]
    wanted = task.options.precision or "float16"
    half_matmuls = [x for x in matmuls if get_dtype(x.invars[0]) == wanted]
    if task.options.precision is None:
        if half_matmuls and not task.scales_loss:
            warn_once_per_job(
                f"{task.caller}: the matmul at {source_line(half_matmuls[0])} is in float16, in "
                "which small gradients become 0. Pass precision='float16', which adds a "
                "dynamic_loss_scale."
            )
        return []
    # The model state counts as weights too, because it may hold a teacher model.
    num_weights = len(jax.tree.leaves((task.params, task.model_state)))
    float32_sites = plan_precision(
        task.jaxpr, [i < num_weights for i in range(len(task.jaxpr.in_avals))]
    ).float32_lines
    float32_lines = [
        f"float32 stays at {abridged(x, 3)}, {reason.value}" for reason, x in float32_sites.items()
    ]
    if not half_matmuls and float32_sites.keys() - {Float32Reason.USER_DEFINED}:
        # Only warn, even for float16: an existing run of such a model must be able to resume with
        # its loss scale.
        message = (
            f"{task.caller}: precision={wanted!r} changes no matmul: {'; '.join(float32_lines)}."
        )
        warn_once_per_job(message)
        return []
    if not half_matmuls:
        message = (
            f"{task.caller}: precision={wanted!r} changes nothing, because no matmul or "
            "convolution with weights has float32 and JAX's default precision. Leave it out."
        )
        if wanted == "float16":
            raise ValueError(message)
        warn_once_per_job(message)
        return []
    scale = "; a dynamic loss scale skips the steps that overflow" if wanted == "float16" else ""
    return [f"matmuls and convolutions with weights are in {wanted}{scale}", *float32_lines]


def describe_dtype_costs(case: plan.LossCase) -> list[str]:
    """Returns a message for each heavily used dtype that wastes accelerator time or memory."""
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
