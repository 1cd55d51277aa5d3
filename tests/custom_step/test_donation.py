"""The advice to donate names the arguments that a step updates, and none that it only reads."""

import re

import jax
import optax
import pytest

import jdml

pytestmark = pytest.mark.slow

W = {"kernel": jax.ShapeDtypeStruct((8192, 8192), "float32")}  # large enough for a message
X = jax.ShapeDtypeStruct((8, 8192), "float32")


def gradient(w, x, grad=jdml.grad, decay=0):
    return grad(lambda w: ((x @ w["kernel"]) ** 2).mean() + decay * optax.tree.norm(w) ** 2)(w)


def add(first, factor, second):
    return optax.tree.add_scale(first, factor, second)


# Steps of (w, other, x), and the positions that they update.
STEPS = {
    "gradient": (lambda w, _, x: gradient(w, x), None),
    "plain gradient": (lambda w, _, x: gradient(w, x, jax.grad, decay=1), None),
    "decayed gradient": (lambda w, _, x: add(gradient(w, x), 0.01, w), None),
    "sum of gradients": (lambda w, total, x: add(total, 1, gradient(w, x)), None),
    "average": (lambda w, ema, x: optax.incremental_update(w, ema, 0.01), None),
    "update": (lambda w, _, x: add(w, -0.1, gradient(w, x)), "(0,)"),
    "update and gradient": (lambda w, _, x: (add(w, -0.1, g := gradient(w, x)), g), "(0,)"),
    "update and average": (
        lambda w, ema, x: (add(w, -0.1, gradient(w, x)), optax.incremental_update(w, ema, 0.01)),
        "(0, 1)",
    ),
}


@pytest.mark.parametrize("name", STEPS)
def test_only_updated_arguments_are_advised(name):
    function, expected = STEPS[name]
    with pytest.raises(ValueError, match=r"100\.00 MB") as error:
        jdml.jit(function, {"data": 1}, memory=1e8).lower(W, W, X)
    found = re.search(r"donate_argnums=(\(.*?\))", str(error.value))
    assert (found and found[1]) == expected
