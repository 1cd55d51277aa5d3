"""The product of hidden states and the head, whose result is float32."""

from typing import Any

import jax
import jax.numpy as jnp

from jdml.sharding.region import platform


def head_product(hidden: jax.Array, kernel: jax.Array) -> jax.Array:
    """``hidden @ kernel`` in float32; call it inside ``use_rules`` or ``no_mesh``.

    On GPUs the gradient of the result is rounded to the operands' dtype, as that of every other
    product is. In float32 the backward products would widen the head, and run at half the rate.
    TPUs round the operands of float32 products themselves, and CPUs widen all of them.
    """
    return (_narrow_backward if platform() == "gpu" else _product)(hidden, kernel)


def _product(hidden: jax.Array, kernel: jax.Array) -> jax.Array:
    return jnp.matmul(hidden, kernel, preferred_element_type=jnp.float32)


_narrow_backward = jax.custom_jvp(_product)


@_narrow_backward.defjvp
def _narrow_change(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    change = jax.jvp(jnp.matmul, primals, tangents)[1]
    return _narrow_backward(*primals), change.astype(jnp.float32)
