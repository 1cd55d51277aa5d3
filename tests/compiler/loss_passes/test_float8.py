"""``mixed_precision(loss, "float8")`` against hand-written matmuls, and its choice of layers."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml import plan
from jdml.compiler.float8_dot import is_float8_dot
from jdml.rewrite import mixed_precision, remat_blocks
from jdml.tracing.walk import get_shape, walk_equations

E4M3, E5M2 = jnp.float8_e4m3fn, jnp.float8_e5m2


def normal(seed, *shape):
    return np.random.default_rng(seed).normal(size=shape).astype(np.float32)


def in_bfloat16(x):
    return x.astype(jnp.bfloat16).astype(np.float32)


def rounded(x, dtype, axis=None):
    """Rounds to fp8 with one scale along ``axis``."""
    scale = np.abs(x).max(axis, keepdims=True) / float(jnp.finfo(dtype).max)
    return (x / scale).astype(dtype).astype(np.float32) * scale


def relative_error(actual, expected):
    return np.linalg.norm(actual - expected) / np.linalg.norm(expected)


def hidden_layer(weights, x, matmul=jnp.matmul):
    """Returns the result of a layer that has an input layer before it and a head after it."""
    y = matmul(x + weights["bias"], weights["kernel"])
    return y, y @ jnp.broadcast_to(weights["bias"][0], y.shape[-1:])


def make_weights():
    return {"bias": np.zeros(128, np.float32), "kernel": normal(0, 128, 144)}


def apply_layer(weights, x, matmul=jnp.matmul):
    return mixed_precision(hidden_layer, "float8")(weights, x, matmul)[0]


def list_float8_weights(function, *arguments):
    jaxpr = jax.make_jaxpr(function)(*arguments)
    return [get_shape(x.invars[1]) for x in walk_equations(jaxpr) if is_float8_dot(x)]


@pytest.mark.parametrize("matmul", [jnp.matmul, lambda x, w: (w.T @ x.T).T], ids=["xw", "wx"])
def test_the_three_matmuls_equal_hand_written_ones(matmul):
    weights, x, dy = make_weights(), normal(1, 32, 128), normal(2, 32, 144)
    y, pullback = jax.vjp(jax.jit(lambda w, x: apply_layer(w, x, matmul)), weights, x)
    gradients, dx = pullback(dy)
    x, dy = in_bfloat16(x), in_bfloat16(dy)
    kernel = rounded(in_bfloat16(weights["kernel"]), E4M3)
    # bfloat16 rounds the results by 0.2 %. Another format or scale would change them by 3 %.
    assert relative_error(y, rounded(x, E4M3, 1) @ kernel) < 0.01
    assert relative_error(dx, rounded(dy, E5M2, 1) @ kernel.T) < 0.01
    peaks = np.abs(x).max(1, keepdims=True)
    expected = (rounded(x, E4M3, 1) / peaks).T @ rounded(dy * peaks, E5M2)
    assert relative_error(gradients["kernel"], expected) < 0.01


@pytest.mark.parametrize("fillers", [(-1e6, 0), (-1e6, 1e-12), (0, 1e12)], ids=str)
def test_masked_rows_do_not_change_a_weights_gradient(fillers):
    def matmul(x, kernel):  # The rows have two dims, which the operands hold in different orders.
        return jnp.einsum("tbi,io->bto", x, kernel)

    @jax.jit
    def gradient(of_x, of_dy):
        x = jnp.asarray(normal(1, 4, 8, 128)).at[3].set(of_x)
        dy = jnp.asarray(normal(2, 8, 4, 144)).at[:, 3].set(of_dy)
        _, pullback = jax.vjp(lambda weights: apply_layer(weights, x, matmul), make_weights())
        return pullback(dy)[0]["kernel"]

    exact = np.einsum("tbi,bto->io", normal(1, 4, 8, 128)[:3], normal(2, 8, 4, 144)[:, :3])
    # The two bits of e5m2 round by 5 % on average, and the three of e4m3 by half of that.
    assert relative_error(gradient(*np.float32(fillers)), exact) < 0.07


def test_extreme_examples_keep_their_values_and_leave_the_others_alone():
    weights, x = make_weights(), normal(1, 6, 128)
    factors = np.float32([1, 0, 2.0**-110, 2.0**100, np.inf, np.nan])[:, None]
    y, extreme = (np.asarray(apply_layer(weights, inputs)) for inputs in (x, x * factors))
    np.testing.assert_array_equal(extreme[:4], (y * factors)[:4])
    assert not np.isfinite(extreme[4:]).any()
    assert not apply_layer(jax.tree.map(np.zeros_like, weights), x).any()


@pytest.mark.parametrize("reduce", [jnp.sum, jnp.var])  # The gradient of a sum is not mapped.
def test_workers_under_vmap_do_not_share_scales(reduce):
    weights, x = make_weights(), normal(1, 2, 32, 128) * np.float32([1, 1e-9])[:, None, None]
    gradient = jax.grad(lambda weights, x: reduce(apply_layer(weights, x)))
    mapped = jax.jit(jax.vmap(gradient, (None, 0)))(weights, x)
    # With the first worker's scale, the second one's gradient would be zero.
    assert relative_error(mapped["kernel"][1], gradient(weights, x[1])["kernel"]) < 0.1


def test_only_large_hidden_layers_are_in_float8():
    shapes = {
        "input": (256, 128),
        "router": (128, 160),
        "experts": (2, 128, 176),
        "odd": (176, 200),
        "exact": (200, 128),
        "lora_a": (128, 16),
        "lora_b": (16, 192),
        "base": (128, 192),
        "angles": (192, 208),
        "head": (208, 256),
    }

    def loss_fn(w, x):
        x = x @ w["input"]
        gates, _ = jax.lax.top_k(x @ w["router"], 2)
        x = jnp.einsum(
            "be,ebf->bf", gates, jnp.einsum("ebd,edf->ebf", jnp.stack([x, x]), w["experts"])
        )
        x = jnp.matmul(x @ w["odd"], w["exact"], precision="highest")
        x = (x @ x.T) @ x  # as in attention
        x = x @ w["base"] + x @ w["lora_a"] @ w["lora_b"]
        return jnp.sum(jnp.sin(x @ w["angles"]) @ w["head"])

    weights = {name: jnp.zeros(shape) for name, shape in shapes.items()}
    chosen = list_float8_weights(mixed_precision(loss_fn, "float8"), weights, jnp.zeros((128, 256)))
    assert chosen == [shapes["experts"], shapes["base"]]


@pytest.mark.parametrize("whose", ["jax", "jdml"])
def test_a_policy_that_saves_matmuls_saves_those_in_float8(whose):
    def layer(x, kernel):
        return jnp.tanh(x @ kernel), None

    def loss_fn(weights, x):
        policy = jax.checkpoint_policies.dots_saveable
        body = jax.checkpoint(layer, policy=policy) if whose == "jax" else layer
        return jax.lax.scan(body, x + weights["bias"], weights["kernels"])[0].sum()

    rewritten = mixed_precision(loss_fn, "float8")
    if whose == "jdml":
        rewritten = remat_blocks(rewritten, 1.0, policy="dots")
    weights = {"bias": jnp.zeros(128), "kernels": jnp.zeros((3, 128, 128))}
    assert len(list_float8_weights(jax.grad(rewritten), weights, jnp.zeros((16, 128)))) == 3


def test_the_planner_expects_faster_matmuls_and_smaller_gathers():
    def loss_fn(weights, x, key):
        x, _ = jax.lax.scan(lambda x, kernel: (x @ kernel, None), x, weights)
        return x.sum(), {}

    weights, x = (jax.ShapeDtypeStruct(x, "float32") for x in ((4, 1024, 1024), (2**16, 1024)))
    predictions = []
    for precision in ("bfloat16", "float8"):
        case = plan.LossCase(
            mixed_precision(loss_fn, precision), weights, x, plan.parse_topology("h100:8")
        )
        predictions.append(case.predict(plan.Layout(fsdp=8)))
    wide, narrow = predictions
    assert wide.compute_seconds / narrow.compute_seconds == pytest.approx(1.8)
    # Two gathers of one byte and a reduce-scatter of two replace three transfers of two bytes.
    assert narrow.exchanges[0].sent_bytes / wide.exchanges[0].sent_bytes == pytest.approx(4 / 6)
