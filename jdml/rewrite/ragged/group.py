"""Replaces the ragged matmuls of a loss with grouped matmuls, for mixture-of-experts models.

::

    ragged_dot(rows, kernels, sizes)   # before: XLA multiplies each row by every kernel
    grouped_dot(rows, kernels, sizes)  # after: each row is multiplied by its group's kernel

Values and gradients are preserved up to rounding. Nothing is replaced on TPUs. Unsupported calls
are left unchanged, and the Trainer uses :func:`find_ragged_dots` to report them.
"""

import functools
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._checks import refuse
from jdml.models.attention.whole import with_auto_axes
from jdml.partition.pipeline.staged_loss import StagedLoss
from jdml.rewrite.calls import Function, with_rewritten_jaxpr
from jdml.rewrite.ragged.primitive import find_groups, grouped_dot
from jdml.sharding.platforms import first_device
from jdml.tracing.interpret import trace_replacement
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, get_primitive_name
from jdml.tracing.ragged import RAGGED_DOT, ROW, describe_ragged_matmul
from jdml.tracing.walk import (
    AnyJaxpr,
    describe_location,
    get_aval,
    get_dtype,
    get_size,
    rewrite_jaxpr,
    walk_equation_paths,
)

_FLOATS = (jnp.bfloat16, jnp.float16, jnp.float32, jnp.float64)

_SUPPORTED_PARAMS = (
    "ragged_dot_dimension_numbers",
    "precision",
    "preferred_element_type",
    "out_sharding",
)
"""The equation parameters that the replacement supports. All others must be None."""


def group_ragged_dots(loss_fn: Function, *, device: Any = None) -> Function:
    """Returns ``loss_fn`` with grouped matmuls in place of ``jax.lax.ragged_dot``.

    Outside of TPUs, XLA multiplies every row with the kernels of all E groups, and copies the rows
    E times. The replacement pads each group to whole blocks, as the experts of jdml's decoder do;
    on GPUs the padding at most doubles the number of operations. In a jdml training step, each
    device multiplies only its own rows. Loss and gradients change only by rounding.

    It covers ``ragged_dot_general`` of floats with 16 bits or more, also inside ``jit``, ``scan``,
    ``cond``, ``shard_map`` and ``jax.checkpoint``, but not inside a custom derivative.

    >>> import jax, jax.numpy as jnp
    >>> from jdml.rewrite import group_ragged_dots
    >>> def experts(kernels, rows):
    ...     return jax.lax.ragged_dot(rows, kernels, jnp.array([2, 1]))
    >>> print(group_ragged_dots(experts)(jnp.array([[[1.0]], [[5.0]]]), jnp.ones((4, 1))).ravel())
    [1. 1. 5. 0.]

    Args:
      loss_fn: Any function of arrays, pytrees and NNX modules.
      device: A device that will run the loss. Defaults to a device of the current mesh, or JAX's
        first device. Nothing is replaced for a TPU, which supports ragged matmuls natively.

    Raises:
      ValueError: ``loss_fn`` is a pipeline.
    """
    if isinstance(loss_fn, StagedLoss):
        raise ValueError(
            "group_ragged_dots does not take a pipeline, which computes its own gradients. Pass "
            "group_ragged_dots(block) to pipeline instead, or apply it before pipeline_layers."
        )
    if not callable(loss_fn):
        refuse("group_ragged_dots", "loss_fn", loss_fn, "a function")

    def rewrite(jaxpr: ClosedJaxpr, _: list[bool]) -> ClosedJaxpr:
        if (platform := (device or first_device()).platform) == "tpu":
            return jaxpr
        return rewrite_jaxpr(
            jaxpr, functools.partial(_replace_ragged_dot, platform), _has_custom_rules
        )

    return with_rewritten_jaxpr(loss_fn, rewrite)


class RaggedDotSite(NamedTuple):
    """One ``ragged_dot`` call. ``obstacle`` is the reason why it cannot be replaced, or ""."""

    line: str
    num_groups: int
    obstacle: str


def find_ragged_dots(jaxpr: AnyJaxpr) -> Iterator[RaggedDotSite]:
    """Yields each ``ragged_dot`` in the jaxpr, with any obstacle to replacing it outside TPUs."""
    for *enclosing, equation in walk_equation_paths(jaxpr):
        if _is_nonempty_ragged_dot(equation) and (ragged := describe_ragged_matmul(equation)):
            in_custom_rule = any(map(_has_custom_rules, enclosing))
            obstacle = (
                "it is inside a custom derivative" if in_custom_rule else _find_obstacle(equation)
            )
            yield RaggedDotSite(
                describe_location(*enclosing, equation), ragged.num_groups, obstacle
            )


def _is_nonempty_ragged_dot(equation: JaxprEqn) -> bool:
    """Checks whether the equation is a JAX ragged matmul without empty operands."""
    return get_primitive_name(equation) == RAGGED_DOT and all(map(get_size, equation.invars))


def _has_custom_rules(equation: JaxprEqn) -> bool:
    """Checks whether ``jax.grad`` or ``jax.vmap`` would use a custom rule instead of the body."""
    return get_primitive_name(equation) in (*CUSTOM_DERIVATIVES, "custom_vmap_call")


def _find_obstacle(equation: JaxprEqn) -> str:
    """Returns the reason why a ragged matmul's parameters or dtypes are unsupported, or ""."""
    for name, value in equation.params.items():
        if name not in _SUPPORTED_PARAMS and value is not None:
            return f"it has a {name}"
    if isinstance(equation.params["precision"], jax.lax.DotAlgorithm):
        return "its precision is a DotAlgorithm rather than a preset"
    dtypes = map(get_dtype, (*equation.invars[:2], *equation.outvars))
    return next((f"it has the dtype {x}" for x in dtypes if x not in _FLOATS), "")


def _replace_ragged_dot(platform: str, equation: JaxprEqn) -> list[JaxprEqn]:
    if (
        not _is_nonempty_ragged_dot(equation)
        or _find_obstacle(equation)
        or not (ragged := describe_ragged_matmul(equation))
    ):
        return [equation]
    result = get_aval(equation.outvars[0])
    indices = ragged.indices._replace(grouping=(*ragged.indices.grouping[:-1], ROW))

    def matmul(left: jax.Array, right: jax.Array, sizes: jax.Array) -> jax.Array:
        rows = jnp.arange(left.shape[indices.left.index(ROW)], dtype=jnp.int32)
        return grouped_dot(
            left,
            right,
            find_groups(rows, sizes),
            indices=indices,
            num_groups=ragged.num_groups,
            is_sorted=True,
            platform=platform,
            precision=equation.params["precision"],
            preferred_element_type=result.dtype,
        )

    return trace_replacement(with_auto_axes(matmul, result), equation)
