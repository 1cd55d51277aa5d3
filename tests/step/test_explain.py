"""``explain`` reads the same facts from the step of either entry point."""

import re

import jax
import jax.numpy as jnp
import optax
import pytest

from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from tests.custom_step.programs import normal
from tests.step.verify.entry_points import SGD, in_both_entry_points, prepare

pytestmark = [pytest.mark.slow, in_both_entry_points]

WEIGHTS = {"kernel": normal(256, 8), "bias": normal(8)}
X = normal(16, 256)

clipped = jax.custom_vjp(lambda weight: weight)
clipped.defvjp(lambda weight: (weight, None), lambda _, gradient: (gradient.clip(-1, 1),))


def mean_square(weights, x):
    return jnp.mean((x @ weights["kernel"] + weights["bias"]) ** 2)


def explain_with_codec(entry_point, loss_fn):
    options = {"codec": int8()}
    if entry_point == "Trainer":
        options = {"optimizer": optax.chain(mean_gradients("data", int8()), SGD)}
    subject = prepare(entry_point, WEIGHTS, loss_fn, X, mesh={"data": 4}, **options)
    return "\n".join(subject.explain().lines)


def test_it_counts_the_weights_the_examples_and_the_traffic(entry_point):
    report = "\n".join(prepare(entry_point, WEIGHTS, mean_square, X).explain().lines)
    assert "trains 2,056 of its 2,056 weights, on 16 examples in 2 shards" in report
    # Between two devices, an all-reduce sends each float once.
    assert re.search(r"a device sends up to 8\.2\d kB over data", report)


def test_it_names_exact_gradients_and_counts_what_the_loss_sends(entry_point):
    def loss_fn(weights, x):
        return mean_square(weights | {"kernel": clipped(weights["kernel"])}, x)

    plain = explain_with_codec(entry_point, mean_square)
    assert "exactly" not in plain
    assert not re.search(r"[kM]B for the loss", plain)
    ruled = explain_with_codec(entry_point, loss_fn)
    assert "sum the gradients of kernel exactly" in ruled
    assert "about 12.29" in ruled  # kB: an all-reduce sends 2 × 3/4 of 256 × 8 floats
