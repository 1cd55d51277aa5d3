"""Meshes that are partly given, the axis of experts, and a pipeline of the user's own."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.models import Transformer, TransformerConfig, training_loss
from jdml.partition.pipeline import pipeline
from jdml.sharding import presets
from tests.support.sharded import assert_trainer_split

X = np.random.default_rng(0).normal(size=(16, 256)).astype(np.float32)


def mlp_on(mesh, **options):
    def loss_fn(w, x):
        return (jnp.tanh(x @ w[0]) @ w[1]).mean()

    weights = [jax.ShapeDtypeStruct(shape, "float32") for shape in ((256, 4096), (4096, 256))]
    return jdml.Trainer(weights, loss_fn, optax.adam(0.1), X, mesh=mesh, **options)


def test_open_sizes_are_planned_around_the_given_ones():
    sizes = {"model": 2, "data": "auto", "fsdp": "auto"}
    assert mlp_on(sizes).mesh.shape == {"data": 4, "fsdp": 1, "model": 2}
    tight = mlp_on(sizes, memory=16e6).mesh.shape
    assert (tight["model"], tight["fsdp"] > 1) == (2, True)
    with pytest.raises(ValueError, match="knows no mesh of 8 devices"):
        mlp_on({"model": 3, "data": "auto"})
    with pytest.raises(ValueError, match="accumulate=7 does not divide the batch size"):
        mlp_on(None, accumulate=7)


@pytest.mark.slow
def test_sharded_experts_give_the_step_of_one_device():
    config = TransformerConfig(num_layers=1, embed_dim=16, mlp_dim=16, head_dim=4, num_experts=4)
    tokens = np.random.default_rng(0).integers(0, 256, (4, 9), np.int32)
    trainer = jdml.Trainer(
        lambda: Transformer(config, rngs=nnx.Rngs(0)),
        lambda model, x: training_loss(model, x[:, :-1], x[:, 1:])[0],
        optax.sgd(0.1),
        tokens,
        mesh={"data": "auto", "expert": 2},
        devices=jax.devices()[:4],
        rules=presets.expert_parallel(presets.data_parallel()),
    )
    assert trainer.verify(tokens)
    assert "expert" in str(trainer.explain().weights)


@pytest.mark.slow
def test_a_pipeline_of_the_users_own_gives_the_step_of_its_layers_in_turn():
    def plain(params):
        first, second = params["layers"]
        return (jnp.tanh(jnp.tanh(X @ params["in"] @ first) @ second) ** 2).mean()

    mesh = jdml.make_mesh({"data": 2, "stage": 2}, devices=jax.devices()[:4])
    pipe = pipeline(
        lambda others, batch, key: batch @ others["in"],
        lambda layer, x, batch, key: jnp.tanh(x @ layer),
        lambda others, x, batch, key: ((x**2).mean(), {}),
        mesh,
        num_layers=2,
        micro_batches=2,
    )
    params = {"in": X.T[:, :8] / 99, "layers": X[:, :8].reshape(2, 8, 8) / 3}
    specs = pipe.specs(jax.tree.map(lambda _: jax.P(), params))
    trainer = jdml.Trainer(pipe.arrange(params), pipe, optax.sgd(1.0), X, mesh=mesh, specs=specs)
    assert trainer.evaluate(X)["loss"] == pytest.approx(float(trainer.step(X)["loss"]), rel=1e-5)
    found, gradients = pipe.restore(trainer.model), jax.grad(plain)(params)
    for name, x in params.items():
        np.testing.assert_allclose(found[name], x - gradients[name], atol=1e-6)
    assert "its own pipeline" in str(trainer.explain())
    assert_trainer_split(trainer)


@pytest.mark.slow
def test_a_pipeline_of_the_users_own_resumes_only_with_its_borders(tmp_path):
    mesh = jdml.make_mesh({"stage": 2}, devices=jax.devices()[:2])
    params = {"layers": np.float32([1, 2, 3])}

    def trainer_with(layers):
        pipe = pipeline(
            lambda others, batch, key: batch,
            lambda layer, x, batch, key: x * layer,
            lambda others, x, batch, key: (x.mean(), {}),
            mesh,
            num_layers=3,
            micro_batches=2,
            layers=layers,
        )
        specs = pipe.specs({"layers": jax.P()})
        return jdml.Trainer(pipe.arrange(params), pipe, optax.sgd(1.0), X, mesh=mesh, specs=specs)

    trainer = trainer_with((2, 1))
    trainer.save(tmp_path)
    assert trainer.restore(tmp_path) == 0
    file, other = trainer.export(tmp_path / "export"), trainer_with((1, 2))
    trainer.load(file)
    for read, source in (other.restore, tmp_path), (other.load, tmp_path), (other.load, file):
        with pytest.raises(ValueError, match=r"\(2, 1\), but the loss has layers=\(1, 2\)"):
            read(source)
