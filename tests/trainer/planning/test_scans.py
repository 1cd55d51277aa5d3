"""Both entry points run a recurrence in parallel over ``seq``, and give one device's result."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.sharding import collectives, make_mesh
from tests.support.random_weights import normal
from tests.support.sharded import assert_trainer_split

pytestmark = pytest.mark.slow

MESH = {"data": 2, "seq": 4}
# The weights and the loss are below 10, where float32 rounds by 5e-7.
assert_close = functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-5)


class Recurrence(linen.Module):
    @linen.compact
    def __call__(self, inputs):
        def combine(first, second):
            return first[0] * second[0], second[0] * first[1] + second[1]

        gates, values = jnp.split(linen.Dense(16)(inputs), 2, axis=-1)
        _, states = jax.lax.associative_scan(combine, (jax.nn.sigmoid(gates), values), axis=1)
        reverse_mean = jax.lax.cumsum(states, axis=1, reverse=True) / states.shape[1]
        return linen.Dense(8)(states + reverse_mean)


def loss_fn(params, batch):
    return jnp.mean(Recurrence().apply(params, batch) ** 2)


@functools.cache
def make_case(length=32):
    batch = np.asarray(normal(0, (4, length, 8)))
    params = jax.device_get(jax.jit(Recurrence().init)(jax.random.key(0), batch))
    loss, gradients = jax.jit(jax.value_and_grad(loss_fn))(params, batch)
    return params, batch, loss, jax.tree.map(np.subtract, params, gradients)


def assert_no_halos(compiled):
    """JAX's own algorithm would send rows to the neighbors at every level."""
    assert "collective-permute" not in {x.kind for x in collectives(compiled, make_mesh(MESH))}


@pytest.mark.parametrize("variant", ["plain", "micro_batches", "workers"])
def test_the_trainer(variant):
    params, batch, loss, updated = make_case()
    optimizer = optax.sgd(1.0)
    if variant == "workers":
        optimizer = optax.chain(mean_gradients("data"), optimizer)
    options = {"accumulate": 2, "remat": "full"} if variant == "micro_batches" else {}
    quiet = Console(quiet=True)
    trainer = jdml.Trainer(params, loss_fn, optimizer, batch, mesh=MESH, console=quiet, **options)
    assert_close(trainer.evaluate([batch])["loss"], loss)
    assert_close(trainer.step(batch)["loss"], loss)
    jax.tree.map(assert_close, trainer.model, updated)
    assert_trainer_split(trainer)
    assert_no_halos(trainer.lower().compile())


@pytest.mark.parametrize("length", [32, 37])
@pytest.mark.parametrize("trains", [True, False])
def test_jit(trains, length):
    params, batch, loss, updated = make_case(length)

    def update(params, batch):
        return jax.tree.map(jnp.subtract, params, jdml.grad(loss_fn)(params, batch))

    step = jdml.jit(update if trains else loss_fn, mesh=MESH, console=Console(quiet=True))
    jax.tree.map(assert_close, step(params, batch), updated if trains else loss)
    if length % MESH["seq"] == 0:  # Padding moves the boundaries of the shards.
        assert_no_halos(step.lower(params, batch).compile())
