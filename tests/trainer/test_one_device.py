"""A ``Trainer`` gives the result of each framework's own loop on one device."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from benchmarks.zoo import ZOO
from jdml.models import Transformer, TransformerConfig, next_token_loss
from jdml.sharding import make_mesh, presets
from tests.support.sharded import assert_split, assert_trainer_split, verify_split
from tests.trainer import programs
from tests.trainer.programs import NNX, Program, assert_same, batch_at, make

SGD = optax.sgd(0.1, momentum=0.9)
BATCHES = [batch_at(number) for number in range(3)]


@pytest.mark.parametrize(
    ("name", "mesh"),
    [
        ("NNX", {"data": 2, "fsdp": 2, "model": 2}),
        ("LINEN", {"fsdp": 8}),
        ("EQUINOX", {"data": 4, "model": 2}),
        ("CONTRASTIVE", None),
    ],
)
def test_losses_weights_statistics_and_keys_are_those_of_one_device(name, mesh):
    program = getattr(programs, name)
    expected_losses, expected = program.alone(SGD, BATCHES)
    trainer = make(program, SGD, mesh=mesh)
    first = trainer.model
    losses = [trainer.step(batch)["loss"] for batch in BATCHES]
    np.testing.assert_allclose(losses, expected_losses, rtol=1e-5)
    assert type(trainer.model) is type(expected)
    assert_same(trainer.model, expected)
    assert_trainer_split(trainer)
    assert trainer.step_number == 3
    assert programs.arrays_of(first)  # the steps have not deleted an earlier copy


@pytest.mark.slow
def test_the_key_of_the_loss_does_not_depend_on_the_mesh():
    def loss_fn(params, batch, key):
        noisy = batch["x"] * jax.random.bernoulli(key, 0.5, batch["x"].shape)
        return programs.error(noisy @ params["w"], batch), {"sum": noisy.sum()}

    program = Program(programs.LINEAR.create, loss_fn)
    one, many = (make(program, mesh=mesh) for mesh in ({}, make_mesh({"fsdp": 8})))
    sums = [[trainer.step(BATCHES[0])["sum"] for _ in range(2)] for trainer in (one, many)]
    np.testing.assert_allclose(*sums, rtol=1e-5)
    assert sums[0][0] != sums[0][1]
    assert_same(many.model, one.model)
    assert_trainer_split(many, whole_over=["fsdp"])  # the noise is split with the batch


@pytest.mark.slow
def test_pretrained_weights_stay_the_users_and_frozen_ones_stay_unchanged():
    given = programs.NnxNet()
    trainer = make(Program(given, NNX.loss_fn), mesh={"fsdp": 8}, frozen="^up/")
    trainer.step(BATCHES[0])
    assert_same(given, programs.NnxNet(), atol=0)
    assert_same(trainer.model.up, given.up, atol=0)
    assert not np.allclose(trainer.model.head.kernel[...], given.head.kernel[...])
    assert trainer.model.up.kernel[...].sharding.shard_shape((256, 256)) in ((32, 256), (256, 32))


@pytest.mark.slow
def test_a_function_may_join_given_weights_with_new_ones():
    body = np.eye(programs.WIDTH, dtype=np.float32)
    program = Program(
        lambda: {"body": body, "copy": jnp.asarray(body), "head": jnp.ones((programs.WIDTH, 8))},
        lambda p, batch: programs.error(batch["x"] @ p["body"] @ p["copy"] @ p["head"], batch),
    )
    model = make(program, mesh={"fsdp": 8}).model
    assert_same(model, program.create(), atol=0)
    assert_split(model["body"], "fsdp")
    assert_split(model["copy"], "fsdp")


@pytest.mark.slow
def test_a_function_that_cannot_be_traced_is_called(capsys):
    rngs = nnx.Rngs(0)
    program = Program(lambda: nnx.Linear(programs.WIDTH, 8, rngs=rngs), NNX.loss_fn)
    trainer = make(program, console=None)
    assert "cannot be traced" in capsys.readouterr().out
    assert_same(trainer.model, nnx.Linear(programs.WIDTH, 8, rngs=nnx.Rngs(0)), atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["graph", "time_major"])
def test_batches_whose_first_dims_are_not_the_samples(name):
    model = ZOO[name]()
    options = {"mesh": {"data": 2, "fsdp": 2, "model": 2}, "sample_dims": model.sample_dims}
    trainer = jdml.Trainer(model.create, model.loss_fn, SGD, model.batch, **options)
    assert verify_split(trainer, model.batch)


@pytest.mark.slow
def test_a_model_with_logical_names_runs_with_and_without_rules():
    config = TransformerConfig(num_layers=1, embed_dim=32, num_heads=2, mlp_dim=64)
    tokens = np.random.default_rng(0).integers(200, size=(8, 9))

    def first_loss(rules):
        trainer = jdml.Trainer(
            lambda: Transformer(config, rngs=nnx.Rngs(0)),
            lambda model, x: next_token_loss(model, x[:, :-1], x[:, 1:]),
            SGD,
            tokens,
            mesh={"data": 4, "model": 2},
            rules=rules,
        )
        loss = trainer.step(tokens)["loss"]
        assert_trainer_split(trainer)
        return loss

    np.testing.assert_allclose(first_loss(None), first_loss(presets.tensor()), rtol=1e-5)
