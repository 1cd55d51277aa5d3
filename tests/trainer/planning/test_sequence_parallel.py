"""With a ``model`` axis the residual stream is sharded, and the gradient is that of one device."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.compiler.analysis.trace import trace_graph
from jdml.compiler.gradient_passes.auto_sharding.residual_stream import ResidualStreams
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import choose_weight_sharding
from tests.support.random_weights import normal

DEPTH, WIDTH, HIDDEN = 6, 8, 32
LAYERS = {
    "scale": 1 + normal(0, (DEPTH, WIDTH)) / 8,
    "up": normal(1, (DEPTH, WIDTH, HIDDEN)) / 4,
    "down": normal(2, (DEPTH, HIDDEN, WIDTH)) / 8,
}


def residual_loss(mix=lambda x: x):
    def layer(x, w):
        normed = jax.nn.standardize(mix(x)) * jnp.broadcast_to(w["scale"], x.shape)
        return x + jnp.tanh(normed @ w["up"]) @ w["down"], None

    return lambda layers, x: jnp.mean(jax.lax.scan(layer, x, layers)[0][:, 1:] ** 2)


def recurrence(x):
    return jax.lax.scan(lambda h, x: (h / 2 + x,) * 2, x[:, 0], x.swapaxes(0, 1))[1].swapaxes(0, 1)


def replicated(x):
    mesh = jdml.make_mesh({"data": 2, "model": 4})
    return jax.lax.with_sharding_constraint(x, jax.NamedSharding(mesh, jax.P()))


@pytest.mark.parametrize(
    ("tokens", "mix", "dim"),
    [
        ((8, 256), lambda x: x, 1),
        ((1, 16), lambda x: x, 1),
        ((8, 197), lambda x: x, 0),
        ((2048,), lambda x: x, 0),
        ((8, 256), lambda x: x.cumsum(1), 0),
        ((8, 256), recurrence, 0),
        ((2, 1024), recurrence, None),
        ((32,), lambda x: x, None),
        ((8, 256), replicated, None),
    ],
)
def test_the_sequence_is_preferred_to_the_batch(tokens, mix, dim):
    graph = trace_graph(residual_loss(mix), LAYERS, np.zeros((*tokens, WIDTH), "float32")).graph
    roles = choose_weight_sharding(graph, {"model": 4}).get_dim_roles
    streams = ResidualStreams(graph, lambda x: "model" in roles(x), 4)
    assert [streams.find_sharded_dim(op.result) for op in graph.matmuls] == [None, dim]


def assert_one_devices_step(trained, x):
    gradients = jax.jit(jax.grad(residual_loss()))(LAYERS, x)
    for name, gradient in gradients.items():
        # Weights of about 1 round by 1e-7; the gradients are about 0.1.
        np.testing.assert_allclose(trained[name], LAYERS[name] - gradient, atol=2e-6)


def assert_keeps_only(compiled, rows, length):
    """The backward pass keeps the layers' inputs with this many tokens per device."""
    assert f"f32[{DEPTH},{rows},{length},{WIDTH}]" in compiled.as_text()
    # The skip connections do not slice a gathered array, of which `fit` would warn.
    assert not jdml.sharding.full_gathers(compiled, min_bytes=4 * rows * length * WIDTH)


# The batch's tokens, the Trainer's arguments, and the tokens that a device keeps.
CASES = {
    "one row": ((1, 24), {"mesh": {"model": 8}}, (1, 3)),
    "three axes": ((8, 48), {"mesh": {"data": 2, "fsdp": 2, "model": 2}}, (2, 24)),
    "odd length": ((32, 197), {"mesh": {"data": 2, "model": 4}, "accumulate": 2}, (2, 197)),
    "workers": ((8, 48), {"mesh": {"data": 2, "model": 4}}, (4, 12)),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_the_trainer_keeps_a_share_of_the_stream(case, small_weights_sharded):
    tokens, options, kept = CASES[case]
    x = np.asarray(normal(3, (*tokens, WIDTH)))
    optimizer = optax.chain(*[mean_gradients("data")] * (case == "workers"), optax.sgd(1.0))
    options = {"remat": "full", "console": Console(quiet=True), **options}
    trainer = jdml.Trainer(LAYERS, residual_loss(), optimizer, x, **options)
    trainer.step(x)
    assert_one_devices_step(trainer.model, x)
    assert_keeps_only(trainer.lower().compile(), *kept)


def test_a_custom_step_keeps_a_share_of_the_stream():
    @jdml.jit(mesh={"data": 2, "model": 4}, remat="full")
    def step(layers, x):
        return jax.tree.map(
            jnp.subtract, layers, jdml.value_and_grad(residual_loss())(layers, x)[1]
        )

    x = np.asarray(normal(3, (8, 48, WIDTH)))
    assert_one_devices_step(step(LAYERS, x), x)
    assert_keeps_only(step.lower(LAYERS, x).compile(), 4, 12)


@pytest.mark.slow
def test_a_pipeline_sends_a_share_of_the_stream():
    x, mesh = np.asarray(normal(3, (8, 48, WIDTH))), {"stage": 2, "model": 4}
    options = {"mesh": mesh, "console": Console(quiet=True)}
    trainer = jdml.Trainer(LAYERS, residual_loss(), optax.sgd(1.0), x, **options)
    trainer.step(x)
    assert_one_devices_step(trainer.model, x)
    listed = jdml.sharding.collectives(trainer.lower().compile(), trainer.mesh)
    assert max(c.payload_bytes for c in listed if c.kind == "collective-permute") == x[0].nbytes / 4
