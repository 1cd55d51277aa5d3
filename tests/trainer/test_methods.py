"""Workers, privacy and islands in a ``Trainer``."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jdml import aggregate
from jdml.communicate.codecs import int8
from jdml.communicate.topology import ring
from jdml.islands import Island
from jdml.sharding import make_mesh
from jdml.train import PoissonSample, Privacy, dynamic_loss_scale, make_step
from jdml.train.task.optimizer import find_optimizer_call
from jdml.weights.model_structure import split_model
from tests.aggregate.methods import METHODS
from tests.support.sharded import assert_trainer_split
from tests.trainer.programs import LINEAR, NNX, WIDTH, Program, assert_same, batch_at, error, make

SGD = optax.sgd(0.1)
CHAINS = {
    "int8": optax.chain(aggregate.mean_gradients("data", int8()), SGD),
    "local": optax.chain(SGD, aggregate.average_params("data", every=2)),
    "gossip": optax.chain(SGD, aggregate.gossip("data", graph=ring)),
    "admm": aggregate.consensus_admm(SGD, "data", rho=1.0, every=2),
    "server": aggregate.parameter_server(SGD, "data"),
}


def needs_workers(chain, params):
    return find_optimizer_call(chain, split_model(params)[0], params, ["full"]).has_workers


def test_the_trace_of_the_chain_says_whether_there_are_workers():
    params = {"w": jnp.zeros((8, 8)), "b": jnp.zeros(8)}
    assert needs_workers(dynamic_loss_scale(CHAINS["int8"], "data"), params)
    assert [name for name, x in METHODS.items() if not needs_workers(x.make(SGD), params)] == []
    plain = [optax.adamw(0.1), optax.contrib.reduce_on_plateau(), dynamic_loss_scale(SGD, "data")]
    assert not any(needs_workers(chain, params) for chain in plain)


@pytest.mark.slow
@pytest.mark.parametrize("name", CHAINS)
def test_a_method_gives_the_result_of_make_step(name):
    def loss_fn(params, batch, key):
        return LINEAR.loss_fn(params, batch), {}

    init_state, step = make_step(loss_fn, CHAINS[name], make_mesh({"data": 8}))
    trainer, state = make(LINEAR, CHAINS[name]), init_state(LINEAR.create())
    assert trainer.mesh.shape["data"] == 8
    for number in range(3):
        state, metrics = step(state, batch_at(number))
        np.testing.assert_allclose(metrics["loss"], trainer.step(batch_at(number))["loss"], 1e-6)
    assert_same(trainer.model, step.consensus(state)[0], atol=1e-6)


@pytest.mark.slow
def test_local_steps_with_statistics_dropout_and_an_average():
    options = {"local_steps": True, "ema": 0.5, "loss_per_part": True}
    trainer = make(NNX, CHAINS["local"], mesh={"data": 2, "fsdp": 4}, **options)
    assert trainer.step(batch_at(0))["loss"].shape == ()
    assert np.any(trainer.model.norm.mean[...] != 0)
    assert not np.allclose(trainer.ema_model.up.kernel[...], trainer.model.up.kernel[...])


@pytest.mark.slow
def test_a_private_step_clips_each_row():
    batch = batch_at(0)
    trainer = make(
        LINEAR, SGD, mesh={"data": 4, "fsdp": 2}, specs=jax.P("fsdp"), privacy=Privacy(0.0, 0.5, 16)
    )
    trainer.lower()
    assert trainer.step(PoissonSample(batch, np.ones(16, bool)))["clipped"] == 1
    residuals = 1 - batch["y"]
    norms = np.linalg.norm(residuals, axis=1) * np.sqrt(1 + np.sum(batch["x"] ** 2, axis=1))
    expected = -0.1 * 0.5 * batch["x"].T @ (residuals / norms[:, None]) / 16
    np.testing.assert_allclose(trainer.model["w"], expected, atol=1e-7)
    assert_trainer_split(trainer)


@pytest.mark.slow
def test_a_private_model_draws_new_dropout_masks_in_each_step():
    def create():
        rngs = nnx.Rngs(0)
        return nnx.Sequential(nnx.Dropout(0.5, rngs=rngs), nnx.Linear(WIDTH, 8, rngs=rngs))

    trainer = make(Program(create, NNX.loss_fn), optax.sgd(0.0), privacy=Privacy(0.0, 1.0, 16))
    sample = PoissonSample(batch_at(0), np.ones(16, bool))
    assert trainer.step(sample)["loss"] != trainer.step(sample)["loss"]
    assert trainer.model(batch_at(0)["x"]).shape == (16, 8)


@pytest.mark.slow
def test_a_loss_scale_needs_no_workers():
    def loss_fn(params, batch):
        return error(batch["x"].astype("float16") @ params["w"].astype("float16"), batch)

    trainer = make(Program(LINEAR.create, loss_fn), dynamic_loss_scale(SGD, "data"))
    assert trainer.step(batch_at(0))["loss_scale"] == 2**15
    assert np.any(trainer.model["w"] != 0)


@pytest.mark.slow
def test_an_island_is_one_argument(tmp_path):
    trainer, held_out = make(NNX, SGD), batch_at(9)
    before = trainer.evaluate(held_out)["loss"]
    island = Island(tmp_path / "store", "home", every=4)
    result = trainer.fit(batch_at, tmp_path / "run", 8, validation=held_out, island=island)
    assert result.finished
    assert result.rows[-1]["island_round"] >= 1
    assert trainer.evaluate(held_out)["loss"] < before
    # The trained weights are not taken for other first weights of the job.
    trainer.fit(batch_at, tmp_path / "run", 12, island=island)
    assert trainer.step_number == 12
