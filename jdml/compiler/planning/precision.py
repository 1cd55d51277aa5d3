"""Reports the effect of the option ``precision``, and points out slow or unsafe dtypes.

The task's loss is already cast to mixed precision, by ``jdml.compiler.loss_passes.precision``.
"""

import jax
import numpy as np
from jax.extend.core import JaxprEqn

from jdml._checks import abridged
from jdml.compiler.costs.traced.case import TracedRun
from jdml.compiler.loss_passes.precision import Float32Reason, get_16_bit_dtype, plan_precision
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.float8 import describe_float8
from jdml.compiler.task import LossTask
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning, NumericalWarning
from jdml.tracing.primitives import is_contraction
from jdml.tracing.walk import describe_location, get_dtype, source_line, walk_equations

_MIN_REPORTED_FRACTION = 0.25
"""A costly dtype is reported if it accounts for at least this fraction of the matmul FLOPs."""


def describe_precision(task: LossTask) -> list[str]:
    """Returns messages on which operations run in 16 bits, and which stay in float32.

    Warns if ``precision`` has no effect, or if the model uses float16 without a loss scale.

    Raises:
      ValueError: float16 was requested but applies to no operation, or ``precision`` was given for
        a loss that runs a user-defined pipeline.
    """
    precision = task.options.precision
    if precision is None:
        _warn_of_unscaled_float16(task)
        return []
    if task.has_custom_pipeline:
        raise ValueError(
            f"{task.caller}: precision= does not reach into a pipeline of your own; cast in its "
            "layers."
        )
    # The model state counts as weights too, because it may hold a teacher model.
    num_weights = len(jax.tree.leaves((task.params, task.model_state)))
    is_weight = [index < num_weights for index in range(len(task.jaxpr.in_avals))]
    float32_sites = plan_precision(task.jaxpr, is_weight).float32_lines
    float32_messages = []
    for reason, source_lines in float32_sites.items():
        float32_messages.append(f"float32 stays at {abridged(source_lines, 3)}, {reason.value}")

    if precision == "float8":
        summary = "the other matmuls and convolutions with weights are in 16 bits"
        float8_messages = describe_float8(task.options, task.jaxpr, is_weight)
        if float8_messages:
            float8_messages.append(summary)
        return [*float8_messages, *float32_messages, *_describe_constant_layers(task)]

    if _find_matmul(task, precision) is not None:
        summary = f"matmuls and convolutions with weights are in {precision}"
        if precision == "float16":
            summary += f"; {_describe_loss_scale(task)}"
        return [summary, *float32_messages, *_describe_constant_layers(task)]

    if any(reason is not Float32Reason.USER_DEFINED for reason in float32_sites):
        # jdml itself keeps the matmuls in float32. Only warn, even for float16: an existing run of
        # such a model must be able to resume with its loss scale.
        reasons = "; ".join(float32_messages)
        warn_once_per_job(
            f"{task.caller}: precision={precision!r} changes no matmul: {reasons}.", NoEffectWarning
        )
        return []
    message = (
        f"{task.caller}: precision={precision!r} changes nothing, because no matmul or "
        "convolution with weights has float32 and JAX's default precision, outside of a custom "
        "derivative. Leave it out."
    )
    if precision == "float16":
        raise ValueError(message)
    warn_once_per_job(message, NoEffectWarning)
    return []


def _describe_loss_scale(task: LossTask) -> str:
    if task.is_traced:  # The user's own step cannot be skipped.
        return "a gradient that is out of range is repeated with another loss scale, or in bfloat16"
    return "a dynamic loss scale skips the steps that overflow"


def _describe_constant_layers(task: LossTask) -> list[str]:
    """Names the matmuls of a network that the loss closes over, which the pass does not cast."""
    if not any(np.ndim(constant) > 1 for constant in task.jaxpr.consts):
        return []
    # The loss is already cast, so a second plan finds only the matmuls that the first has missed.
    left_over = plan_precision(task.jaxpr, [True] * len(task.jaxpr.in_avals)).to_cast
    if not left_over:
        return []
    lines = abridged(dict.fromkeys(map(describe_location, left_over)), 3)
    return [f"float32 stays at {lines}, because closed-over arrays do not count as weights"]


def _warn_of_unscaled_float16(task: LossTask) -> None:
    matmul = _find_matmul(task, "float16")
    if matmul is not None and not task.scales_loss:
        warn_once_per_job(
            f"{task.caller}: the matmul at {source_line(matmul)} is in float16, in which small "
            "gradients become 0. Pass precision='float16', which adds a dynamic_loss_scale.",
            NumericalWarning,
        )


def _find_matmul(task: LossTask, dtype: str) -> JaxprEqn | None:
    """Returns the loss's first matmul or convolution in this dtype, if there is one."""
    for equation in walk_equations(task.jaxpr):
        is_matmul = is_contraction(equation)
        if is_matmul and get_dtype(equation.invars[0]) == dtype:
            return equation
    return None


def describe_dtype_costs(run: TracedRun, options: PlanOptions) -> list[str]:
    """Returns a message for each heavily used dtype that wastes accelerator time or memory."""
    chip = run.topology.chip
    fast_dtype = "bfloat16" if chip.slowness("bfloat16") == 1 else "float16"
    lines = []
    for dtype, fraction in run.dtype_shares.items():
        costs = []
        slowdown = chip.slowness(dtype)
        if slowdown > 1:
            costs.append(f"{slowdown:g} times the time")
        if dtype == "float32":
            costs.append("twice the memory")
        if costs and fraction >= _MIN_REPORTED_FRACTION:
            lines.append(
                f"{fraction:.0%} of the matmuls' work is in {dtype}, for which these devices need "
                f"{' and '.join(costs)} of {fast_dtype}; for mixed precision, "
                f"{_suggest_cast(dtype, fast_dtype, options)}"
            )
    return lines


def _suggest_cast(dtype: str, fast_dtype: str, options: PlanOptions) -> str:
    """Says how matmuls in ``dtype`` get ``fast_dtype``."""
    # precision= casts only float32, and skips matmuls that ask for a higher `jax.lax.Precision`.
    cast_dtype = options.precision and get_16_bit_dtype(options.precision)
    if dtype == "float32" and cast_dtype != fast_dtype:
        return f"pass precision={fast_dtype!r}"
    if dtype == options.precision:
        return f"pass precision={fast_dtype!r} instead"
    return f"use {fast_dtype} in the model"
