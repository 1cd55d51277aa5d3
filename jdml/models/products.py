"""Matmuls of tokens and kernels, with gradients that suit the devices.

The gradient of a kernel is a sum over all tokens. From JAX 0.12 on, XLA's CPU library computes it
up to 1.6 times as fast in parts of 512 tokens as it does at once. Earlier versions gain nothing.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero

from jdml.sharding.constrain import current_context, current_param_rules, manual_axes
from jdml.sharding.platforms import platform

PART = 512
"""Number of tokens in a part."""
_FEWEST_PARTS = 3  # two are no faster than one
_LARGEST_KERNEL = 2**20  # elements; each part has a gradient of its own in memory


def product(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """``x @ kernel``."""
    is_long = x.ndim == 2 and len(x) % PART == 0 and len(x) >= _FEWEST_PARTS * PART
    is_small = kernel.dtype == jnp.float32 and kernel.size <= _LARGEST_KERNEL
    if is_long and is_small and jax.__version_info__ >= (0, 12) and is_on_one_cpu():
        return in_parts(x, kernel)
    return x @ kernel


def is_on_one_cpu() -> bool:
    """Whether the arrays here are whole, so that dividing the tokens moves no data."""
    if current_param_rules() is None or platform() != "cpu":
        return False
    mesh = current_context("product").mesh
    return mesh is None or all(n == 1 or axis in manual_axes() for axis, n in mesh.shape.items())


@jax.custom_jvp
def in_parts(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """``x @ kernel`` for a multiple of ``PART`` tokens."""
    return x @ kernel


@functools.partial(in_parts.defjvp, symbolic_zeros=True)
def _in_parts_jvp(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    (x, kernel), (of_x, of_kernel) = primals, tangents
    changes = [] if isinstance(of_x, SymbolicZero) else [of_x @ kernel]
    if not isinstance(of_kernel, SymbolicZero):  # a frozen kernel has no change
        # The transpose of this is one matmul for each part, and then their sum.
        parts = x.reshape(-1, PART, len(kernel))
        copies = jnp.broadcast_to(of_kernel, (len(parts), *kernel.shape))
        changes.append((parts @ copies).reshape(len(x), -1))
    return x @ kernel, functools.reduce(jnp.add, changes)


def head_product(hidden: jax.Array, kernel: jax.Array) -> jax.Array:
    """``hidden @ kernel`` in float32; call it inside ``use_rules`` or ``no_mesh``.

    On GPUs the gradient of the result is rounded to the operands' dtype, as that of every other
    matmul is. In float32 the backward matmuls would widen the head, and run at half the rate.
    TPUs round the operands of float32 matmuls themselves, and CPUs widen all of them.
    """
    return (_narrow_backward if platform() == "gpu" else _wide_product)(hidden, kernel)


def _wide_product(hidden: jax.Array, kernel: jax.Array) -> jax.Array:
    return jnp.matmul(hidden, kernel, preferred_element_type=jnp.float32)


_narrow_backward = jax.custom_jvp(_wide_product)


@_narrow_backward.defjvp
def _narrow_change(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    change = jax.jvp(jnp.matmul, primals, tangents)[1]
    return _narrow_backward(*primals), change.astype(jnp.float32)
