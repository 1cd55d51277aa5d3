"""Which random numbers a loss draws on which mesh."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.aggregate import mean_gradients
from jdml.sharding import make_mesh
from jdml.train import make_step
from tests.support.sharded import assert_step_split


def of_worker(batch, key):
    return jax.random.normal(key, batch["x"].shape)


def of_samples(batch, key):
    keys = jax.vmap(jax.random.key)(batch["seed"])
    return jax.vmap(lambda key: jax.random.normal(key, batch["x"].shape[1:]))(keys)


@pytest.mark.slow
@pytest.mark.parametrize(("noise", "num_workers"), [(of_worker, 2), (of_samples, 1)])
def test_the_same_numbers_on_another_mesh(noise, num_workers):
    def loss_fn(params, batch, key):
        return jnp.mean(((batch["x"] + noise(batch, key)) @ params) ** 2), {}

    def losses(sizes, num_devices):
        mesh = make_mesh(sizes, devices=jax.devices()[:num_devices])
        tx = optax.chain(mean_gradients("data"), optax.sgd(0.1))
        init, step = make_step(loss_fn, tx, mesh, batch_axes=("fsdp",))
        state, found = init(jnp.ones(4)), []
        for number in range(3):
            seeds = 8 * number + np.arange(8, dtype=np.uint32)
            batch = {"x": np.ones((8, 4), np.float32), "seed": seeds}
            state, metrics = step(state, batch)
            found.append(metrics["loss"])
        if num_devices > 1:
            assert_step_split(step, state, batch, whole_over=["fsdp"])
        return np.array(found)

    here = losses({"data": 2, "fsdp": 4}, 8)
    np.testing.assert_allclose(losses({"data": num_workers, "fsdp": 1}, num_workers), here, 1e-5)
