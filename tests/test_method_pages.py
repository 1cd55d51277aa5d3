"""Every method has a page in the table of methods, and its code works."""

import functools
import importlib
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.aggregate import mean_gradients
from jdml.sharding import make_mesh
from jdml.train import make_step

DOCS = Path(__file__).parent.parent / "docs"
PAGES = {page.stem: page.read_text("utf-8") for page in sorted(DOCS.glob("methods/*.md"))}

ADAMW, SGD, MOMENTUM = optax.adamw(3e-4), optax.sgd(3e-4), optax.sgd(1e-4, momentum=0.9)
COMPRESSED = {"all-reduce": ADAMW, "error-feedback": SGD, "power-sgd": MOMENTUM}
"""The examples that are trained, with their optimizers; tests/references has every method."""


def run_example(name):
    names = {}
    for code in re.findall(r"```python\n(.*?)```", PAGES[name], re.DOTALL):
        exec(compile(code, name, "exec"), names)
    return names


@functools.cache
def perceptron():
    rngs = nnx.Rngs(jax.random.key(0))
    layers = nnx.Linear(8, 4096, rngs=rngs), nnx.Linear(4096, 1, rngs=rngs)
    return [jax.device_get(nnx.to_pure_dict(nnx.state(layer))) for layer in layers]


def losses(tx, num_steps=100):
    """The losses of a wide perceptron, on two workers."""

    def loss_fn(params, x, key):
        first, last = params
        hidden = jax.nn.relu(x @ first["kernel"] + first["bias"])
        return jnp.mean((hidden @ last["kernel"] + last["bias"] - jnp.sin(x[:, :1])) ** 2), {}

    init_state, step = make_step(loss_fn, tx, make_mesh({"data": 2}, devices=jax.devices()[:2]))
    state, x = init_state(perceptron(), 0), jax.random.normal(jax.random.key(1), (64, 8))
    found = []
    for _ in range(num_steps):
        state, metrics = step(state, x)
        found.append(float(metrics["loss"]))
    return np.array(found)


@functools.cache
def exact_losses(optimizer, num_steps):
    return losses(optax.chain(mean_gradients("data"), optimizer), num_steps)


def test_pages_are_linked_and_name_functions_that_exist():
    linked = set(re.findall(r"\(methods/([\w-]+)\.md\)", (DOCS / "methods.md").read_text("utf-8")))
    assert set(PAGES) == linked
    for name, text in PAGES.items():
        rows = dict(re.findall(r"^\| ([^|]+) \| ([^|]+)", text, re.MULTILINE))
        for package, function in re.findall(r"`([\w.]+)\.(\w+)`", rows["API"]):
            assert function in importlib.import_module(package).__all__, name


@pytest.mark.slow
def test_the_other_examples_run():
    for name in PAGES.keys() - COMPRESSED.keys():
        run_example(name)


@pytest.mark.slow
@pytest.mark.parametrize("name", COMPRESSED)
def test_an_example_with_compression_trains_like_exact_gradients(name):
    """The noise of unbiased codecs doubles the loss; a wrong optimizer costs a factor of 30."""
    # The sparse codecs, which go with SGD, are slow to select.
    num_steps = 50 if COMPRESSED[name] is SGD else 100
    found = losses(run_example(name)["tx"], num_steps)
    exact = exact_losses(COMPRESSED[name], num_steps)
    assert exact[-1] < 0.1 * exact[0]
    assert found[-10:].mean() < 3 * exact[-10:].mean()
