"""Equal layers are created by one program, with the numbers of the model's own function."""

import logging

import flax.linen
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import jdml
from jdml.sharding import Rules, init, jit_step, make_mesh
from jdml.train import Checkpointer
from jdml.trainer.weights.initial import InitialWeights
from tests.trainer.small_models import X, linear, squares, trainer_of


def with_nnx():
    rngs = nnx.Rngs(0)
    return nnx.Sequential(*(nnx.Linear(8, 8, rngs=rngs) for _ in range(5)))


def with_linen():
    module = flax.linen.Sequential([flax.linen.Dense(8) for _ in range(5)])
    return module.init(jax.random.PRNGKey(0), jnp.ones(8))


def with_two_scales():
    """Its layers differ only in a literal, and two arrays share each draw."""
    drawn = [jax.random.normal(key, (8, 8)) for key in jax.random.split(jax.random.key(0), 8)]
    return [(x * (1.0 + i % 2), x.T) for i, x in enumerate(drawn)]


@pytest.mark.slow
@pytest.mark.parametrize("create", [with_nnx, with_linen, with_two_scales])
def test_the_weights_are_those_of_the_function(create, caplog):
    initial = InitialWeights(create, pytest.fail)
    specs = jax.tree.map(lambda _: jax.P("fsdp"), initial.shapes[0])
    with jax.log_compiles(), caplog.at_level(logging.WARNING):
        params, _ = initial.place(make_mesh({"fsdp": 8}), specs)
    compiled = sum("XLA compilation of jit(create)" in x.message for x in caplog.records)
    assert compiled == (2 if create is with_two_scales else 1)
    for found, wanted in zip(jax.tree.leaves(params), jax.tree.leaves(create()), strict=True):
        assert len(found.addressable_shards[0].data) == 1
        np.testing.assert_allclose(found, wanted, rtol=1e-6)  # a fused scale rounds differently


def annotated():
    return nnx.Linear(4, 4, kernel_metadata={"out_sharding": (None, "mlp")}, rngs=nnx.Rngs(0))


@pytest.mark.slow
@pytest.mark.parametrize("create", [linear, annotated])
def test_every_model_has_the_structure_of_its_function(create, tmp_path):
    with nnx.use_eager_sharding(create is linear):
        expected = create()
    with nnx.use_eager_sharding(False):
        specs = jax.tree.map(lambda _: jax.P(), nnx.state(create()))
        digests = InitialWeights(create, pytest.fail).digests()
    assert InitialWeights(create, pytest.fail).digests() == digests
    trainer = trainer_of(create, squares, specs=specs)
    trainer.save(tmp_path / "run")
    with Checkpointer(tmp_path / "model") as checkpointer:
        checkpointer.save(0, expected, wait=True)
        restored = checkpointer.restore(create).state
    loaded, sharded = jdml.load(create, tmp_path / "run"), init(create, {"data": 8}, specs)
    for model in trainer.model, restored, loaded, sharded:
        assert jax.tree.structure(nnx.state(model)) == jax.tree.structure(nnx.state(expected))
        assert model.bias.eager_sharding is expected.bias.eager_sharding


@pytest.mark.slow
def test_trees_inside_the_function_match_those_outside():
    pretrained, masks = nnx.state(linear()), []
    with nnx.use_eager_sharding(False):
        existing = nnx.state(linear())

    def create():
        params = jax.tree.map(jnp.add, nnx.state(linear()), pretrained)
        masks.append(jax.tree.map(lambda _: True, params))
        return params, jax.tree.map(jnp.zeros_like, existing)

    created = init(create, {"data": 8}, jax.P())
    for tree in pretrained, *masks:
        assert jax.tree.structure(created) == jax.tree.structure((tree, existing))


@pytest.mark.slow
def test_a_loss_may_replace_a_variable():
    def loss_fn(model, x):
        model.count = nnx.BatchStat(model.count[...] + 1)
        return squares(model.layer, x)

    def create():
        return nnx.Dict(layer=linear(), count=nnx.BatchStat(jnp.zeros(())))

    trainer, mesh = trainer_of(create, loss_fn), make_mesh({"data": 8})
    model, step = init(create, mesh, jax.P()), jit_step(loss_fn, mesh, Rules(batch="data"))
    for _ in range(2):
        trainer.step(X)
        jax.block_until_ready(step(model, X))
    assert float(trainer.model.count[...]) == model.count[...] == 2
