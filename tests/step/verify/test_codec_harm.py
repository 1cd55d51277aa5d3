"""``verify`` reports a codec that harms gradients, and its advice repairs it."""

import ast
import contextlib
import re
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from benchmarks.zoo import ZOO
from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import bf16, fp8, int4, int8, one_bit, power_sgd, top_k
from tests.support.compiling import child_environment
from tests.support.renumbered import RENUMBERED
from tests.trainer.programs import NNX, batch_at

pytestmark = pytest.mark.slow

ADAM = optax.adam(1e-2)


def make(params, loss_fn, batch, codec=None, then=ADAM, uncompressed=None, **options):
    exchange = mean_gradients("data", codec or int8(), uncompressed=uncompressed)
    mesh = options.pop("mesh", {"data": 4})
    options |= {"devices": jax.devices()[: np.prod([*mesh.values()])], "mesh": mesh}
    optimizer = optax.chain(exchange, then)
    return jdml.Trainer(params, loss_fn, optimizer, batch, console=Console(quiet=True), **options)


def advice_in(message):
    """The value that the message tells the user to paste."""
    return ast.literal_eval(re.search(r"uncompressed=(\S+) to mean_gradients", str(message))[1])


def table(factor=1000, steps=1):
    """Batches whose labels depend on all columns but the first, which has other units."""
    x = np.random.default_rng(0).standard_normal((steps, 256, 16), np.float32)
    labels = np.float32(x[..., 1:].sum(-1) > 0)
    x[..., 0] *= factor
    return list(zip(x, labels, strict=True))


LOGISTIC = {"w": np.zeros(16, np.float32), "b": np.zeros((), np.float32)}


def logistic_loss(params, batch):
    logits = batch[0] @ params["w"] + params["b"]
    return optax.sigmoid_binary_cross_entropy(logits, batch[1]).mean()


def plain_loop(params, loss_fn, optimizer, batches):
    @jax.jit
    def step(params, state, batch):
        updates, state = optimizer.update(jax.grad(loss_fn)(params, batch), state)
        return optax.apply_updates(params, updates), state

    state = optimizer.init(params)
    for batch in batches:
        params, state = step(params, state, batch)
    return params


@pytest.mark.core
def test_small_gradients_beside_a_large_one_are_reported_and_the_advice_trains_them(tmp_path):
    batches = table(steps=100)
    trainer = make(LOGISTIC, logistic_loss, batches[0])
    with pytest.warns(UserWarning, match=r"harms 1 of 2 gradients: w loses \d+% of") as caught:
        result = trainer.verify(batches[0])
    assert (bool(result), result.harmed, result.differing) == (False, ["w"], [])
    advice = advice_in(caught[0].message)

    trainer = make(LOGISTIC, logistic_loss, batches[0], uncompressed=advice)
    assert trainer.verify(batches[0])
    trainer.fit(batches, tmp_path / "repaired", len(batches), plot=False)
    expected = plain_loop(LOGISTIC, logistic_loss, ADAM, batches)
    # The large column makes Adam oscillate, which amplifies rounding.
    np.testing.assert_allclose(trainer.model["w"][1:], expected["w"][1:], rtol=0.01)


@pytest.mark.parametrize(
    ("codec", "then", "options"),
    [
        (int8(), optax.sgd(1e-6), {"mesh": {"data": 2}}),
        (int4(), ADAM, {}),
        (error_feedback(int8()), ADAM, {"precision": "bfloat16"}),
        (int8(rounding="stochastic"), ADAM, {"loss_per_part": True}),
        (int8(), ADAM, {"precision": "float16", "accumulate": 2}),
    ],
    ids=["sgd", "int4", "feedback", "own_losses", "loss_scale"],
)
def test_lost_entries_are_reported_after_some_steps_too(codec, then, options):
    *batches, last = table(steps=11)
    trainer = make(LOGISTIC, logistic_loss, last, codec, then, **options)
    for batch in batches:
        trainer.step(batch)
    with pytest.warns(UserWarning, match="w loses"):
        assert trainer.verify(last).harmed == ["w"]


def normalized(mean):
    """A layer before a batch normalization, on data with a column such as a year."""
    normal = np.random.default_rng(0).standard_normal
    x, y, kernel = (normal(shape, np.float32) for shape in [(256, 8), (256, 32), (8, 32)])
    x[:, 0] += mean

    def loss_fn(params, batch):
        h = batch[0] @ params["kernel"] + params["bias"]
        return jnp.mean((jax.nn.relu((h - h.mean(0)) / h.std(0)) - batch[1]) ** 2)

    return {"kernel": kernel, "bias": np.zeros(32, np.float32)}, loss_fn, (x, y)


@pytest.mark.parametrize("codec", [int8(), int4(), fp8()], ids=["int8", "int4", "fp8"])
def test_gradients_that_cancel_are_reported_but_not_the_bias_whose_gradient_is_zero(codec):
    params, loss_fn, batch = program = normalized(mean=500)
    with pytest.warns(UserWarning, match=r"kernel is off by \d+%") as caught:
        result = make(*program, codec, optax.sgd(1.0)).verify(batch)
    assert (bool(result), result.harmed) == (False, ["kernel"])
    trainer = make(*program, codec, optax.sgd(1.0), advice_in(caught[0].message))
    assert trainer.verify(batch)
    trainer.step(batch)
    expected = jax.grad(loss_fn)(params, batch)["kernel"]
    error = params["kernel"] - trainer.model["kernel"] - expected
    # Subtracting a mean of 500 loses nine of float32's bits.
    assert np.linalg.norm(error) < 0.005 * np.linalg.norm(expected)


def test_a_gradient_that_is_small_by_chance_is_no_harm(monkeypatch):
    normal = np.random.default_rng(0).standard_normal
    head, x = normal(64, np.float32), normal((256, 64), np.float32)
    x += 1e-3 - x.mean(0)  # The bias's gradient is the mean residual times the head.
    loss_fn = lambda bias, x: jnp.mean(((x + bias) @ head) ** 2)  # noqa: E731
    trainer = make(np.zeros(64, np.float32), loss_fn, x, int8(rounding="stochastic"))
    assert trainer.verify(x)
    monkeypatch.setattr("jdml.step.verify.harmful_errors._resample", lambda batch, *_: batch)
    with pytest.warns(UserWarning, match="is off by"):
        trainer.verify(x)


def test_the_advice_keeps_the_weights_that_are_exempt_already():
    params, loss_fn, batch = normalized(mean=500)
    with pytest.warns(UserWarning, match=re.escape("uncompressed='^(bias|kernel)$'")):
        make(params, loss_fn, batch, uncompressed="bias").verify(batch)


def test_a_weight_that_the_chain_freezes_is_not_reported():
    then = optax.chain(optax.freeze({"w": True, "b": False}), ADAM)
    trainer = make(LOGISTIC, logistic_loss, (batch := table()[0]), then=then)
    assert list(trainer.verify(batch).exchange_errors) == ["b"]


MEAN = mean_gradients("data", error_feedback(int8()))
CHAINS = {
    "beside another method": optax.chain(MEAN, ADAM, average_params("data", every=2)),
    "masked": optax.chain(
        optax.masked(MEAN, {"w": True, "b": False}),
        optax.masked(mean_gradients("data"), {"w": False, "b": True}),
        ADAM,
    ),
    "without keywords": optax.GradientTransformation(
        MEAN.init, lambda updates, state, params: MEAN.update(updates, state, params)
    ),
}


@pytest.mark.parametrize("name", CHAINS)
def test_the_codec_is_found_anywhere_in_the_chain(name):
    (batch,) = table()
    trainer = jdml.Trainer(LOGISTIC, logistic_loss, CHAINS[name], batch, mesh={"data": 2})
    with pytest.warns(UserWarning, match="w loses"):
        assert trainer.verify(batch).harmed == ["w"]


@pytest.mark.parametrize(
    "codec",
    [bf16(), int4(), error_feedback(one_bit()), error_feedback(top_k(0.01)), power_sgd(1)],
    ids=["bf16", "int4", "one_bit", "top_k", "power_sgd"],
)
def test_the_usual_error_of_a_codec_is_no_harm(codec, tmp_path):
    trainer = make(NNX.create, NNX.loss_fn, batch_at(0), codec, mesh={"data": 2, "fsdp": 2})
    trainer.fit(batch_at, tmp_path, 3, plot=False)
    assert trainer.verify(batch_at(3))


@pytest.mark.parametrize(("factor", "codec"), [(100, int8()), (1000, fp8())], ids=["int8", "fp8"])
def test_scales_within_the_range_of_the_codec_are_no_harm(factor, codec, tmp_path):
    *batches, last = table(factor, steps=31)
    trainer = make(LOGISTIC, logistic_loss, last, codec)
    trainer.fit(batches, tmp_path, len(batches), plot=False)
    assert trainer.verify(last)


@pytest.mark.parametrize(("classes", "used", "steps"), [(8192, 8192, 0), (256, 16, 200)])
def test_improbable_classes_of_a_softmax_are_no_harm(classes, used, steps, monkeypatch, tmp_path):
    random = np.random.default_rng(0)
    x = random.standard_normal((steps + 1, 64, 16), np.float32) + 1
    *batches, last = zip(x, random.integers(used, size=x.shape[:2], dtype=np.int32), strict=True)

    def loss_fn(w, batch):
        return optax.softmax_cross_entropy_with_integer_labels(batch[0] @ w, batch[1]).mean()

    trainer = make(np.zeros((16, classes), np.float32), loss_fn, last)
    if steps:
        trainer.fit(batches, tmp_path, steps, plot=False)
    assert trainer.verify(last)
    # The codec does lose their entries; only the loss's curvature shows that they do not matter.
    monkeypatch.setattr("jdml.step.verify.harmful_errors._NEGLIGIBLE", 0)
    with pytest.warns(UserWarning, match="loses"):
        trainer.verify(last)


def test_saturated_units_are_no_harm():
    def loss_fn(bias, batch):
        return jnp.mean((jax.nn.silu(batch[0] + bias).sum(-1) - batch[1]) ** 2)

    batch = table(factor=1)[0]
    result = make(np.linspace(-40, -25, 16, dtype=np.float32), loss_fn, batch).verify(batch)
    assert result
    assert result.exchange_errors["<root>"].lost == 0  # Most entries do round to zero.


IN_TWO_PROCESSES = """
import jax, jdml, numpy as np, optax
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
jax.config.update("jax_num_cpu_devices", 2)
me = jdml.initialize().process_id
x = np.random.default_rng(me).standard_normal((128, 16), np.float32)
batch = x * np.float32([1000] + [1] * 15), x[:, 1:].sum(1)
loss_fn = lambda params, batch: ((batch[0] @ params["w"] - batch[1]) ** 2).mean()
optimizer = optax.chain(mean_gradients("data", int8()), optax.adam(0.01))
trainer = jdml.Trainer({"w": np.zeros(16)}, loss_fn, optimizer, batch, mesh={"data": 4})
assert trainer.verify(batch).harmed == ["w"]
"""


def test_two_processes_get_the_warning_once(tmp_path):
    (tmp_path / "program.py").write_text(IN_TWO_PROCESSES)
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", *RENUMBERED]
    done = subprocess.run(
        [*command, tmp_path / "program.py"],
        cwd=Path(__file__).parents[3],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=600,
    )
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert re.findall(r"Warning: (\w+): .*uncompressed=", output) == ["verify"]


@pytest.mark.parametrize("name", ZOO)
def test_the_zoo_gets_no_alarm(name):
    model = ZOO[name]()
    trainer = make(model.create(), model.loss_fn, model.batch, sample_dims=model.sample_dims)
    result = trainer.verify(model.batch)
    assert result
    assert len(result.exchange_errors) == len(result.errors)
    assert 0.005 < max(x.error for x in result.exchange_errors.values()) < 0.05


def first_layer(inputs, width, layout="io"):
    shape = (16, width) if layout == "io" else (width, 16)

    def loss_fn(w, batch):
        hidden = jax.jit(inputs)(batch[0]) @ (w if layout == "io" else w.T)
        return jnp.mean((hidden.sum(-1) - batch[1]) ** 2)

    return np.zeros(shape, np.float32), loss_fn


@pytest.mark.parametrize(
    ("layer", "options", "lost"),
    [
        (first_layer(jnp.asarray, 32), {"precision": "bfloat16"}, True),
        (first_layer(lambda x: x[:, ::-1], 256, "oi"), {}, True),
        (first_layer(jnp.asarray, 256), {}, False),  # Each column has a block of its own.
        (
            first_layer(jnp.asarray, 128),
            {"mesh": {"data": 2, "fsdp": 4}, "specs": jax.P(None, "fsdp")},
            True,
        ),
        (first_layer(lambda x: x / x.std(0), 32), {}, False),
        (first_layer(lambda x: x * np.eye(16, dtype=np.float32)[0], 32), {}, False),
    ],
    ids=["dense", "transposed", "wide", "sharded", "standardized", "zeros"],
)
def test_large_columns_harm_only_the_entries_in_their_blocks(layer, options, lost):
    (batch,) = table(factor=10_000)
    trainer = make(*layer, batch, **options)
    with pytest.warns(UserWarning, match="loses") if lost else contextlib.nullcontext():
        assert bool(trainer.verify(batch)) != lost
