"""Gives adapters random values."""

import jax
import numpy as np
from flax import nnx


def randomised(model, seed=0):
    """The model with random values in its adapters, so that they have an effect."""
    draws = np.random.default_rng(seed)
    for path, variable in nnx.to_flat_state(nnx.state(model)):
        if "lora" in path:
            value = draws.normal(size=variable.shape).astype("f4")
            variable[...] = jax.device_put(0.3 * value, variable.get_value().sharding)
    return model
