"""Sending a scanned layer's gradients during the next layer changes no result; CPUs can run it."""

import re

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import mean_gradients, per_worker
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8, qsgd, top_k
from jdml.compiler.step_passes.overlap.scans import with_overlapped_scans
from jdml.sharding import collectives, make_mesh
from jdml.sharding.programs.overlap import QUEUE_ON_GPU, SCHEDULER_ON_GPU

WIDTH, NUM_LAYERS = 128, 4
OVERLAP = {SCHEDULER_ON_GPU: True, QUEUE_ON_GPU: 8}
MESH = {"data": 2, "fsdp": 2}
CLIPPED_SGD = optax.chain(optax.clip_by_global_norm(0.5), optax.sgd(0.1))
BATCH = np.random.default_rng(0).normal(size=(512, WIDTH)).astype(np.float32)


@pytest.fixture(autouse=True)
def small_gradients_count(monkeypatch):
    monkeypatch.setattr("jdml.compiler.step_passes.overlap.scans.LARGE", WIDTH**2 // 4)
    monkeypatch.setattr("jdml.communicate.exchange.MIN_LAYER_ELEMENTS", WIDTH**2)


class Block(nn.Module):
    @nn.compact
    def __call__(self, x, _):
        return x + nn.Dense(WIDTH)(nn.tanh(nn.Dense(WIDTH)(x))), None


class Towers(nn.Module):
    """Two scans, one of them with Linen's checkpoint."""

    @nn.compact
    def __call__(self, x):
        for name, block in (("first", Block), ("second", nn.remat(Block))):
            rules = {"variable_axes": {"params": 0}, "split_rngs": {"params": True}}
            x, _ = nn.scan(block, length=NUM_LAYERS, **rules)(name=name)(x, None)
        return nn.Dense(1)(x)


def loss_fn(params, x):
    return jnp.mean(Towers().apply(params, x) ** 2)


@pytest.fixture(scope="module")
def params():
    return jax.device_get(jax.jit(Towers().init)(jax.random.key(0), BATCH))


def flatten(tree):
    return np.concatenate(jax.tree.leaves(jax.device_get(tree)), None)


def compute_plain_update(params, tx):
    updates, _ = tx.update(jax.jit(jax.grad(loss_fn))(params, BATCH), tx.init(params))
    return flatten(updates)


def count_loop_runs(compiled, mesh):
    """Returns how often the large collectives over ``data`` run that are inside a loop."""
    over_data = [x for x in collectives(compiled, mesh) if "data" in x.axes]
    return {x.count for x in over_data if x.count > 1 and x.sent_bytes > 5000}


def train(params, tx, **options):
    """Returns the update of one step, its metrics, and the runs of its loops over ``data``."""
    options = {"mesh": MESH, "devices": jax.devices()[:4], "compiler_options": OVERLAP} | options
    trainer = jdml.Trainer(params, loss_fn, tx, BATCH, **options)
    runs = count_loop_runs(trainer.lower().compile(), trainer.mesh)
    metrics = trainer.step(BATCH)
    return flatten(trainer.model) - flatten(params), metrics, runs


def test_reductions_run_one_layer_late_with_the_result_of_one_device(params):
    update, _, runs = train(params, CLIPPED_SGD)
    assert runs == {NUM_LAYERS - 1}  # The last layer's follow the loop.
    np.testing.assert_allclose(update, compute_plain_update(params, CLIPPED_SGD), atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"accumulate": 2}, {"zero": 2}, {"frozen": "first|Dense_1"}])
def test_other_options_keep_the_result(params, options):
    def freeze(path, gradient):
        is_frozen = any(name in jax.tree_util.keystr(path) for name in ("first", "Dense_1"))
        return gradient * (0 if is_frozen and "frozen" in options else 1)

    without_frozen = optax.stateless(lambda gradients, _: jax.tree.map_with_path(freeze, gradients))
    expected = compute_plain_update(params, optax.chain(without_frozen, CLIPPED_SGD))
    np.testing.assert_allclose(train(params, CLIPPED_SGD, **options)[0], expected, atol=1e-6)


def assert_is_rounded(update, expected):
    assert 0 < np.linalg.norm(update - expected) < 0.06 * np.linalg.norm(expected)


@pytest.mark.slow
@pytest.mark.core
@pytest.mark.parametrize("codec", [error_feedback(int8()), qsgd(127)], ids=str)
def test_a_codec_runs_in_the_backward_loop(params, codec):
    tx = optax.chain(mean_gradients("data", codec), CLIPPED_SGD)
    update, metrics, runs = train(params, tx)
    assert runs == {NUM_LAYERS - 1}
    assert_is_rounded(update, compute_plain_update(params, CLIPPED_SGD))
    usual_metrics = train(params, tx, compiler_options=None)[1]
    np.testing.assert_allclose(flatten(metrics), flatten(usual_metrics), rtol=1e-5)


@pytest.mark.slow
def test_error_feedback_keeps_what_was_not_sent(params):
    tx = optax.chain(mean_gradients("data", error_feedback(int8())), optax.sgd(1.0))
    options = {"mesh": MESH, "devices": jax.devices()[:4], "compiler_options": OVERLAP}
    trainer = jdml.Trainer(params, loss_fn, tx, BATCH, **options)
    trainer.step(BATCH)
    residuals = optax.tree.get(trainer._state.held.arrays, "residual")
    unsent = flatten(jax.tree.map(lambda x: x.mean(0), residuals))
    sent = flatten(params) - flatten(trainer.model)
    np.testing.assert_allclose(
        sent + unsent, -compute_plain_update(params, optax.sgd(1.0)), atol=1e-5
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "codec", "expected_runs"),
    [
        (per_worker(optax.clip_by_global_norm(0.5)), int8(), {NUM_LAYERS}),
        (optax.identity(), top_k(0.01), set()),
    ],
    ids=["clipped first", "top_k"],
)
def test_an_exchange_that_needs_all_layers_follows_the_loop(params, before, codec, expected_runs):
    tx = optax.chain(before, mean_gradients("data", codec), optax.sgd(0.1))
    update, _, runs = train(params, tx)
    assert runs == expected_runs
    usual = train(params, tx, compiler_options=None)[0]
    assert np.linalg.norm(update - usual) < 0.02 * np.linalg.norm(usual)


@pytest.mark.slow
@pytest.mark.core
@pytest.mark.parametrize("codec", [None, int8()], ids=str)
def test_a_custom_step(params, codec):
    def compute_update(params, x):
        return CLIPPED_SGD.update(jdml.grad(loss_fn)(params, x), CLIPPED_SGD.init(params))[0]

    options = {"mesh": MESH, "devices": jax.devices()[:4], "compiler_options": OVERLAP}
    step = jdml.jit(compute_update, codec=codec, **options)
    compiled = step.lower(params, BATCH).compile()
    mesh = make_mesh(MESH, devices=jax.devices()[:4])
    assert count_loop_runs(compiled, mesh) == {NUM_LAYERS - 1}
    # By this scope, jdml's reports tell the codec's bytes from those of the loss.
    assert bool(re.search(r"while/body/.*jdml\.update", compiled.as_text())) == (codec is not None)
    update, expected = flatten(step(params, BATCH)), compute_plain_update(params, CLIPPED_SGD)
    if codec is None:
        np.testing.assert_allclose(update, expected, atol=1e-6)
    else:
        assert_is_rounded(update, expected)


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["trainer", "jit"])
@pytest.mark.parametrize("num_calls", [1, 2])
def test_explain_announces_only_what_the_compiled_step_does(entry, num_calls):
    def siamese_loss(stack, x):
        def layer(hidden, kernel):
            return jnp.tanh(hidden @ kernel), None

        return sum(jax.lax.scan(layer, x + call, stack)[0].mean() for call in range(num_calls))

    stack = np.zeros((NUM_LAYERS, WIDTH, WIDTH), np.float32)
    options = {"mesh": {"data": 2}, "devices": jax.devices()[:2], "compiler_options": OVERLAP}
    if entry == "trainer":
        report = jdml.Trainer(stack, siamese_loss, optax.sgd(0.1), BATCH, **options).explain()
    else:
        report = jdml.jit(jdml.grad(siamese_loss), **options).explain(stack, BATCH)
    (line,) = (line for line in report.lines if "scanned layer" in line)
    if num_calls == 2:
        assert line.startswith("no scanned layer sends")
    else:  # Three of four layers of 65,536 bytes are delayed, but a CPU's collectives block.
        assert "during the backward pass: 196.61 kB of the 262.1" in line
        assert line.endswith("but no matmul overlaps with them")


@pytest.mark.parametrize("check_vma", [True, False])
def test_a_shard_map_is_split_before_its_last_collective(check_vma):
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    rows = jax.P("data")

    @jax.shard_map(mesh=mesh, in_specs=(rows, jax.P()), out_specs=rows, check_vma=check_vma)
    def layer(x, kernel):
        return jnp.tanh(x @ kernel), jax.lax.psum_scatter(x.T @ x, "data", tiled=True)

    def run(x, kernels):
        return jax.lax.scan(layer, x, kernels)

    arguments = BATCH, BATCH.reshape(NUM_LAYERS, WIDTH, WIDTH) / 16
    delayed = jax.jit(with_overlapped_scans(run))
    assert count_loop_runs(delayed.lower(*arguments).compile(), mesh) == {NUM_LAYERS - 1}
    np.testing.assert_allclose(flatten(delayed(*arguments)), flatten(run(*arguments)), atol=1e-4)
