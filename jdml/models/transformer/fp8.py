"""Matmuls in 8-bit floats: e4m3 for activations and kernels, e5m2 for gradients.

    q(x) = round(x / s) with s = max|x| / max(format)
    y  = q₄(x) q₄(w) · s_x s_w                       x and dy have one scale per token
    dx = q₅(dy) q₄(w)ᵀ · s_dy s_w
    dw = q₄(x)ᵀ q₅(g) · s_g with g = s_x dy          w and g have one scale each

A token's result therefore depends on no other token, and masked tokens do not affect ``dw``.

Sums are float32. e4m3 has 3 bits of mantissa and a largest value of 448, e5m2 has 2 bits and
57,344. The relative rounding error is at most 2⁻⁴ and 2⁻³; values below 2⁻⁶ (2⁻¹⁴) of the format
have an absolute error. The scale comes from the tensor itself (current scaling). This takes an
additional maximum, but needs no history of earlier steps in checkpoints. Along a sharded dim, a
maximum takes an all-reduce. Parameters are float32. The backward pass stores ``x`` with one byte
per element.

Flax's ``fp8_ops`` is not used, because it stores histories of maxima in variables whose "gradient"
is their next value. Optax, or a mean over workers, would treat them as parameters.

Reference: Micikevicius et al., "FP8 Formats for Deep Learning", 2022.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jdml.kernels.float8 import (
    FORWARD,
    GRADIENT,
    UNIT_SCALE,
    apply_scales,
    has_fp8_products,
    quantise,
    quantise_for_weight_gradient,
)
from jdml.sharding.platforms import first_device


@jax.custom_vjp
def fp8_matmul(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """``x`` [..., in] times ``kernel`` float32 [in, out]; [..., out] in the dtype of ``x``."""
    return _forward(x, kernel)[0]


def _forward(x: jax.Array, kernel: jax.Array) -> tuple[jax.Array, Any]:
    x_peaks = _find_peaks(x)
    x8, x_scale = quantise(x, FORWARD, x_peaks)
    kernel8, w_scale = quantise(kernel, FORWARD)
    y = apply_scales(_product(x8, kernel8, (x.ndim - 1,), (0,)), x_scale, w_scale)
    return y.astype(x.dtype), (x8, x_peaks, kernel8, w_scale)


def _backward(kept: Any, dy: jax.Array) -> tuple[jax.Array, jax.Array]:
    x8, x_peaks, kernel8, w_scale = kept
    tokens = tuple(range(dy.ndim - 1))
    features = (dy.ndim - 1,)
    dy8, dy_scale = quantise(dy, GRADIENT, _find_peaks(dy))
    dx = apply_scales(_product(dy8, kernel8, features, (1,)), dy_scale, w_scale)
    dy8, dy_scale = quantise_for_weight_gradient(dy, x_peaks, tokens, features)
    dkernel = apply_scales(_product(x8, dy8, tokens, tokens), dy_scale.squeeze(), UNIT_SCALE)
    return dx.astype(dy.dtype), dkernel


fp8_matmul.defvjp(_forward, _backward)


def _find_peaks(x: jax.Array) -> jax.Array:
    return jnp.max(jnp.abs(x), -1, keepdims=True)


def check_backend() -> None:
    """Raises ``ValueError`` if the current devices do not support matmuls of 8-bit floats."""
    device = first_device()
    if not has_fp8_products(device):
        raise ValueError(
            f"matmul='fp8': {device.device_kind!r} devices ({device.platform}) do not support "
            "matmuls of 8-bit floats; GPUs from compute capability 8.9 and TPUs from v7 on do. "
            "Use matmul='dtype', or simulate the rounding with matmul='fp8_emulated'."
        )


def _product(a: jax.Array, b: jax.Array, of_a: tuple[int, ...], of_b: tuple[int, ...]) -> jax.Array:
    contracted = ((of_a, of_b), ((), ()))
    return jax.lax.dot_general(a, b, contracted, preferred_element_type=jnp.float32)
