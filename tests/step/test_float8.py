"""``precision="float8"`` in both entry points, against a plain loop in float32."""

import re
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import average_params, mean_gradients
from jdml.communicate.codecs import int8
from jdml.compiler.planning.float8 import check_float8_device
from jdml.runtime.warning_categories import NoEffectWarning

pytestmark = pytest.mark.slow

SGD = optax.sgd(1.0)
FLOAT8 = {"precision": "float8", "console": Console(quiet=True)}
BATCH = np.random.default_rng(0).integers(64, size=(16, 33))


def make_weights(width=128):
    rng = np.random.default_rng(1)
    shapes = {
        "embed": (64, width),
        "up": (2, width, 256),
        "down": (2, 256, width),
        "head": (width, 64),
    }
    return {name: np.float32(rng.normal(size=x) / x[-2] ** 0.5) for name, x in shapes.items()}


def predict(weights, tokens):
    def layer(x, kernels):
        return x + jnp.tanh(x @ kernels[0]) @ kernels[1], None

    x, _ = jax.lax.scan(
        layer, jnp.asarray(weights["embed"])[tokens], (weights["up"], weights["down"])
    )
    return x @ weights["head"]


def loss_fn(weights, batch):
    logits = predict(weights, batch[:, :-1]).astype(jnp.float32)
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:]).mean()


def train_step(weights, batch):
    return jax.tree.map(jnp.subtract, weights, jdml.grad(loss_fn)(weights, batch))


def list_float8_matmuls(lowered):
    """Returns the formats of the operands, as a set."""
    matmuls = re.findall(
        r"dot_general.*\(tensor<\S*xf8(\w+)>, tensor<\S*xf8(\w+)>\)", lowered.as_text()
    )
    return {frozenset(formats) for formats in matmuls}


def assert_is_float8_step(lowered, updated, names=("embed", "up", "down", "head")):
    assert list_float8_matmuls(lowered) == {frozenset({"E4M3FN"}), frozenset({"E4M3FN", "E5M2"})}
    weights = make_weights()
    gradients = jax.grad(loss_fn)(weights, BATCH)
    for name in names:
        error = np.linalg.norm(weights[name] - updated[name] - gradients[name])
        # The two bits of e5m2 round by 5 % on average, and bfloat16 alone would give 0.5 %.
        assert 0.02 < error / np.linalg.norm(gradients[name]) < 0.12, name


TRAINERS = {
    "tensor": {"mesh": {"data": 2, "fsdp": 2, "model": 2}, "remat": "dots"},
    "int8": {
        "mesh": {"data": 2, "fsdp": 2},
        "accumulate": 2,
        "optimizer": optax.chain(mean_gradients("data", int8()), SGD),
    },
    "local": {"mesh": {"data": 2}, "optimizer": optax.chain(SGD, average_params("data", every=1))},
    "pipeline": {"mesh": {"stage": 2, "data": 2}},
    "fsdp_codec": {"mesh": {"fsdp": 4}, "fsdp_codec": int8()},
}


@pytest.mark.parametrize("name", TRAINERS)
def test_a_trainer_takes_the_plain_step(name):
    options = {"optimizer": SGD} | TRAINERS[name] | FLOAT8
    trainer = jdml.Trainer(make_weights(), loss_fn, batch=BATCH, **options)
    trainer.step(BATCH)
    assert_is_float8_step(trainer.lower(), trainer.model)


@pytest.mark.parametrize(
    "options",
    [{"mesh": {"fsdp": 2, "model": 2}, "accumulate": 2}, {"mesh": {"data": 4}, "codec": int8()}],
    ids=["accumulate", "int8"],
)
def test_a_custom_step_is_the_plain_step(options):
    step, weights = jdml.jit(train_step, **options, **FLOAT8), make_weights()
    assert step.verify(weights, BATCH)
    assert_is_float8_step(step.lower(weights, BATCH), step(weights, BATCH))
    assert "float8 applies to 2 matmuls with weights of 128 × 256, 256 × 128" in str(step.explain())


def test_a_model_in_bfloat16_with_frozen_weights():
    def in_bfloat16(weights, batch):
        return loss_fn(jax.tree.map(jnp.bfloat16, weights), batch)

    trainer = jdml.Trainer(
        make_weights(), in_bfloat16, SGD, BATCH, mesh={"fsdp": 2}, frozen="up|down", **FLOAT8
    )
    assert trainer.verify(BATCH)
    trainer.step(BATCH)
    assert_is_float8_step(trainer.lower(), trainer.model, names=["embed"])
    assert "float8 skips heads, at" in str(trainer.explain())


def test_a_run_resumes_in_the_other_precision_and_evaluates_in_it(tmp_path):
    first, second = (
        jdml.Trainer(make_weights(), loss_fn, optax.adam(1e-2), BATCH, mesh={"data": 2}, **options)
        for options in (FLOAT8 | {"precision": "bfloat16"}, FLOAT8)
    )
    for source, target in ((first, second), (second, first)):
        source.step(BATCH)
        source.save(tmp_path)
        target.restore(tmp_path)
        jax.tree.map(np.testing.assert_array_equal, target.model, source.model)
    assert list_float8_matmuls(second.lower_evaluation(BATCH))
    expected = float(loss_fn(second.model, BATCH))
    assert second.evaluate(BATCH)["loss"] == pytest.approx(expected, rel=0.01)


def test_it_warns_if_no_layer_qualifies():
    message = "acts like 'bfloat16', because it skips layers whose sizes are below 128"
    with pytest.warns(NoEffectWarning, match=message):
        jdml.Trainer(make_weights(64), loss_fn, SGD, BATCH, mesh={"data": 2}, **FLOAT8)
    with pytest.warns(NoEffectWarning, match=message):
        jdml.jit(predict, {"data": 2}, **FLOAT8).lower(make_weights(64), BATCH)


def test_a_tpu_without_fp8_is_refused():
    options = types.SimpleNamespace(precision="float8", caller="Trainer")
    tpu = types.SimpleNamespace(platform="tpu", device_kind="TPU v5 lite")
    with pytest.raises(ValueError, match=r"got 'TPU v5 lite'\. Pass precision='bfloat16'"):
        check_float8_device(options, tpu)
