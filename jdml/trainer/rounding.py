"""Measures how far rounding moves the results of a program on one device.

The same compiled program runs again with weights that differ in the last bits of the coarsest dtype
in the loss. A deep or badly conditioned model amplifies this as it does another order of its sums.
"""

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.communicate.codecs.block_codes import mix_bits
from jdml.tracing.primitives import Kind, kind_of
from jdml.tracing.walk import AnyJaxpr, equations

_OF_SUMS = 2.0**-20
"""The relative error of a long sum in float32, which is that of several roundings."""

_OF_MATMULS = {"gpu": 2.0**-10, "tpu": 2.0**-7}
"""By default, these round the operands of a float32 matmul to TF32 and to bfloat16."""


def last_bit_of(jaxpr: AnyJaxpr, platform: str) -> float:
    """The relative size of the coarsest last bit in a traced loss, of floats of 16 bits or more."""
    sizes = {_OF_SUMS}
    for equation in equations(jaxpr):
        for dtype in (getattr(x.aval, "dtype", None) for x in equation.outvars):
            if dtype in (jnp.float16, jnp.bfloat16):
                sizes.add(float(jnp.finfo(dtype).eps))
        is_matmul = kind_of(equation) in (Kind.MATMUL, Kind.CONVOLUTION)
        if is_matmul and equation.params["precision"] != (jax.lax.Precision.HIGHEST,) * 2:
            sizes.add(_OF_MATMULS.get(platform, 0.0))
    return max(sizes)


def least_tolerance(last_bit: float) -> float:
    """Covers the rounding that other weights do not show, such as that of sums over the data."""
    return max(1e-3, 4 * last_bit)


def shaken(tree: PyTree, last_bit: float, seed: int) -> PyTree:
    """The tree, in which each float is changed at random by up to this share of itself."""

    def changed(x: jax.Array) -> jax.Array:
        if not jnp.issubdtype(x.dtype, jnp.floating):
            return x
        return jax.device_put(_shaken(x, last_bit, np.uint32(seed)), x.sharding)

    return jax.tree.map(changed, tree)


@jax.jit
def _shaken(x: jax.Array, last_bit: float, seed: np.uint32) -> jax.Array:
    # A hash of the value compiles faster than a random generator, and keeps equal weights equal.
    wide = x.astype(jnp.float32)
    bits = mix_bits(jax.lax.bitcast_convert_type(wide, jnp.uint32) ^ mix_bits(jnp.asarray(seed)))
    return (wide * (1 + last_bit * (bits.astype(jnp.float32) / 2.0**31 - 1))).astype(x.dtype)
