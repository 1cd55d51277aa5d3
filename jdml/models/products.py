"""Matmuls of activations and kernels, with device-specific backward passes.

``product`` is the matmul of dense layers. The gradient of its kernel is a sum over all tokens.
XLA's CPU library computes this sum up to 1.6 times as fast in chunks of 512 tokens as all at once.
``head_product`` is the matmul of the output head.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero

from jdml.sharding.constrain import current_context, current_param_rules, manual_axes
from jdml.sharding.platforms import platform

PART = 512
"""Number of tokens in a chunk."""
_FEWEST_PARTS = 3  # two are no faster than one
_LARGEST_KERNEL = 2**20  # elements; each chunk holds a separate kernel gradient in memory


def product(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """Computes ``x @ kernel``, with a chunked kernel gradient where that is faster."""
    is_long = x.ndim == 2 and len(x) % PART == 0 and len(x) >= _FEWEST_PARTS * PART
    is_small = kernel.dtype == jnp.float32 and kernel.size <= _LARGEST_KERNEL
    if is_long and is_small and is_on_one_cpu():
        return in_parts(x, kernel)
    return x @ kernel


def is_on_one_cpu() -> bool:
    """Checks whether the arrays are unsharded and on a CPU, so that chunking moves no data."""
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
    (x, kernel), (x_dot, kernel_dot) = primals, tangents
    out_tangents = [] if isinstance(x_dot, SymbolicZero) else [x_dot @ kernel]
    if not isinstance(kernel_dot, SymbolicZero):  # a frozen kernel has no tangent
        # JAX transposes this into one matmul per chunk, followed by a sum.
        chunks = x.reshape(-1, PART, len(kernel))
        copies = jnp.broadcast_to(kernel_dot, (len(chunks), *kernel.shape))
        out_tangents.append((chunks @ copies).reshape(len(x), -1))
    return x @ kernel, functools.reduce(jnp.add, out_tangents)


def head_product(hidden: jax.Array, kernel: jax.Array) -> jax.Array:
    """``hidden @ kernel`` in float32; call it inside ``use_rules`` or ``no_mesh``.

    On GPUs the gradient of the result is rounded to the operands' dtype, as that of every other
    matmul is. In float32 the backward matmuls would upcast the head, and run at half the rate.
    TPUs round the operands of float32 matmuls themselves, and CPUs upcast all of them.
    """
    return (_narrow_backward if platform() == "gpu" else _wide_product)(hidden, kernel)


def _wide_product(hidden: jax.Array, kernel: jax.Array) -> jax.Array:
    return jnp.matmul(hidden, kernel, preferred_element_type=jnp.float32)


_narrow_backward = jax.custom_jvp(_wide_product)


@_narrow_backward.defjvp
def _narrow_change(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    tangent = jax.jvp(jnp.matmul, primals, tangents)[1]
    return _narrow_backward(*primals), tangent.astype(jnp.float32)
