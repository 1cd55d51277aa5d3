"""Decides whether a grouped matmul can replace a ``ragged_dot``, and builds the replacement."""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.ragged import RAGGED_DOT, ROW, RaggedMatmul
from jdml.compiler.loss_passes.ragged_dot.primitive import grouped_dot
from jdml.kernels.experts.backends import Backend
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_dtype, get_size

SUPPORTED_DTYPES = (jnp.bfloat16, jnp.float16, jnp.float32, jnp.float64)

_SUPPORTED_PARAMS = (
    "ragged_dot_dimension_numbers",
    "precision",
    "preferred_element_type",
    "out_sharding",
)
"""The equation parameters that the replacement supports. All others must be None."""


def is_nonempty_ragged_dot(equation: JaxprEqn) -> bool:
    """Checks whether the equation is a JAX ragged matmul without empty operands."""
    return get_primitive_name(equation) == RAGGED_DOT and all(map(get_size, equation.invars))


def find_obstacle(equation: JaxprEqn) -> str:
    """Returns the reason why a ragged matmul's parameters or dtypes are unsupported, or ""."""
    for name, value in equation.params.items():
        if name not in _SUPPORTED_PARAMS and value is not None:
            return f"it has a {name}"
    if isinstance(equation.params["precision"], jax.lax.DotAlgorithm):
        return "its precision is a DotAlgorithm rather than a preset"
    dtypes = map(get_dtype, (*equation.invars[:2], *equation.outvars))
    return next((f"it has the dtype {x}" for x in dtypes if x not in SUPPORTED_DTYPES), "")


def make_grouped_dot(
    equation: JaxprEqn, ragged: RaggedMatmul, backend: Backend, *, is_sorted: bool
) -> Callable[[jax.Array, jax.Array, jax.Array], jax.Array]:
    """Returns a ``ragged_dot`` equation as a function of ``(left, right, group of each row)``."""
    return functools.partial(
        grouped_dot,
        indices=ragged.indices._replace(grouping=(*ragged.indices.grouping[:-1], ROW)),
        num_groups=ragged.num_groups,
        is_sorted=is_sorted,
        backend=backend,
        precision=equation.params["precision"],
        preferred_element_type=get_dtype(equation.outvars[0]),
    )
