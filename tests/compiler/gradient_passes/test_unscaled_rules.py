"""A loss scale does not change what a custom derivative computes."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.compiler.gradient_passes.unscaled_rules import call_with_unscaled_rules
from jdml.sharding import make_mesh

X = np.random.default_rng(0).standard_normal((16, 8), np.float32)
W = np.random.default_rng(1).standard_normal((2, 8, 8), np.float32) / 3
SCALE = np.float32(2**15)


def with_rule(backward):
    """An identity function whose gradient passes through ``backward``."""
    return jax.custom_gradient(lambda x: (x, backward))


clip = with_rule(lambda g: jnp.clip(g, -2e-3, 2e-3))


@jax.custom_vjp
def add_penalty(x, penalty):
    return x


add_penalty.defvjp(lambda x, _: (x, None), lambda _, g: (g, jnp.float32(0.1)))


def layer(x, w):
    hidden = jnp.tanh(x @ w)
    return add_penalty(clip(hidden), jnp.mean(hidden**2))


def scaled_gradient(loss, x, scale=SCALE):
    def scaled_loss(x, scale):
        return call_with_unscaled_rules(scale, loss, x) * scale

    return jax.jit(jax.grad(scaled_loss))(x, scale)


def on_shards(x, w):
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    return jax.shard_map(clip, mesh=mesh, in_specs=jax.P("data"), out_specs=jax.P("data"))(x @ w)


NESTINGS = {
    "jit": jax.jit(layer),
    "scan": lambda x, w: jax.lax.scan(lambda x, _: (layer(x, w), None), x, length=2)[0],
    "remat": jax.checkpoint(layer),
    "cond": lambda x, w: jax.lax.cond(w.sum() < 1e3, layer, jnp.matmul, x, w),
    "vmap": jax.vmap(layer, (0, None)),
    "shard_map": on_shards,
}


@pytest.mark.quick("scan")
@pytest.mark.parametrize("nesting", NESTINGS)
def test_a_nested_rule_sees_the_true_cotangent(nesting):
    def loss(w):
        return jnp.mean(NESTINGS[nesting](X, w) ** 2)

    expected = jax.jit(jax.grad(loss))(W[0])
    # A power of two causes no rounding, but XLA may fuse the programs differently.
    np.testing.assert_allclose(scaled_gradient(loss, W[0]) / SCALE, expected, atol=1e-7)


@pytest.mark.parametrize(
    "backward",
    [
        lambda g: jnp.clip(g, -1, 1),
        lambda g: jax.lax.cond(g.max() > 1, jnp.sign, jax.nn.relu, g),
        lambda g: g @ jnp.eye(2, dtype=g.dtype),
    ],
    ids=["clip", "cond", "linear"],
)
def test_a_cotangent_in_float16_does_not_underflow(backward):
    def loss(x):
        return 2**-30 * with_rule(backward)(x.astype(jnp.float16)).astype(jnp.float32).sum()

    np.testing.assert_array_equal(scaled_gradient(loss, jnp.ones(2)), 2**-15)


@pytest.mark.parametrize("backward", [lambda g: jnp.clip(g, -1, 1), jnp.nan_to_num])
def test_a_rule_hides_an_overflow_only_without_a_scale(backward):
    def loss(x):
        return 1e5 * with_rule(backward)(x).astype(jnp.float16).astype(jnp.float32).sum()

    assert np.isnan(scaled_gradient(loss, jnp.ones(2))).all()
    assert np.isfinite(scaled_gradient(loss, jnp.ones(2), np.float32(1))).all()


def test_a_linear_rule_is_not_rewritten():
    def loss(x):
        return with_rule(jnp.negative)(x).sum()

    rewritten = jax.grad(lambda x: call_with_unscaled_rules(SCALE, loss, x))
    assert str(jax.make_jaxpr(rewritten)(X)) == str(jax.make_jaxpr(jax.grad(loss))(X))


def scanned_loss(w, x):
    return jnp.mean(jax.lax.scan(lambda x, w: (layer(x, w), None), x, w)[0] ** 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{"mesh": {"data": 2}, "accumulate": 2}, {"mesh": {"fsdp": 2, "model": 2}, "remat": "full"}],
    ids=str,
)
def test_both_entry_points_give_the_gradient_of_one_device(options):
    options = options | {"precision": "float16", "console": Console(quiet=True)}
    trainer = jdml.Trainer(W, scanned_loss, optax.sgd(1.0), X, **options)
    trainer.step(X)
    expected = jax.grad(scanned_loss)(W, X)
    for gradient in (W - trainer.model, jdml.jit(jdml.grad(scanned_loss), **options)(W, X)):
        # float16 rounds to 11 bits.
        assert np.linalg.norm(gradient - expected) < 2e-3 * np.linalg.norm(expected)
