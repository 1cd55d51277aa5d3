"""``find_nan`` names the line that is marked as the culprit."""

import functools
import linecache

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.aggregate import average_params
from jdml.train import NotFiniteError
from jdml.train.running import history
from tests.trainer.small_models import trainer_of

slow = functools.partial(pytest.param, marks=pytest.mark.slow)
X = np.tile(np.float32([-1, 0, 1, 2]), (4, 1))
WEIGHTS = {"w": np.ones(4, np.float32)}


def assert_culprit(report):
    file, _, number = report.line.rpartition(":")
    assert number, report
    assert "# culprit" in linecache.getline(file, int(number)), report


def after_a_discarded_nan(x):
    harmless = jnp.log(x)
    wrong = jnp.log(1.5 - x)  # culprit
    return jnp.where(x > 0, harmless + wrong, 0)


def overflow_beside_a_mask(x):
    mask = jnp.where(x > 0, 0, -jnp.inf)
    scores = jnp.exp(50 * x)  # culprit
    return jax.nn.softmax(scores + mask) @ x.T


def norm_at_zero_in_a_scan(x):
    @jax.checkpoint
    def layer(x, shift):
        size = jnp.linalg.norm(x + 5, axis=0)
        size += jnp.linalg.norm(x + shift, axis=0)  # culprit
        return x, size

    return jax.lax.scan(layer, x, jnp.float32([3, 0, 3]))[1]


def where_trap_in_a_branch(x):
    def root(x):
        roots = jnp.sqrt(x - 0.5)  # culprit
        return jnp.where(x > 0.5, roots, 0)

    return jax.lax.cond(x.sum() > 0, root, jnp.sin, x)


def custom_derivative(x):
    def backward(x, g):
        return (g / x,)  # culprit

    identity = jax.custom_vjp(lambda x: x)
    identity.defvjp(lambda x: (x, x), backward)
    return identity(x)


def in_a_mapped_loop(x):
    def body(x):
        return jnp.arccos(x)  # culprit

    loop = jax.vmap(lambda x: jax.lax.while_loop(lambda x: x > 1, body, x))
    return x[0] * loop(jax.lax.stop_gradient(x[0]))


def label_out_of_bounds(x):
    first = optax.softmax_cross_entropy_with_integer_labels(x, jnp.arange(4))
    return first + optax.softmax_cross_entropy_with_integer_labels(x, jnp.full(4, 4))  # culprit


@pytest.mark.parametrize(
    "function",
    [
        after_a_discarded_nan,
        norm_at_zero_in_a_scan,
        slow(overflow_beside_a_mask),
        slow(where_trap_in_a_branch),
        slow(custom_derivative),
        slow(in_a_mapped_loop),
        slow(label_out_of_bounds),
    ],
)
def test_the_line_is_named(function):
    trainer = trainer_of(WEIGHTS, lambda w, x: function(w["w"] * x).mean(), batch=X)
    assert_culprit(trainer.find_nan(X))


def falling(weights, x):
    """The weight falls by 0.3 in each step, so that it is negative in step 5."""
    logs = jnp.log(weights["w"])  # culprit
    return jnp.sum(weights["w"] * (1 + 0 * logs)) + x.mean()


@pytest.mark.parametrize("is_local", [False, slow(True)])
def test_a_loop_may_go_on_after_its_weights_are_destroyed(monkeypatch, is_local):
    monkeypatch.setattr(history, "MIN_COPY_INTERVAL", 3)
    monkeypatch.setattr(history, "MAX_STEPS", 4)
    tx = optax.chain(optax.sgd(0.3), *[average_params("data", every=2)] * is_local)
    trainer = trainer_of(WEIGHTS, falling, tx, X, local_steps=is_local)
    with pytest.raises(ValueError, match="no step has been taken; pass a batch"):
        trainer.find_nan()
    for _ in range(12):
        trainer.step(X)
    assert_culprit(report := trainer.find_nan())
    assert str(report).startswith("in step 5, the loss is not finite")


@pytest.mark.slow
def test_a_state_too_large_to_copy_is_found_again_from_its_checkpoint(monkeypatch, tmp_path):
    monkeypatch.setattr(history, "MAX_BYTES", 1000)
    trainer = trainer_of({"w": np.ones(256, np.float32)}, falling, optax.sgd(0.3), X)
    with pytest.raises(NotFiniteError, match="find_nan"):
        trainer.fit([X], tmp_path, 9, save_every=3)
    assert_culprit(trainer.find_nan())
    assert not trainer.find_nan(X)
    assert "the batch holds a NaN" in str(trainer.find_nan(X * np.nan))
    np.testing.assert_allclose(trainer.model["w"], 0.1, rtol=1e-5)
    with jax.debug_nans(True), pytest.raises(FloatingPointError, match="# culprit"):
        trainer.fit([X], tmp_path, 9)
    np.testing.assert_allclose(trainer.model["w"], -0.2, rtol=1e-5)


@pytest.mark.slow
def test_the_optimizer_or_the_weights_may_be_to_blame():
    def loss_fn(weights, x):
        return jnp.mean(weights["w"] * x)

    trainer = trainer_of(WEIGHTS, loss_fn, optax.adam(0.1, eps=0.0), X)
    trainer.step(X)
    assert "the optimizer's update of 'params/w'" in str(trainer.find_nan())
    trainer = trainer_of({"w": WEIGHTS["w"] * np.nan}, loss_fn, batch=X)
    assert "the weight 'w' holds a NaN" in str(trainer.find_nan(X))
