"""A gradient is exchanged exactly if some result of the step depends on it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.sharding import collectives
from tests.custom_step.programs import assert_close, mlp, normal

pytestmark = pytest.mark.slow

BODY, HEAD = WEIGHTS = [normal(128, 128) / 12, normal(128, 16, seed=1) / 12]
BATCH = normal(24, 128, seed=2)
FREEZE_BODY = optax.chain(optax.sgd(1.0), optax.freeze([True, False]))
# The norm depends on the body's gradient too.
CLIP_ALL = optax.chain(optax.clip_by_global_norm(0.01), FREEZE_BODY)


def loss_fn(weights, batch):
    return jnp.mean(mlp(weights, batch) ** 2)


def make_step(tx, grad, in_scan):
    def update(state, batch):
        weights, opt_state = state
        updates, opt_state = tx.update(grad(loss_fn)(weights, batch), opt_state)
        return (optax.apply_updates(weights, updates), opt_state), ()

    def step(weights, opt_state, batch):
        if in_scan:
            return jax.lax.scan(update, (weights, opt_state), batch[None])[0]
        return update((weights, opt_state), batch)[0]

    return step


@pytest.mark.parametrize("in_scan", [False, True])
@pytest.mark.parametrize("plain", [FREEZE_BODY, CLIP_ALL], ids=["frozen", "clipped"])
@pytest.mark.parametrize("exchange", ["codec", "accumulated", "workers"])
def test_a_frozen_gradient_is_sent_only_if_it_matters(exchange, plain, in_scan):
    tx = plain
    options = {"codec": int8(), "accumulate": 2 if exchange == "accumulated" else 1}
    if exchange == "workers":
        tx = optax.chain(mean_gradients("data", error_feedback(int8())), plain)
        options = {"workers": "data"}
    step = jdml.jit(make_step(tx, jdml.grad, in_scan), {"data": 2}, **options)
    state = step.init(lambda: (WEIGHTS, tx.init(WEIGHTS)), BATCH)
    (body, head), _ = step.consensus(step(*state, BATCH))
    (_, expected), _ = make_step(plain, jax.grad, False)(WEIGHTS, plain.init(WEIGHTS), BATCH)
    np.testing.assert_array_equal(body, BODY)
    assert np.linalg.norm(np.asarray(head) - expected) < 0.02 * np.linalg.norm(expected - HEAD)
    sent = total_bytes(collectives(step.lower(*state, BATCH).compile(), step.mesh))
    assert sent == pytest.approx(HEAD.size + BODY.size * (plain is CLIP_ALL), rel=0.05)


def test_a_step_may_discard_all_gradients():
    def evaluate(weights, batch):
        return jdml.value_and_grad(loss_fn)(weights, batch)[0]

    step = jdml.jit(evaluate, {"data": 2}, codec=int8(), accumulate=2)
    np.testing.assert_allclose(step(WEIGHTS, BATCH), loss_fn(WEIGHTS, BATCH), rtol=1e-5)


def test_a_mean_is_sent_if_only_its_derivative_is_used():
    tx = mean_gradients("data")

    def hessian_product(weights, batch, mean=lambda grads: tx.update(grads, tx.init(grads))[0]):
        return jax.jvp(lambda w: mean(jax.grad(loss_fn)(w, batch)), (weights,), (weights,))[1]

    step = jdml.jit(hessian_product, {"data": 2}, workers="data")
    _, head = step(step.init(lambda: WEIGHTS, BATCH), BATCH)
    _, expected = hessian_product(WEIGHTS, BATCH, lambda grads: grads)
    np.testing.assert_allclose(np.asarray(head)[0], expected, atol=1e-6)


@pytest.mark.parametrize("logs_norm", [False, True])
def test_state_that_no_matmul_reads_does_not_undo_tensor_parallelism(logs_norm):
    weights = [normal(256, 512) / 16, normal(512, 256, seed=1) / 16]
    batch = normal(8, 256, seed=2)
    offset = normal(256, seed=3)

    @jax.jit
    def method(weights, moments, batch):
        return loss_fn(weights, batch), optax.tree.norm(moments) if logs_norm else 0.0

    def step(weights, moments, batch):
        grads, norm = jdml.grad(lambda w: method(w, moments, batch + offset), has_aux=True)(weights)
        moments = optax.tree.add(moments, grads)
        return optax.tree.sub(weights, moments), moments, norm

    sharded = jdml.jit(step, {"model": 2})
    results = sharded(weights, weights, batch)
    assert_close(results, step(weights, weights, batch))
    assert all("model" in weight.sharding.spec for weight in results[0])
    assert f"of its {2**19 if logs_norm else 2**18:,} weights" in str(sharded.explain())
