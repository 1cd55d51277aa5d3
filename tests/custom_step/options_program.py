"""Trains with float16, separate losses and an offloaded state, in each of two processes."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jdml
from jdml.sharding import to_host

jax.config.update("jax_num_cpu_devices", 2)
process = jdml.initialize().process_id

X = np.random.default_rng(0).standard_normal((16, 64), np.float32)
X[8:] *= 30  # Only the gradients of the second process overflow in float16.
W = np.random.default_rng(1).standard_normal((64, 64), np.float32) / 8
OWN_X = X[8 * process : 8 * process + 8]
OPTIMIZER = optax.sgd(0.01, momentum=0.9)


def loss_fn(w, x):
    hidden = x @ w
    return jnp.mean((hidden - hidden.mean(0)) ** 2)


def loss_of_halves(w, x):
    return (loss_fn(w, x[0::2]) + loss_fn(w, x[1::2])) / 2


def create():
    return W, OPTIMIZER.init(W)


def train_step(w, opt_state, x, loss=loss_fn):
    updates, opt_state = OPTIMIZER.update(jdml.grad(loss)(w, x), opt_state)
    return w + updates, opt_state


def check(name, reference_loss, tolerance, **options):
    """Takes two steps, each from a checkpoint."""
    expected = create()
    with jdml.train.Checkpointer(f"{sys.argv[1]}/{name}") as saver:
        step = jdml.jit(train_step, donate_argnums=(0, 1), **options)
        for _ in range(2):
            state, _, done = step.restore(saver, create, OWN_X)
            state = step(*state, OWN_X)
            saver.save(done + 1, state)
            expected = train_step(*expected, X, reference_loss)
    assert step.verify(*state, OWN_X), name
    error = np.linalg.norm(to_host(state[0]) - expected[0])
    assert error < tolerance * np.linalg.norm(expected[0] - W), (name, error)


check("float16", loss_fn, 2e-3, mesh={"fsdp": 4}, precision="float16")  # It rounds to 11 bits.
check("parts", loss_of_halves, 1e-4, mesh={"data": 2, "fsdp": 2}, accumulate=2, loss_per_part=True)
check("offload", loss_fn, 1e-4, mesh={"data": 4}, zero=1, optimizer_memory="pinned_host")
