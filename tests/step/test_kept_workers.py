"""A resumed run keeps its number of workers, in both entry points."""

import io

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import consensus_admm
from jdml.communicate.codecs import int8
from jdml.train import Checkpointer

pytestmark = pytest.mark.slow

ADMM = consensus_admm(optax.sgd(0.1), "data", rho=0.5, every=2)
X = np.random.default_rng(0).normal(size=(24, 256)).astype(np.float32)
KEPT = "the run keeps its 2 workers, since their number is part of its result"


def create():
    return {"w": jnp.zeros((256, 256)), "scale": jnp.ones(256)}


def loss_fn(params, x):
    return 10 * jnp.mean((jnp.tanh(x @ params["w"]) * params["scale"] - x[:, ::-1]) ** 2)


def listening():
    return Console(file=io.StringIO(), width=400)


def make_trainer(num_devices, model=create, batch=X, **options):
    console = listening()
    devices = jax.devices()[:num_devices]
    trainer = jdml.Trainer(model, loss_fn, ADMM, batch, devices=devices, console=console, **options)
    return trainer, console.file


def fit(trainer, folder, num_steps, batch=X):
    trainer.fit([batch], folder, num_steps, plot=False, keep_every=1)
    return np.asarray(trainer.model["w"])


def assert_close(found, expected):
    np.testing.assert_allclose(found, expected, atol=1e-6)  # FSDP sums in another order.


@pytest.mark.parametrize(
    ("first", "has_arrays", "options"),
    [
        ({"data": 2}, False, {}),
        ({"data": 2, "fsdp": 2}, True, {"frozen": "scale", "ema": 0.5}),
    ],
    ids=["more devices", "the same devices, and placed weights"],
)
def test_the_trainer_keeps_the_workers(first, has_arrays, options, tmp_path):
    stopped, _ = make_trainer(4, mesh=first, **options)
    fit(stopped, tmp_path / "run", 3)  # This is within a round.
    expected = fit(stopped, tmp_path / "run", 6)

    trainer, printed = make_trainer(4, create() if has_arrays else create, **options)
    assert trainer.mesh.shape["data"] == 4
    trainer.lower()
    batch = jdml.sharding.global_batch(X, trainer.mesh)
    trainer.restore(tmp_path / "run", step=3)
    assert_close(fit(trainer, tmp_path / "rewound", 6, batch), expected)
    assert (trainer.mesh.shape["data"], trainer.mesh.size) == (2, 4)
    assert trainer.model["w"].sharding.mesh == trainer.mesh
    assert printed.getvalue().count(KEPT) == 1
    assert KEPT in str(trainer.explain())

    # New runs get the planner's choice again.
    fit(trainer, tmp_path / "new", 1)
    assert trainer.mesh.shape["data"] == 4
    assert_close(fit(trainer, tmp_path / "run", 6), expected)
    trainer.load({"scale": np.ones(256, "f")}, missing_ok=True)
    assert trainer.model["w"].sharding.mesh.shape["data"] == 4
    assert_close(trainer.model["w"], expected)


def test_the_trainer_says_why_it_changes_the_workers(tmp_path):
    fit(make_trainer(4)[0], tmp_path, 1)

    def resume(num_devices, **options):
        trainer, printed = make_trainer(num_devices, **options)
        trainer.restore(tmp_path)
        assert "the number of workers changes from 4" in printed.getvalue()
        return trainer.mesh.shape["data"], printed.getvalue()

    num_workers, printed = resume(6)
    assert num_workers == 6
    assert "cannot keep its 4 workers, because 6 devices cannot be divided equally" in printed
    num_workers, printed = resume(4, memory=1e6)
    assert num_workers < 4
    assert "cannot keep its 4 workers, because the step would not fit in memory" in printed
    num_workers, printed = resume(8, mesh={"data": -1})
    assert num_workers == 8
    assert "keep" not in printed


def create_state(tx=ADMM):
    params = create()
    return params, tx.init(params)


def make_step(num_devices, tx=ADMM, **options):
    def train_step(params, opt_state, x):
        updates, opt_state = tx.update(jdml.grad(loss_fn)(params, x), opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    console = listening()
    devices = jax.devices()[:num_devices]
    return jdml.jit(train_step, devices=devices, console=console, **options), console.file


def train(step, state, num_steps):
    for _ in range(num_steps):
        state = step(*state, X)
    return state


@pytest.mark.parametrize(
    ("first", "tx", "options"),
    [
        ({"data": 2}, ADMM, {"workers": "data"}),
        ({"data": 2, "fsdp": 2}, ADMM, {"workers": "data"}),
        ({"data": 2, "fsdp": 2}, optax.sgd(0.1, 0.9), {"codec": int8()}),
    ],
    ids=["more devices", "the same devices", "codec"],
)
def test_a_custom_step_keeps_the_workers(first, tx, options, tmp_path):
    def create():
        return create_state(tx)

    stopped, _ = make_step(4, tx, mesh=first, **options)
    step, printed = make_step(4, tx, **options)
    step.lower(*step.abstract_state(create, X), X)
    assert step.mesh.shape["data"] == 4
    with Checkpointer(tmp_path) as saver:
        state = train(stopped, stopped.init(create, X), 3)
        saver.save(3, state)
        resumed = train(step, step.restore(saver, create, X).state, 3)
    assert (step.mesh.shape["data"], step.mesh.size) == (2, 4)
    assert resumed[0]["w"].sharding.mesh == step.mesh
    assert KEPT in printed.getvalue()
    assert_close(resumed[0]["w"], train(stopped, state, 3)[0]["w"])


def test_a_custom_step_says_why_it_changes_the_workers(tmp_path):
    def resume(step, printed, batch=X):
        state = step.restore(saver, create_state, batch).state
        assert "the number of workers changes from 4" in printed.getvalue()
        return len(state[0]["w"]), printed.getvalue()

    with Checkpointer(tmp_path) as saver:
        saver.save(0, make_step(4, workers="data")[0].init(create_state, X))
        num_workers, printed = resume(*make_step(4, workers="data"), X[:6])
        assert num_workers == 2
        assert "cannot keep its 4 workers, because no such mesh suits this model, batch" in printed
        assert resume(*make_step(8, workers="data", mesh={"data": -1}))[0] == 8
        step, printed = make_step(8, workers="data")
        step.init(create_state, X)
        num_workers, printed = resume(step, printed)
        assert num_workers == 8
        assert "because the step already has a state" in printed


def test_a_new_run_gets_fewer_workers_if_their_state_exceeds_one_device():
    roomy, _ = make_step(4, workers="data", donate_argnums=(0, 1))
    state = roomy.abstract_state(create_state, X)
    assert roomy.mesh.shape["data"] == 4
    worker_bytes = sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(state)) // 4

    step, _ = make_step(4, workers="data", donate_argnums=(0, 1), memory=0.9 * worker_bytes)
    found = train(step, step.init(create_state, X), 2)
    num_workers = step.mesh.shape["data"]
    assert num_workers < 4
    assert step.mesh.size == 4
    unsharded, _ = make_step(num_workers, workers="data")
    assert_close(found[0]["w"], train(unsharded, unsharded.init(create_state, X), 2)[0]["w"])
