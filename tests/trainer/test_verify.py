"""``Trainer.verify`` finds a wrong gradient, and takes rounding for none."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from tests.sharded import verify_split
from tests.trainer.programs import CONTRASTIVE, LINEAR, NNX, assert_same, batch_at, make

ALL_AXES = {"data": 2, "fsdp": 2, "model": 2}
INT8 = optax.chain(mean_gradients("data", int8()), optax.sgd(0.1))


def test_a_right_step_passes_and_no_state_changes():
    trainer, untouched = make(LINEAR, frozen="b"), make(LINEAR, frozen="b")
    for each in (trainer, untouched):
        each.step(batch_at(0))
    result = verify_split(trainer, batch_at(1))
    assert result
    assert (result.reference, list(result.errors)) == ("one device", ["w"])
    assert result.loss == pytest.approx(float(untouched.step(batch_at(1))["loss"]))
    trainer.step(batch_at(1))
    assert_same(trainer.model, untouched.model, atol=0)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:A device sends")  # the specs are chosen to be wrong, not cheap
def test_it_catches_a_convolution_that_xla_partitions_wrongly(monkeypatch):
    mesh, random = jdml.make_mesh(ALL_AXES), np.random.default_rng(0)
    signals = random.normal(size=(8, 4, 32)).astype(np.float32)
    params = {"kernel": random.normal(size=(3, 32, 32)) / 6, "gain": np.ones(32)}
    specs = {"kernel": P(None, "model", "fsdp"), "gain": P()}

    def loss_fn(params, x):
        by_channel = NamedSharding(mesh, P(("data", "fsdp"), None, "model"))
        x = jax.lax.with_sharding_constraint(x * params["gain"], by_channel)
        numbers = ("NWC", "WIO", "NWC")
        y = jax.lax.conv_general_dilated(x, params["kernel"], (1,), "SAME", None, None, numbers)
        return jnp.mean((x + jax.lax.with_sharding_constraint(y, by_channel)) ** 2)

    def verified():
        trainer = jdml.Trainer(params, loss_fn, optax.sgd(0.1), signals, mesh=mesh, specs=specs)
        return verify_split(trainer, signals)

    assert verified()
    monkeypatch.setattr("jdml.sharding.guard.rewrite._AVOIDS_FAULTS", False)
    with pytest.warns(UserWarning, match="differs from one device.*kernel by"):
        result = verified()
    assert not result
    assert result.errors["kernel"] > 0.01


@pytest.mark.slow
def test_it_shows_that_workers_change_a_contrastive_loss():
    with pytest.warns(UserWarning, match="2 of 2 gradients differ"):
        assert not make(CONTRASTIVE, INT8, loss_per_part=True).verify(batch_at(0))


@pytest.mark.slow
def test_workers_with_dropout_are_compared_with_workers_of_one_device():
    result = verify_split(make(NNX, INT8, mesh=ALL_AXES, loss_per_part=True), batch_at(0))
    assert result
    assert result.reference == "2 workers of one device each"


@pytest.mark.slow
def test_a_model_that_fits_no_device_is_compared_with_the_plainest_layout():
    result = verify_split(make(CONTRASTIVE, mesh={"model": 8}, memory=6e5), batch_at(0))
    assert result
    assert result.reference.startswith("fsdp=")
    assert result.reference.endswith("the model fits no single device")
