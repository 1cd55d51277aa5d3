"""A regression whose rows have weights, so that workers count different numbers of them."""

import jax.numpy as jnp
import numpy as np
import optax

from jdml.train import with_count

PARAMS = {"w": np.zeros((4, 2), np.float32), "b": np.zeros(2, np.float32)}
SGD = optax.sgd(0.05, 0.5)


def loss_fn(params, batch, key):
    errors = batch["x"] @ params["w"] + params["b"] - 1
    count = jnp.sum(batch["weight"])
    squares = batch["weight"] @ errors**2 / jnp.maximum(count, 1)
    return jnp.sum(squares), with_count({"of": {"output": squares}, "many": count > 2}, count)


def batch_at(step):
    rng = np.random.default_rng(step)
    weight = rng.integers(0, 3, 16).astype(np.float32)
    weight[:4] *= step != 1  # a worker that counts nothing
    return {"x": rng.normal(size=(16, 4)).astype(np.float32), "weight": weight}
