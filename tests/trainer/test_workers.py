"""Workers with equal weights compute one loss, and a codec affects only the partial gradients."""

import io
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml.aggregate import average_params, mean_gradients, parameter_server
from jdml.communicate.codecs import int8
from jdml.models import Transformer, TransformerConfig, training_loss
from jdml.partition.pipeline import pipeline
from jdml.sharding import bytes_per_axis, collectives, presets
from jdml.train import Privacy
from jdml.train.task.per_worker_loss import PerWorkerLossReason
from tests.support.sharded import assert_trainer_split
from tests.trainer.programs import (
    CONTRASTIVE,
    LINEAR,
    LINEN,
    NNX,
    Program,
    assert_same,
    batch_at,
    make,
)

SGD = optax.sgd(0.1, momentum=0.9)
MEAN = optax.chain(mean_gradients("data"), SGD)
QUIET = Console(quiet=True)


def linear_with(change):
    return Program(LINEAR.create, lambda params, batch: change(LINEAR.loss_fn(params, batch)))


def listening():
    return Console(file=io.StringIO(), width=400)


REASONS = {
    "mean": (LINEAR, MEAN, {}, None),
    "server": (LINEAR, parameter_server(SGD, "data"), {}, None),
    "every step": (LINEAR, optax.chain(SGD, average_params("data", every=1)), {}, None),
    "local": (LINEAR, optax.chain(SGD, average_params("data", every=2)), {}, "WEIGHTS_DIFFER"),
    "asked": (LINEAR, MEAN, {"loss_per_part": True}, "ASKED"),
    "private": (LINEAR, MEAN, {"privacy": Privacy(1.0, 1.0, 16)}, "PRIVACY"),
    "local steps": (LINEAR, MEAN, {"local_steps": True}, "LOCAL_STEPS"),
    "pmean": (linear_with(lambda x: jax.lax.pmean(x, "data")), MEAN, {}, "NAMES_AXIS"),
    "axis size": (linear_with(lambda x: x / jax.lax.axis_size("data")), MEAN, {}, "NAMES_AXIS"),
}


@pytest.mark.parametrize("name", REASONS)
def test_own_losses_have_a_reason_which_does_not_depend_on_the_number_of_workers(name):
    program, optimizer, options, reason = REASONS[name]
    expected, console = reason and PerWorkerLossReason[reason], listening()
    for count in (1, 4):
        trainer = make(program, optimizer, mesh={"data": count}, console=console, **options)
        assert trainer._state.task.per_worker_reason is expected
    said = f"because {expected.value}" if expected else "the loss is that of the whole batch"
    assert said in console.file.getvalue()


def errors(model, batch):
    return (model(batch["x"]) - batch["y"]) ** 2


def of_pairs(model, batch):
    scores = model(batch["x"]) @ model(batch["y"]).T / 8
    return optax.softmax_cross_entropy_with_integer_labels(scores, jnp.arange(len(scores))).mean()


NO_PLAIN_MEANS = {
    "dropout": (lambda rngs: nnx.Dropout(0.1, rngs=rngs), lambda *xs: errors(*xs).mean()),
    "BatchNorm": (lambda rngs: nnx.BatchNorm(128, rngs=rngs), lambda *xs: errors(*xs).mean()),
    "masked": (lambda _: nnx.relu, lambda model, x: errors(model, x).mean(where=x["mask"])),
    "sum": (lambda _: nnx.relu, lambda *xs: errors(*xs).sum()),
    "pairs": (lambda _: nnx.relu, of_pairs),
}


@pytest.mark.quick("BatchNorm")
@pytest.mark.parametrize("name", NO_PLAIN_MEANS)
def test_int8_changes_a_gradient_by_its_own_error_alone(name):
    middle, loss_fn = NO_PLAIN_MEANS[name]
    x, y = np.float32(np.random.default_rng(0).normal(size=(2, 32, 64)))
    batch = {"x": x, "y": y, "mask": np.arange(64) <= 2 * np.arange(32)[:, None]}

    def create():
        rngs = nnx.Rngs(0)
        first = nnx.Linear(64, 128, rngs=rngs)
        return nnx.Sequential(first, middle(rngs), nnx.relu, nnx.Linear(128, 64, rngs=rngs))

    def flat(tree):
        return np.concatenate(jax.device_get(jax.tree.leaves(nnx.state(tree, nnx.Param))), None)

    optimizer = optax.chain(mean_gradients("data", int8()), optax.sgd(1.0))
    trainer = jdml.Trainer(create, loss_fn, optimizer, batch, mesh={"data": 4}, console=QUIET)
    before = flat(trainer.model)
    expected = flat(nnx.jit(nnx.grad(loss_fn))(create(), batch))
    trainer.step(batch)
    error = np.linalg.norm(before - flat(trainer.model) - expected) / np.linalg.norm(expected)
    # Two roundings to int8 give about 1 %. With a loss for each worker it is 37 % or more.
    assert 1e-3 < error < 0.03


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "options"),
    [
        (NNX, {"mesh": {"data": 2, "fsdp": 2}}),
        (LINEN, {"mesh": {"data": 4}}),
        (CONTRASTIVE, {"mesh": {"data": 2}}),
    ],
    ids=["nnx", "linen", "contrastive"],
)
def test_without_a_codec_an_epoch_with_a_short_batch_equals_the_plain_loop(
    program, options, tmp_path
):
    batches, console = [batch_at(0), batch_at(1), batch_at(2, rows=7)], listening()
    trainer = make(program, MEAN, console=console, **options)
    assert_trainer_split(trainer)
    rows = trainer.fit(batches, tmp_path, epochs=1, plot=False).rows
    losses, model = program.alone(SGD, batches)
    np.testing.assert_allclose([row["loss"] for row in rows], losses, rtol=1e-5)
    assert_same(trainer.model, model)
    assert "copies of it" not in console.file.getvalue()
    assert "kernel exactly" not in str(trainer.explain())


@pytest.mark.slow
def test_the_key_the_moving_average_and_micro_batches_are_those_of_a_plain_optimizer():
    def loss_fn(params, batch, key):
        noisy = batch | {"x": batch["x"] + jax.random.normal(key, batch["x"].shape)}
        return len(batch["x"]) * LINEAR.loss_fn(params, noisy), {"rows": len(batch["x"])}

    options = {"mesh": {"data": 2}, "ema": 0.5, "accumulate": 2}
    slow = optax.sgd(1e-3)
    chains = slow, optax.chain(mean_gradients("data"), slow)
    plain, workers = (make(Program(LINEAR.create, loss_fn), tx, **options) for tx in chains)
    for batch in map(batch_at, range(2)):
        expected, found = plain.step(batch), workers.step(batch)
        np.testing.assert_allclose(found["loss"], expected["loss"], rtol=1e-5)
        assert found["rows"] == 16
    assert_same(workers.ema_model, plain.ema_model, atol=1e-6)


clipped = jax.custom_vjp(lambda w: w)
clipped.defvjp(lambda w: (w, None), lambda _, g: (g.clip(-1, 1),))


@pytest.mark.slow
def test_a_loss_that_sends_more_than_the_optimizer_is_named(caplog):
    def loss_fn(w, x):
        return jnp.tanh(x @ clipped(w)).mean()

    w, optimizer = np.ones((512, 512), np.float32), optax.chain(mean_gradients("data", int8()), SGD)
    jdml.Trainer(w, loss_fn, optimizer, w[:8], mesh={"data": 4}, console=listening()).step(w[:8])
    assert re.search(r"the loss sends [\d.]+ MB between the workers.*test_workers.py", caplog.text)


@pytest.mark.slow
@pytest.mark.parametrize("is_called", [False, True], ids=["given", "called"])
def test_the_gradients_of_a_pipeline_of_ones_own_go_through_the_codec(is_called):
    mesh = jdml.make_mesh({"data": 4, "stage": 2})
    pipe = pipeline(
        lambda others, batch, key: batch,
        lambda w, x, batch, key: jnp.tanh(x @ w),
        lambda others, x, batch, key: (jnp.mean(x**2), {}),
        mesh,
        num_layers=2,
        micro_batches=2,
    )
    params = pipe.arrange({"layers": np.ones((2, 64, 64), np.float32)})
    trainer = jdml.Trainer(
        params,
        (lambda params, x: pipe(params, x)) if is_called else pipe,
        optax.chain(mean_gradients("data", int8()), SGD),
        np.ones((16, 64), np.float32),
        mesh=mesh,
        specs=pipe.specs({"layers": jax.P()}),
        console=listening(),
    )
    found = collectives(trainer.lower().compile(), mesh)
    assert bytes_per_axis(found)["data",] < 2 * 64 * 64


@pytest.mark.slow
def test_rules_that_are_written_for_one_worker_divide_the_batch_among_all():
    config = TransformerConfig(num_layers=1, embed_dim=32, mlp_dim=64)

    def lowered(rules):
        return jdml.Trainer(
            lambda: Transformer(config, rngs=nnx.Rngs(0)),
            lambda model, x: training_loss(model, x[:, :-1], x[:, 1:]),
            MEAN,
            np.zeros((8, 17), np.int32),
            mesh={"data": 2, "fsdp": 2},
            rules=rules,
            console=QUIET,
        ).lower()

    of_worker = presets.fsdp().replace(batch="fsdp")
    assert lowered(of_worker).as_text() == lowered(presets.fsdp()).as_text()
