"""Weights drawn by NumPy, because compiling a model's own initialisers takes a second or two."""

import jax
import numpy as np
from flax import nnx


def with_random_weights(make, deviation=0.2):
    """``(graphdef, state)`` of ``make()``; scales of norms are near 1, other weights near 0."""
    graphdef, shapes = nnx.split(nnx.eval_shape(make))
    draws = np.random.default_rng(3)

    def draw(path, like):
        mean = float("scale" in jax.tree_util.keystr(path))
        return jax.device_put(draws.normal(mean, deviation, like.shape).astype(like.dtype))

    return graphdef, jax.tree.map_with_path(draw, shapes)
