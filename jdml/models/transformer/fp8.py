"""Matmuls in 8-bit floats: e4m3 for activations and kernels, e5m2 for gradients.

    q(x) = round(x / s) with s = max|x| / max(format)         one scale per tensor
    y  = q₄(x) q₄(w) · s_x s_w
    dx = q₅(dy) q₄(w)ᵀ · s_dy s_w,  dw = q₄(x)ᵀ q₅(dy) · s_x s_dy

Sums are float32. e4m3 has 3 bits of mantissa and a largest value of 448, e5m2 has 2 bits and
57,344. The relative rounding error is at most 2⁻⁴ and 2⁻³; values below 2⁻⁶ (2⁻¹⁴) of the format
have an absolute error. The scale comes from the tensor itself (current scaling). This takes an
additional maximum, but needs no history of earlier steps in checkpoints. For a sharded tensor the
maximum takes an all-reduce of one number. Parameters are float32. The backward pass stores ``x``
with one byte per element.

``precision="float8"`` applies this rounding to any model (``jdml.compiler.float8_dot``).

Flax's ``fp8_ops`` is not used, because it stores histories of maxima in variables whose "gradient"
is their next value. Optax, or a mean over workers, would treat them as parameters.

Reference: Micikevicius et al., "FP8 Formats for Deep Learning", 2022.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jdml.sharding.platforms import first_device

FORWARD, GRADIENT = jnp.float8_e4m3fn, jnp.float8_e5m2


@jax.custom_vjp
def fp8_matmul(x: jax.Array, kernel: jax.Array) -> jax.Array:
    """``x`` [..., in] times ``kernel`` float32 [in, out]; [..., out] in the dtype of ``x``."""
    return _forward(x, kernel)[0]


def _forward(x: jax.Array, kernel: jax.Array) -> tuple[jax.Array, Any]:
    (x8, x_scale), (kernel8, w_scale) = quantise(x, FORWARD), quantise(kernel, FORWARD)
    y = apply_scales(_product(x8, kernel8, (x.ndim - 1,), (0,)), x_scale, w_scale)
    return y.astype(x.dtype), (x8, x_scale, kernel8, w_scale)


def _backward(kept: Any, gradient: jax.Array) -> tuple[jax.Array, jax.Array]:
    x8, x_scale, kernel8, w_scale = kept
    gradient8, dy_scale = quantise(gradient, GRADIENT)
    dx = apply_scales(_product(gradient8, kernel8, (gradient.ndim - 1,), (1,)), dy_scale, w_scale)
    lead = tuple(range(x8.ndim - 1))
    dkernel = apply_scales(_product(x8, gradient8, lead, lead), x_scale, dy_scale)
    return dx.astype(gradient.dtype), dkernel


fp8_matmul.defvjp(_forward, _backward)


def quantise(
    x: jax.Array, dtype: Any, peak: jax.Array | None = None
) -> tuple[jax.Array, jax.Array]:
    """Returns ``x / scale`` in ``dtype`` and the float32 scale; NaN and infinity are preserved.

    The largest value of x is mapped to the largest value of the format. If this scale would be
    below the smallest normal float32, which devices treat as zero, the values are mapped to a
    smaller power of two. ``peak`` may give the largest magnitudes of parts of x, such as its rows,
    which then get their own scales.
    """
    peak = (jnp.max(jnp.abs(x)) if peak is None else peak).astype(jnp.float32)
    format_max = float(jnp.finfo(dtype).max)
    # Dividing the peak by more than this would give a subnormal scale.
    max_divisor = peak / jnp.finfo(jnp.float32).tiny
    # Keeping only the exponent bits rounds down to a power of two.
    exponent = jax.lax.bitcast_convert_type(max_divisor, jnp.int32) & 0x7F800000
    power_of_two = jax.lax.bitcast_convert_type(exponent, jnp.float32)
    scale = peak / jnp.where(max_divisor < format_max, jnp.maximum(power_of_two, 1), format_max)
    scale = jnp.where((peak > 0) & jnp.isfinite(peak), scale, 1.0)
    return (x.astype(jnp.float32) / scale).astype(dtype), scale


def has_fp8_products(device: Any) -> bool:
    """Whether the hardware of a device multiplies 8-bit floats.

    This is the case for NVIDIA GPUs from compute capability 8.9 on, and TPUs from the seventh
    generation on. On other devices these matmuls also work, but are converted to a wider format
    first and are not faster.
    """
    if device.platform in ("gpu", "cuda"):
        return float(getattr(device, "compute_capability", "0")) >= 8.9
    return device.device_kind.startswith("TPU7")


def check_backend() -> None:
    """Raises ``ValueError`` if the current devices do not support matmuls of 8-bit floats."""
    device = first_device()
    if not has_fp8_products(device):
        raise ValueError(
            f"matmul='fp8': {device.device_kind!r} devices ({device.platform}) do not support "
            "matmuls of 8-bit floats; GPUs from compute capability 8.9 and TPUs from v7 on do. "
            "Use matmul='dtype', or simulate the rounding with matmul='fp8_emulated'."
        )


def apply_scales(product: jax.Array, a: jax.Array, b: jax.Array) -> jax.Array:
    """``product * (a * b)``, also if ``a * b`` would underflow or overflow in float32."""
    scale = a * b
    is_normal = (scale >= jnp.finfo(jnp.float32).tiny) & jnp.isfinite(scale)
    first, second = (
        jnp.where(is_normal, scale, jnp.minimum(a, b)),
        jnp.where(is_normal, 1, jnp.maximum(a, b)),
    )
    return product * first * second


def _product(a: jax.Array, b: jax.Array, of_a: tuple[int, ...], of_b: tuple[int, ...]) -> jax.Array:
    contracted = ((of_a, of_b), ((), ()))
    return jax.lax.dot_general(a, b, contracted, preferred_element_type=jnp.float32)
