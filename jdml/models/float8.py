"""Rounds the operands of a matmul to 8-bit floats, and scales their product back.

The built-in decoder (``jdml.models.transformer.fp8``, which has the formulas) and
``precision="float8"`` (``jdml.compiler.float8_dot``) share this arithmetic.
"""

from typing import Any

import jax
import jax.numpy as jnp

FORWARD, GRADIENT = jnp.float8_e4m3fn, jnp.float8_e5m2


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


def apply_scales(product: jax.Array, a: jax.Array, b: jax.Array) -> jax.Array:
    """``product * (a * b)``, also if ``a * b`` would underflow or overflow in float32."""
    scale = a * b
    is_normal = (scale >= jnp.finfo(jnp.float32).tiny) & jnp.isfinite(scale)
    first, second = (
        jnp.where(is_normal, scale, jnp.minimum(a, b)),
        jnp.where(is_normal, 1, jnp.maximum(a, b)),
    )
    return product * first * second


def has_fp8_products(device: Any) -> bool:
    """Whether the hardware of a device multiplies 8-bit floats.

    This is the case for NVIDIA GPUs from compute capability 8.9 on, and TPUs from the seventh
    generation on. On other devices these matmuls also work, but are converted to a wider format
    first and are not faster.
    """
    if device.platform in ("gpu", "cuda"):
        return float(getattr(device, "compute_capability", "0")) >= 8.9
    return device.device_kind.startswith("TPU7")
