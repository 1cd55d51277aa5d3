"""Arrays drawn by NumPy, because ``jax.random`` compiles a program for each shape."""

import jax
import numpy as np
from flax import nnx

from jdml.models.pretrained.quantized_shapes import abstract_decoder


def normal(seed, shape, deviation=1.0):
    """A JAX array of normally distributed numbers in f32."""
    return jax.device_put(np.random.default_rng(seed).normal(0, deviation, shape).astype("f4"))


def with_random_weights(make, deviation=0.2):
    """``(graphdef, state)`` of ``make()``; scales of norms are near 1, other weights near 0."""
    graphdef, shapes = nnx.split(nnx.eval_shape(make))
    draws = np.random.default_rng(3)

    def draw(path, like):
        if like.dtype.kind in "iu":  # codes
            return jax.device_put(draws.integers(-127, 128, like.shape).astype(like.dtype))
        name = jax.tree_util.keystr(path)
        mean = 0.4 if "'scales'" in name else float("scale" in name)
        return jax.device_put(draws.normal(mean, deviation, like.shape).astype(like.dtype))

    return graphdef, jax.tree.map_with_path(draw, shapes)


def narrow_decoder(config, mesh, rules, frozen_dtype):
    """A decoder of zeros with the arrays of a ``frozen_dtype``, for ``with_random_weights``."""
    graphdef, shapes = nnx.split(abstract_decoder(config, mesh, rules, frozen_dtype))
    return nnx.merge(graphdef, jax.tree.map(lambda x: jax.numpy.zeros(x.shape, x.dtype), shapes))


def ternary(state):
    """Rounds all but the scales of norms to -0.25, 0 and 0.25, which block codecs send exactly."""

    def rounded(path, x):
        if "scale" in jax.tree_util.keystr(path):
            return x
        return jax.device_put(np.clip(np.rint(4 * np.asarray(x)), -1, 1) / 4)

    return jax.tree.map_with_path(rounded, state)
