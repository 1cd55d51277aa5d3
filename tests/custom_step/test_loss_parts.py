"""With ``loss_per_part=True``, a custom step gives the result of a loop over its micro-batches."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import bf16
from jdml.sharding import collectives

X = np.random.default_rng(0).standard_normal((16, 64), np.float32)
W = np.random.default_rng(1).standard_normal((64, 64), np.float32) / 8


def jit(function, mesh=None, **options):
    options = {"accumulate": 2, "loss_per_part": True, "console": Console(quiet=True), **options}
    return jdml.jit(function, mesh or {"data": 2}, **options)


def assert_close(actual, expected, tolerance=1e-5):
    """The default tolerance allows for float32 sums in another order."""
    for array, wanted in zip(jax.tree.leaves(actual), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(np.asarray(array), wanted, atol=tolerance)


def centered_loss(w, x):
    hidden = x @ w
    return jnp.mean(jnp.tanh(hidden - hidden.mean(0)) ** 2)


def average_gradients(parts):
    return np.mean([jax.grad(centered_loss)(W, part) for part in parts], axis=0)


def create():
    rngs = nnx.Rngs(0)
    layers = nnx.Linear(64, 64, rngs=rngs), nnx.BatchNorm(64, momentum=0.5, rngs=rngs)
    model = nnx.Sequential(*layers, nnx.Dropout(0.5, rngs=rngs))
    return model, nnx.Optimizer(model, optax.sgd(0.1, momentum=0.9), wrt=nnx.Param)


def nnx_loss(model, x):
    y = model(x)
    return jnp.mean((y - x) ** 2), {"predictions": y.argmax(-1), "largest": y.max()}


def nnx_step(model, optimizer, x):
    results, grads = jdml.value_and_grad(nnx_loss, has_aux=True)(model, x)
    optimizer.update(model, grads)
    return results


def nnx_loop(model, optimizer, x):
    parts = [nnx.value_and_grad(nnx_loss, has_aux=True)(model, x[i::2]) for i in range(2)]
    (loss, aux), grads = jax.tree.map(lambda *arrays: sum(arrays) / 2, *parts)
    optimizer.update(model, grads)
    aux["predictions"] = np.stack([aux["predictions"] for (_, aux), _ in parts], 1).ravel()
    return loss, aux


def get_numbers(state):
    return nnx.state(state, nnx.Not(nnx.RngKey))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "tolerance"),
    [
        ({}, 1e-5),
        ({"mesh": {"fsdp": 2, "model": 2}, "remat": "full"}, 1e-5),
        ({"zero": 1, "optimizer_memory": "pinned_host"}, 1e-5),
        ({"codec": bf16()}, 2e-2),  # It rounds to 8 bits.
    ],
    ids=["data", "fsdp-remat", "zero-offload", "codec"],
)
def test_statistics_and_dropout_advance_from_part_to_part(options, tolerance):
    step = jit(nnx_step, **options)
    state, expected = create(), create()
    for _ in range(2):
        assert_close(step(*state, X), nnx_loop(*expected, X), tolerance)
    assert_close(get_numbers(state), get_numbers(expected), tolerance)


@pytest.mark.slow
def test_a_run_is_verified_saved_and_resumed(tmp_path):
    expected = create()
    with jdml.train.Checkpointer(tmp_path) as saver:
        for mesh in ({"data": 2}, {"fsdp": 4}):
            step = jit(nnx_step, mesh, donate_argnums=(0, 1))
            state, _, done = step.restore(saver, create, X)
            step(*state, X)
            saver.save(done + 1, state)
            nnx_loop(*expected, X)
    assert step.verify(*state, X)
    assert "each with a separate loss" in str(step.explain(*state, X))
    assert_close(get_numbers(state), get_numbers(expected))


def test_only_the_loss_is_divided_and_the_gradients_are_summed_once():
    def train_step(w, x):
        return jdml.grad(centered_loss)(w, x / x.std(0))

    step = jit(train_step, accumulate=4)
    scaled = X / X.std(0)
    assert_close(step(W, X), average_gradients(scaled[i::4] for i in range(4)))
    found = collectives(step.lower(W, X).compile(), step.mesh)
    assert [x.count for x in found if x.sent_bytes >= W.nbytes] == [1]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"codec": bf16()}], ids=["exact", "codec"])
def test_a_short_batch_keeps_the_number_of_parts(options):
    step = jit(jdml.grad(centered_loss), {"data": 4}, **options)
    step(W, X)
    assert_close(step(W, X[:12]), average_gradients([X[:12:2], X[1:12:2]]), 1e-4)
    with pytest.raises(ValueError, match="7 examples, which do not form 2 equal micro-batches"):
        step(W, X[:7])


@pytest.mark.slow
def test_a_loss_in_a_scan_and_a_ref_are_divided_too():
    def train_step(w, total, xs):
        def loss_fn(w, x):
            total[...] = total[...] / 2 + x.mean(0)
            return centered_loss(w, x)

        return jax.lax.scan(lambda w, x: (w, jdml.grad(loss_fn)(w, x)), w, xs)[1]

    total = jax.new_ref(jnp.zeros(64))
    grads = jit(train_step)(W, total, X.reshape(2, 8, 64))
    parts = [X[0:8:2], X[1:8:2], X[8::2], X[9::2]]
    assert_close(grads, np.stack([average_gradients(parts[:2]), average_gradients(parts[2:])]))
    assert_close(total[...], sum(part.mean(0) / 2 ** (3 - i) for i, part in enumerate(parts)))


@pytest.mark.slow
def test_each_worker_divides_its_own_batch():
    optimizer = optax.chain(mean_gradients("data"), optax.sgd(1.0))

    def train_step(w, opt_state, x):
        updates, opt_state = optimizer.update(jdml.grad(centered_loss)(w, x), opt_state)
        return w + updates, opt_state

    step = jit(train_step, {"data": 2, "fsdp": 2}, workers="data")
    state = step.init(lambda: (W, optimizer.init(W)), X)
    assert step.verify(*state, X)
    parts = [X[0:8:2], X[1:8:2], X[8::2], X[9::2]]
    assert_close(step(*state, X)[0][0], W - average_gradients(parts))


@pytest.mark.slow
@pytest.mark.parametrize("make_key", [jax.random.key, jax.random.PRNGKey])
@pytest.mark.parametrize("workers", [None, "data"])
def test_no_two_parts_draw_the_same_numbers(make_key, workers):
    def loss_fn(w, x, key):
        noise = jax.random.normal(key, x.shape)
        return centered_loss(w, x + noise), noise

    def train_step(w, x, key):
        grads, noise = jdml.grad(loss_fn, has_aux=True)(w, x, key)
        return w - grads, noise

    step = jit(train_step, workers=workers, separate_models=bool(workers))
    (w,) = step.init(lambda: (W,), X, make_key(0))
    _, noise = step(w, X, make_key(0))
    assert len(np.unique(np.asarray(noise)[..., 0])) == len(X)


REFUSED = {
    "cannot be averaged": lambda w, x: (centered_loss(w, x), (x > 0).sum()),
    "cannot be joined": lambda w, x: (centered_loss(w, x), x @ x.T),
    "fails on so few examples": lambda w, x: (centered_loss(w, x * X), ()),
}


@pytest.mark.parametrize("message", REFUSED)
def test_a_loss_that_has_no_parts_is_refused(message):
    with pytest.raises(ValueError, match=f"loss_per_part=True .* {message}"):
        jit(jdml.grad(REFUSED[message], has_aux=True))(W, X)


def test_the_option_needs_a_number_of_parts():
    with pytest.raises(ValueError, match="loss_per_part=True needs the parts"):
        jit(nnx_step, accumulate="auto")
    with pytest.raises(ValueError, match="loss_per_part=True, a pipeline's result depends on"):
        jit(jdml.grad(centered_loss), {"stage": 2})(W, X)
