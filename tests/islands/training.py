"""A small MLP that is trained on an island, or with the same data on one mesh."""

import io

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.console import Console

from jdml import islands
from jdml.aggregate import mean_gradients
from jdml.islands import Island
from jdml.sharding import make_mesh
from jdml.train import make_step

EVERY, STEPS = 3, 12
RATE = optax.linear_schedule(0.2, 0.05, STEPS)


def first_weights():
    rng = np.random.default_rng(0)
    shapes = {"in": (16, 64), "out": (64, 8)}
    return {name: rng.normal(0, 0.3, shape).astype(np.float32) for name, shape in shapes.items()}


def loss_fn(params, batch, key):
    return jnp.mean((jnp.tanh(batch @ params["in"]) @ params["out"] - batch[:, :8]) ** 2), {}


class Data:
    """The batches of these islands, joined; calls ``before`` with each batch's number."""

    def __init__(self, *seeds, before=lambda number: None):
        self.seeds, self.position, self.before = seeds, 0, before

    def __next__(self):
        self.position += 1
        self.before(self.position)
        draws = [np.random.default_rng([seed, self.position]) for seed in self.seeds]
        return np.concatenate([rng.normal(size=(8, 16)) for rng in draws]).astype(np.float32)

    def state(self):
        return {"position": self.position}

    def restore(self, state):
        self.position = state["position"]


def train(place, name, data, devices=1, tx=None, params=None, step=None, run=None, **settings):
    """Runs an island to its end; returns its result and what it printed."""
    mesh = make_mesh({"data": devices}, devices=jax.devices()[:devices])
    tx = tx or optax.chain(mean_gradients("data"), optax.sgd(RATE))
    console = Console(file=io.StringIO())
    usual = {"store": place / "store", "name": name, "every": EVERY, "grace": 200.0}
    result = islands.run(
        tuple(make_step(loss_fn, tx, mesh, **step or {})),
        params or first_weights(),
        data,
        place / name,
        STEPS,
        island=Island(**usual | settings),
        console=console,
        **run or {},
    )
    return result, console.file.getvalue()


def on_one_mesh(tx, data, workers, steps=STEPS):
    mesh = make_mesh({"data": workers}, devices=jax.devices()[:workers])
    init, step = make_step(loss_fn, tx, mesh)
    state = init(first_weights())
    for _ in range(steps):
        state, _ = jax.block_until_ready(step(state, next(data)))
    return step.consensus(state)[0]


def assert_close(found, expected):
    # The weights move by about 0.1, in a dozen steps of f32 arithmetic.
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], atol=2e-6)
