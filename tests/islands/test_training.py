"""Islands in threads, each on a mesh of its own, with a folder for a store."""

import concurrent.futures
import io

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

from jdml import islands
from jdml.aggregate import (
    average_params,
    elastic_average,
    mean_gradients,
    parameter_server,
    sparse_loco,
    streaming_diloco,
)
from jdml.communicate import codecs, error_feedback
from jdml.islands import Island, dense, sparse
from jdml.islands.job import Job
from jdml.sharding import make_mesh
from jdml.train import make_step

EVERY, STEPS = 3, 12
RATE = optax.linear_schedule(0.2, 0.05, STEPS)
NESTEROV = optax.sgd(0.7, momentum=0.9, nesterov=True)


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
    result = islands.run(
        make_step(loss_fn, tx, mesh, **step or {}),
        params or first_weights(),
        data,
        place / name,
        STEPS,
        island=Island(place / "store", name, **{"every": EVERY, "grace": 200.0} | settings),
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


def gathered(codec):
    return {"codec": error_feedback(codec), "topology": "all_gather"}


SAME = {
    "diloco-int4": (
        dense("int4", 0.7, 0.9),
        0,
        average_params("data", EVERY, NESTEROV, **gathered(codecs.int4())),
    ),
    "local": (dense("none"), 0, average_params("data", EVERY)),
    "local-int2": (dense("int2"), 0, average_params("data", EVERY, **gathered(codecs.int2()))),
    "diloco-carried": (
        dense("none", 0.7, 0.9),
        2,
        streaming_diloco("data", EVERY, 1, NESTEROV, delay=2, carry=True),
    ),
    "sparse": (sparse(), 0, sparse_loco("data", EVERY)),
    "sparse-carried": (sparse(), EVERY, sparse_loco("data", EVERY, delay=EVERY)),
}


@pytest.mark.quick("diloco-int4")
@pytest.mark.parametrize("name", SAME)
def test_two_islands_equal_the_same_rule_on_one_mesh(name, tmp_path):
    rule, delay, exchange = SAME[name]
    settings = {"rule": rule, "delay": delay, "min": 2}
    with concurrent.futures.ThreadPoolExecutor() as pool:
        a = pool.submit(train, tmp_path, "a", Data(0), **settings)
        b = pool.submit(train, tmp_path, "b", Data(1), devices=2, **settings)
        a, b = a.result()[0], b.result()[0]
    # On one mesh the last round arrives after further steps, which must do nothing.
    inner = optax.sgd(lambda step: RATE(step) * (step < STEPS))
    assert_close(a.params, on_one_mesh(optax.chain(inner, exchange), Data(0, 1), 2, STEPS + delay))
    job = Job.open(tmp_path / "store")
    for path, stored in job.arrays(job.newest()).items():
        np.testing.assert_array_equal(a.params[path], stored)
        np.testing.assert_array_equal(b.params[path], stored)
    assert [[x.tokens for x in record.changes] for record in job.records()] == [[24, 24]] * 4
    assert [row["step"] for row in a.rows] == list(range(1, STEPS + 1))
    assert {member.state for member in job.members()} == {"finished"}
