"""Scales blocks by powers of two, so that f32 arithmetic on them neither underflows nor overflows.

XLA on CPU and TPU treats subnormal numbers (below 2^-126) as zeros, and sums of the largest numbers
overflow. Codecs therefore compute with ``x * factor``, where the factor of a block is a power of
two, so that the multiplication is exact. :func:`lift` multiplies by the factor and reads subnormal
numbers from their integer bits. :func:`lower` divides by it and writes them as integers. The factor
is 1 for blocks of ordinary size. After scaling, the largest element of a block lies between 2^-80
and 2^80, or is zero.

GPUs compute with subnormal numbers, so a plain multiplication gives the same results there. That
makes the kernels much shorter, and faster to compile.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml.communicate.codecs.reductions import SIGN, bits_of, float_of, magnitude
from jdml.sharding.platforms import platform

_SMALLEST_NORMAL = 1 << 23  # bits of 2^-126; integers below it are multiples of 2^-149
_TINY = 47 << 23  # bits of 2^-80
_HUGE = 207 << 23  # bits of 2^80
_INFINITE = 255 << 23


class Lift(NamedTuple):
    """The scaling of blocks: f32 numbers for each block. On GPUs, the last two are None.

    Attributes:
      factor: The power of two by which a block is multiplied: 2^100, 1 or 2^-100.
      inverse: The inverse of ``factor``.
      unit: ``factor * 2^-149`` if subnormal numbers matter in this block, else 0.
      limit: ``factor * 2^-126`` if subnormal numbers matter in this block, else 0.
    """

    factor: jax.Array
    inverse: jax.Array
    unit: jax.Array | None = None
    limit: jax.Array | None = None


def lift_for(largest: jax.Array) -> Lift:
    """The scaling for blocks with this absolute maximum."""
    bits = magnitude(largest)
    small, huge = bits < _TINY, (bits >= _HUGE) & (bits < _INFINITE)

    if platform() == "gpu":
        up, down = jnp.float32(2.0**100), jnp.float32(2.0**-100)
        return Lift(
            jnp.where(small, up, jnp.where(huge, down, 1)),
            jnp.where(small, down, jnp.where(huge, up, 1)),
        )

    def one_over(if_small: float, if_huge: float, otherwise: float) -> jax.Array:
        value = jnp.where(huge, jnp.float32(if_huge), jnp.float32(otherwise))
        # XLA computes a quotient once for each block. Operations that it considers cheap would be
        # repeated for each element.
        return 1 / jnp.where(small, jnp.float32(if_small), value)

    # one_over takes the reciprocals of the fields, so infinity gives 0.
    never = float("inf")
    return Lift(
        one_over(2.0**-100, 2.0**100, 1),
        one_over(2.0**100, 2.0**-100, 1),
        one_over(2.0**49, never, never),
        one_over(2.0**26, never, never),
    )


def lift(x: jax.Array, by: Lift) -> jax.Array:
    """``x * factor``; exact down to 2^-40 of the block's largest element, smaller ones may be 0."""
    if by.unit is None:
        return x * by.factor
    return jnp.where(_is_subnormal(x), _count(x) * by.unit, x * by.factor)


def lift_one(x: jax.Array, by: Lift) -> jax.Array:
    """:func:`lift` for one number per block, computed as a quotient (see :func:`lift_for`)."""
    if by.unit is None:
        return x * by.factor
    subnormal = _is_subnormal(x)
    return jnp.where(subnormal, _count(x), x) / jnp.where(subnormal, 1 / by.unit, by.inverse)


def lower(y: jax.Array, by: Lift) -> jax.Array:
    """``y / factor``; subnormal results are rounded to the nearest multiple of 2^-149."""
    if by.limit is None:
        return y * by.inverse
    size = jnp.abs(y)
    # Only blocks with the factor 2^100 use the subnormal result, and for them size * 2^49 is that
    # result in units of 2^-149. Adding 2^23, whose last bit has the value 1, rounds it to an
    # integer in the low bits. That integer is the bit pattern of the subnormal number.
    rounding_offset = jnp.float32(2.0**23)
    count = bits_of(size * jnp.float32(2.0**49) + rounding_offset) - bits_of(rounding_offset)
    subnormal = float_of(count | (bits_of(y) & SIGN))
    return jnp.where(size < by.limit, subnormal, y * by.inverse)


def over(top: float, x: jax.Array) -> jax.Array:
    """``top / x``, and 0 for ``x = 0``."""
    return jnp.where(x == 0, 0, top / jnp.where(x == 0, 1, x))


def _is_subnormal(x: jax.Array) -> jax.Array:
    return magnitude(x) < _SMALLEST_NORMAL


def _count(x: jax.Array) -> jax.Array:
    """Divides a subnormal number by 2^-149."""
    return float_of(bits_of(magnitude(x).astype(jnp.float32)) | (bits_of(x) & SIGN))
