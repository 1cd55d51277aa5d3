"""A deep Python loop gets one message that points to a scan, before its step compiles."""

import io

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml

pytestmark = pytest.mark.slow

X, WEIGHTS = np.ones((16, 4), np.float32), [np.eye(4, dtype=np.float32) + i for i in range(12)]


@pytest.fixture
def console(monkeypatch):
    monkeypatch.setattr(
        "jdml.compiler.reports.unrolled_layers._MANY_MATMULS_ON_CPUS", 30
    )  # ten layers
    output, compile_step = io.StringIO(), jax.stages.Lowered.compile

    def compile_after_advice(*args, **kwargs):
        assert "nnx.scan" in output.getvalue()
        return compile_step(*args, **kwargs)

    monkeypatch.setattr("jax.stages.Lowered.compile", compile_after_advice)
    return Console(file=output, width=1000)


def looped(weights, x):
    for w in weights:
        x = jnp.tanh(x @ w)
    return x.mean()


def scanned(weights, x):
    return jax.lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, jnp.stack(weights))[0].mean()


@pytest.mark.parametrize(
    ("loss", "depth", "axis", "count"),
    [
        (looped, 12, "data", 1),
        (jax.jit(looped), 12, "data", 1),
        (looped, 9, "data", 0),
        (scanned, 12, "data", 0),
        (looped, 12, "stage", 0),
    ],
)
def test_the_trainer_advises_only_for_a_deep_loop(console, loss, depth, axis, count):
    jdml.Trainer(WEIGHTS[:depth], loss, optax.sgd(0.1), X, mesh={axis: 2}, console=console)
    assert console.file.getvalue().count(f"layers {depth} times; to compile it once") == count


@pytest.mark.parametrize("library", [jdml, jax])
def test_a_custom_step_advises_once_for_all_shapes(console, library):
    def step(weights, x):
        _, grads = library.value_and_grad(looped)(weights, x)
        return jax.tree.map(jnp.subtract, weights, grads)

    jitted = jdml.jit(step, mesh={"data": 2}, console=console)
    for x in (X, X[:8]):
        jitted.lower(WEIGHTS, x)
    assert console.file.getvalue().count("nnx.scan") == 1
