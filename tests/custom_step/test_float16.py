"""``precision="float16"`` gives a custom step the float32 gradient, whatever its magnitude."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml.communicate.codecs import int8
from jdml.sharding import bytes_per_axis, collectives

X = np.random.default_rng(0).standard_normal((16, 64), np.float32)
W = list(np.random.default_rng(1).standard_normal((2, 64, 64), np.float32) / 8)

# Relative errors. float16 rounds to 11 bits and bfloat16 to 8, and the two ranges do not overlap.
FLOAT16_ERROR = 1.5e-3
BFLOAT16_ERROR = 2e-2


def jit(function, mesh=None, precision="float16", **options):
    console = Console(quiet=True)
    return jdml.jit(function, mesh or {"data": 2}, precision=precision, console=console, **options)


def loss_fn(w, x, factor):
    return factor * jnp.mean((jnp.tanh(x @ w[0]) @ w[1]) ** 2)


def linear_loss(w, x, factor):
    return factor * jnp.mean((x @ w[0] @ w[1]) ** 2)


def measure_error(actual, expected):
    actual, expected = (np.asarray(x, np.float64) for x in (actual, expected))
    return np.linalg.norm(actual - expected) / np.linalg.norm(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, id="data"),
        pytest.param({"mesh": {"fsdp": 2, "model": 2}, "remat": "full"}, id="fsdp-remat"),
        pytest.param({"accumulate": 2, "zero": 3}, id="accumulate-zero"),
        pytest.param({"accumulate": 2, "loss_per_part": True}, id="parts"),
    ],
)
def test_tiny_and_huge_gradients_are_computed_in_float16(options):
    step = jit(jdml.value_and_grad(loss_fn), **options)
    for factor in np.float32([1e-20, 1e-9, 1, 1e3, 1e6]):
        loss, grads = step(W, X, factor)
        expected_loss, expected = jax.value_and_grad(loss_fn)(W, X, factor)
        np.testing.assert_allclose(loss, expected_loss, rtol=FLOAT16_ERROR)
        assert measure_error(grads, expected) < FLOAT16_ERROR, factor


@pytest.mark.slow
def test_what_no_scale_can_fit_is_computed_in_bfloat16():
    step = jit(jdml.grad(linear_loss))
    for x, factor in [(X * 1e5, 1e-10), (X, 1e20)]:
        error = measure_error(step(W, x, factor), jax.grad(linear_loss)(W, x, factor))
        assert FLOAT16_ERROR < error < BFLOAT16_ERROR
    assert not np.any(step(W, X, 0.0))
    assert np.isnan(step(W, X * np.nan, 1.0)).all()
    with jax.debug_nans():
        step(W, X * 1e5, 1e-10)
        with pytest.raises(FloatingPointError, match="the argument x"):
            step(W, X * np.nan, 1.0)


@pytest.mark.slow
@pytest.mark.parametrize(("option", "axis"), [("codec", "data"), ("fsdp_codec", "fsdp")])
def test_a_codec_hides_no_overflow(option, axis):
    step = jit(jdml.grad(linear_loss), {axis: 2}, **{option: int8()})
    for x, factor in [(X, 1e-9), (X, 1e3), (X * 1e5, 1e-10)]:
        assert measure_error(step(W, x, factor), jax.grad(linear_loss)(W, x, factor)) < 3e-2


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [{"data": 2}, {"data": 2, "fsdp": 2}], ids=str)
def test_all_workers_repeat_a_gradient_if_one_overflows(mesh):
    def averaged_loss(w, x):
        return jax.lax.pmean(linear_loss(w, x, 1.0), "data")

    def train_step(w, x):
        grads = jax.lax.pmean(jdml.grad(averaged_loss)(w, x), "data")
        return jax.tree.map(jnp.subtract, w, grads)

    x = np.concatenate([X[:8], 100 * X[8:]])
    step = jit(train_step, mesh, workers="data")
    (w,) = step.init(lambda: (W,), x)
    grads = np.subtract(W, np.asarray(step(w, x))[:, 0])
    assert measure_error(grads, jax.grad(linear_loss)(W, x, 1.0)) < FLOAT16_ERROR


def test_a_gradient_that_only_some_workers_take_is_refused():
    def train_step(w, x):
        return jax.lax.cond(x.sum() > 0, lambda: jdml.grad(loss_fn)(w, x, 1.0), lambda: w)

    with pytest.raises(ValueError, match="some workers could skip a collective"):
        jit(train_step, workers="data", separate_models=True).init(lambda: (W,), X)


def create():
    rngs = nnx.Rngs(0)
    layers = nnx.Linear(64, 64, use_bias=False, rngs=rngs), nnx.BatchNorm(64, rngs=rngs)
    model = nnx.Sequential(*layers, nnx.Dropout(0.5, rngs=rngs))
    return model, nnx.Optimizer(model, optax.sgd(1e-5, momentum=0.9), wrt=nnx.Param)


def train_step(model, optimizer, x):
    optimizer.update(model, jdml.grad(lambda model: 1e4 * jnp.mean((model(x) - x) ** 2))(model))


@pytest.mark.slow
def test_a_repeated_gradient_updates_the_state_once_and_a_run_resumes(tmp_path):
    expected = create()
    with jdml.train.Checkpointer(tmp_path) as saver:
        for precision in ("float16", None, "float16"):
            step = jit(train_step, precision=precision, donate_argnums=(0, 1))
            state, _, done = step.restore(saver, create, X)
            step(*state, X)
            saver.save(done + 1, state)
            train_step(*expected, X)
    assert step.verify(*state, X)
    assert "repeated with another loss scale" in str(step.explain(*state, X))
    numbers = (nnx.state(x[0], nnx.Not(nnx.RngKey)) for x in (state, expected))
    for actual, wanted in zip(*map(jax.tree.leaves, numbers), strict=True):
        assert measure_error(actual, wanted) < FLOAT16_ERROR


@pytest.mark.slow
def test_a_network_outside_of_the_loss_cannot_overflow():
    def train_step(w, teacher, x):
        def rollout(x, _):
            return jax.nn.relu(x @ teacher[0]) @ teacher[1], None

        targets, _ = jax.lax.scan(rollout, 1e6 * x, length=2)
        return jdml.grad(loss_fn)(w, targets / 1e6, 1.0)

    assert measure_error(jit(train_step)(W, W, X), train_step(W, W, X)) < FLOAT16_ERROR


@pytest.mark.slow
def test_the_reported_traffic_is_that_of_one_attempt():
    def count_bytes(precision):
        step = jit(jdml.grad(loss_fn), precision=precision)
        found = collectives(step.lower(W, X, 1.0).compile(), step.mesh)
        return sum(bytes_per_axis(found).values())

    assert count_bytes("float16") <= 1.01 * count_bytes(None)
