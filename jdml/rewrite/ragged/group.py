"""Replaces the ragged matmuls of a loss, and says which of them have to stay."""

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
from jdml.rewrite.ragged.primitive import grouped_dot
from jdml.sharding.platforms import first_device
from jdml.tracing.interpret import trace_replacement
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, name_of
from jdml.tracing.ragged import RAGGED_DOT, describe_ragged_matmul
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
"""The parameters that may have a value."""


def group_ragged_dots(loss_fn: Function, *, device: Any = None) -> Function:
    """Returns ``loss_fn`` with grouped matmuls in place of ``jax.lax.ragged_dot``.

    Outside of TPUs, XLA multiplies every row with the kernels of all E groups, and copies the rows
    E times. The replacement pads each group to whole blocks, as the experts of jdml's decoder do;
    on GPUs that takes up to twice the operations of the rows themselves. In a step of jdml, each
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
      device: One of the devices; by default one of the current mesh, or JAX's first. For a TPU,
        which has an instruction for these matmuls, nothing is replaced.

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
    """A ragged matmul of JAX: its line, its number of groups, and why it stays, or ``""``."""

    line: str
    num_groups: int
    obstacle: str


def find_ragged_dots(jaxpr: AnyJaxpr) -> Iterator[RaggedDotSite]:
    """What :func:`group_ragged_dots` does with a traced function, outside of TPUs."""
    for *around, equation in walk_equation_paths(jaxpr):
        if _is_nonempty_ragged_dot(equation) and (ragged := describe_ragged_matmul(equation)):
            is_hidden = any(map(_has_custom_rules, around))
            obstacle = "it lies in a custom derivative" if is_hidden else _find_obstacle(equation)
            yield RaggedDotSite(describe_location(*around, equation), ragged.num_groups, obstacle)


def _is_nonempty_ragged_dot(equation: JaxprEqn) -> bool:
    """Whether the equation is a ragged matmul of JAX that has anything to multiply."""
    return name_of(equation) == RAGGED_DOT and all(map(get_size, equation.invars))


def _has_custom_rules(equation: JaxprEqn) -> bool:
    """Whether the equation's body is not what runs under ``jax.grad`` or ``jax.vmap``."""
    return name_of(equation) in (*CUSTOM_DERIVATIVES, "custom_vmap_call")


def _find_obstacle(equation: JaxprEqn) -> str:
    for name, value in equation.params.items():
        if name not in _SUPPORTED_PARAMS and value is not None:
            return f"it has a {name}"
    if isinstance(equation.params["precision"], jax.lax.DotAlgorithm):
        return "its precision is a DotAlgorithm and no preset"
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
    product = functools.partial(
        grouped_dot,
        indices=ragged.indices,
        platform=platform,
        precision=equation.params["precision"],
        preferred_element_type=result.dtype,
    )
    return trace_replacement(with_auto_axes(product, result), equation)
