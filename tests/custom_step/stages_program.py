"""Trains scanned layers in each of two processes, and resumes on another mesh after every step."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jdml
from jdml.communicate.codecs import int8
from jdml.sharding import to_host

jax.config.update("jax_num_cpu_devices", 2)
jdml.initialize()

X = np.random.default_rng(0).standard_normal((16, 256), np.float32)
LAYERS = np.random.default_rng(1).standard_normal((4, 256, 256), np.float32) / 16
OPTIMIZER = optax.sgd(0.01, momentum=0.9)


def loss_fn(layers, x):
    x, _ = jax.lax.scan(lambda x, kernel: (x + jnp.tanh(x @ kernel), None), x, layers)
    return jnp.mean(x**2)


def create():
    return LAYERS, OPTIMIZER.init(LAYERS)


def train_step(layers, opt_state, x):
    updates, opt_state = OPTIMIZER.update(jdml.grad(loss_fn)(layers, x), opt_state)
    return layers + updates, opt_state


def check_next_step(saver, shard_shape, tolerance, **options):
    step = jdml.jit(train_step, donate_argnums=(0, 1), **options)
    state, _, done = step.restore(saver, create, X)
    assert step.verify(*state, X), options
    state = step(*state, X)
    saver.save(done + 1, state, wait=True)

    for leaf in jax.tree.leaves(state):
        assert leaf.addressable_data(0).shape == shard_shape, options
    expected = create()
    for _ in range(done + 1):
        expected = train_step(*expected, X)
    error = np.linalg.norm(to_host(state[0]) - expected[0])
    assert error < tolerance * np.linalg.norm(expected[0] - LAYERS), (options, error)


with jdml.train.Checkpointer(sys.argv[1]) as saver:
    check_next_step(saver, (1, 256, 256), 1e-3, mesh={"stage": 4})
    check_next_step(saver, (2, 256, 256), 1e-3, mesh={"data": 2, "stage": 2})
    check_next_step(saver, (4, 64, 256), 3e-2, mesh={"fsdp": 4}, fsdp_codec=int8())
