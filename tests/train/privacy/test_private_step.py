"""What the guarantee needs of a step: bounded rows, and the right noise. See also one_device."""

import dataclasses
import math
import pickle
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from rich.console import Console

from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import codecs, compress_fsdp
from jdml.sharding import bytes_per_axis, collectives, constrain, make_mesh, presets
from jdml.train import (
    PoissonSample,
    PoissonSampler,
    Privacy,
    dynamic_loss_scale,
    make_step,
    run,
    with_count,
)
from tests.support.waiting import PATIENCE

SGD = optax.chain(mean_gradients("data"), optax.sgd(1.0))
SIDE, NUM_ROWS = 64, 16
MESHES = {
    "one": ({"data": 1}, {}),
    "data": ({"data": 4}, {"accumulate": 2}),
    "all": ({"data": 2, "fsdp": 2, "model": 2}, {"batch_axes": ("fsdp",), "accumulate": 2}),
    "zero": ({"data": 2, "fsdp": 4}, {"batch_axes": ("fsdp",), "zero": 2}),
}


def mesh_of(sizes):
    return make_mesh(sizes, devices=jax.devices()[: math.prod(sizes.values())])


def linear_loss(params, batch, key):
    """A row's gradient is ``outer(x, x)`` for "a", and x in every row of "b"."""
    x = batch["x"]
    losses = jnp.sum(x @ params["a"] * x, axis=1) + x @ jnp.sum(params["b"], axis=0)
    return jnp.mean(losses), with_count({"first": jnp.mean(x[:, 0])}, jnp.sum(batch["count"]))


def clipped_sum(x, clip_norm):
    each = np.stack([x[:, :, None] * x[:, None], np.repeat(x[:, None], SIDE, axis=1)], axis=1)
    norms = np.linalg.norm(each.reshape(len(x), -1), axis=1)
    return np.einsum("r,r...->...", np.minimum(1, clip_norm / norms), each), norms


def sample_of(present=True):
    x = np.random.default_rng(0).normal(size=(NUM_ROWS, SIDE)).astype(np.float32)
    x *= np.geomspace(1e-3, 1, NUM_ROWS, dtype=np.float32)[:, None]
    rows = {"x": x, "count": np.arange(1, NUM_ROWS + 1, dtype=np.float32)}
    return PoissonSample(rows, np.broadcast_to(present, NUM_ROWS).copy())


class Trial:
    """Steps of SGD with a rate of 1 from zero, whose result is the gradient."""

    def __init__(self, name, privacy, tx=SGD, loss_fn=linear_loss, **options):
        sizes, more = MESHES[name]
        specs = {"a": P("fsdp", "model"), "b": P("model")} if name == "all" else None
        self.init, self.step = make_step(
            loss_fn, tx, mesh_of(sizes), specs=specs, privacy=privacy, **more | options
        )
        self.params = {name: np.zeros((SIDE, SIDE), np.float32) for name in "ab"}
        self.first = self.init(self.params)

    def __call__(self, sample):
        self.state, self.metrics = self.step(jax.tree.map(jnp.copy, self.first), sample)
        return -np.stack([self.state.params[name] for name in "ab"])


def assert_independent_normal(parts):
    """Each of the parts has variance 1, and no two are correlated, within 6 standard errors."""
    parts = np.stack([np.ravel(x) for x in parts])
    products = parts @ parts.T / parts.shape[1]
    error = 6 / math.sqrt(parts.shape[1])
    assert np.all(np.abs(products - np.eye(len(parts))) < error * np.sqrt(1 + np.eye(len(parts))))
    assert abs(parts.mean()) < 6 / math.sqrt(parts.size)
    assert abs(np.mean(parts**2) - 1) < 6 * math.sqrt(2 / parts.size)
    assert abs(np.mean(parts**4) - 3) < 6 * math.sqrt(96 / parts.size)


@pytest.mark.slow
@pytest.mark.parametrize("name", MESHES)
def test_rows_are_clipped_and_padding_and_bad_rows_add_nothing(name):
    trial = Trial(name, Privacy(0.0, 2.0, 5))
    sample = sample_of(np.arange(NUM_ROWS) % 3 > 0)
    x = sample.rows["x"]
    x[0], x[3], x[4], x[5], x[7, 1] = np.nan, np.inf, np.nan, 1e15, np.inf
    sample.rows["count"][8] = 0
    used = [1, 2, 10, 11, 13, 14]
    wanted, norms = clipped_sum(x[used], 2.0)
    np.testing.assert_allclose(5 * trial(sample), wanted, atol=1e-6)
    metrics = {"loss": 0, "first": x[used, 0].mean(), "clipped": np.mean(norms > 2)}
    assert 0 < metrics["clipped"] < 1
    assert jax.device_get(trial.metrics) == pytest.approx(metrics | {"rows_not_finite": 3})
    assert not trial(sample_of(False)).any()
    assert not any(trial.metrics.values())


@pytest.mark.slow
def test_dense_layers_on_vectors_store_no_matrix_for_each_row():
    def loss_fn(params, batch, key):
        hidden = jnp.tanh(batch["x"] @ params["a"] + 1)
        return jnp.sum(jnp.einsum("oi,bi->bo", params["b"], hidden) * batch["x"][:, ::-1]), {}

    trial, sample = Trial("one", Privacy(0.0, 2.0, 1), loss_fn=loss_fn), sample_of()
    params = dict(zip("ab", np.random.default_rng(1).normal(0, 0.1, (2, SIDE, SIDE)), strict=True))
    trial.first = trial.first._replace(params=jax.tree.map(jnp.float32, params))
    of_row = jax.grad(lambda params, x: loss_fn(params, {"x": x[None]}, None)[0])
    each = jax.jit(jax.vmap(of_row, (None, 0)))(trial.first.params, sample.rows["x"])
    each = np.stack([each["a"], each["b"]], axis=1).reshape(NUM_ROWS, -1)
    wanted = np.minimum(1, 2 / np.linalg.norm(each, axis=1)) @ each
    found = trial(sample) + np.stack([trial.first.params[name] for name in "ab"])
    np.testing.assert_allclose(found.ravel(), wanted, atol=1e-6)
    sizes = trial.step.lower(trial.first, sample).compile().memory_analysis()
    assert sizes.temp_size_in_bytes < each.nbytes / 4


@pytest.mark.slow
@pytest.mark.parametrize("name", MESHES)
def test_noise_has_its_variance_and_differs_by_shard_leaf_call_and_restart(name):
    privacy, empty = Privacy(1.5, 2.0, 5), sample_of(False)
    trial = Trial(name, privacy)
    # The first two calls have the same state, as after a return to a checkpoint.
    noise = np.stack([trial(empty), trial(empty), Trial(name, privacy)(empty)]) * 5 / 3
    for axes in ((0, 1, 2, 4, 3, 5), (0, 1, 4, 2, 3, 5)):
        quarters = noise.reshape(3, 2, 2, SIDE // 2, 2, SIDE // 2).transpose(axes)
        assert_independent_normal(quarters.reshape(24, -1))
    for leaf in trial.state.params.values():
        for shard in leaf.addressable_shards:  # replicas agree
            np.testing.assert_array_equal(shard.data, np.asarray(leaf)[shard.index])


@pytest.mark.slow
def test_the_steps_of_one_call_have_their_own_noise():
    trial = Trial("one", Privacy(1.0, 1.0, 1), steps_per_call=4)
    assert_independent_normal(
        trial(jax.tree.map(lambda x: np.stack([x] * 4), sample_of(False))) / 2
    )


@pytest.mark.quick("True")
@pytest.mark.parametrize("local_steps", [False, True])
def test_each_worker_on_its_own_has_the_whole_noise(local_steps):
    tx = optax.chain(optax.sgd(1.0), average_params("data", every=5))
    privacy = Privacy(1e-3, 2.0, 5, per_worker=True)
    trial, sample = Trial("data", privacy, tx, local_steps=local_steps), sample_of()
    sample.rows["x"][0] = np.nan
    found = trial(sample).swapaxes(0, 1) * 5 / 4
    rows = np.split(sample.rows["x"], 4)
    sums = np.stack([clipped_sum(x[np.isfinite(x[:, 0])], 2.0)[0] for x in rows])
    assert_independent_normal((found - sums) / 2e-3)
    (metrics,) = trial.step.mean_metrics([trial.metrics])
    assert metrics["rows_not_finite"] == 1
    assert metrics["first"] == pytest.approx(sample.rows["x"][1:, 0].mean())


@pytest.mark.slow
def test_the_secret_is_in_no_program_or_state_and_gradients_are_summed_once():
    privacy, sample = Privacy(1.0, 1.0, 5), sample_of()
    one, other = Trial("data", privacy), Trial("data", privacy)
    lowered = [trial.step.lower(trial.first, sample) for trial in (one, other)]
    assert lowered[0].as_text() == lowered[1].as_text()
    assert one(sample).tobytes() != other(sample).tobytes()
    assert one.state.key == other.state.key == jax.random.key(0)
    with pytest.raises(TypeError):
        pickle.dumps(one.step._secret_keys)
    with pytest.raises(ValueError, match="inside jit"):
        jax.jit(one.step)(one.first, sample)
    sent = bytes_per_axis(collectives(lowered[0].compile(), one.step.mesh))["data",]
    assert sent == pytest.approx(2 * 3 / 4 * 2 * SIDE * SIDE * 4, rel=0.01)


@pytest.mark.slow
def test_keys_of_the_loss_differ_by_row_and_are_secret_unless_a_test_fixes_them():
    def loss_fn(params, batch, key):
        return jnp.sum(params["a"] * jax.random.normal(key, (SIDE, SIDE))), {}

    privacy = Privacy(0.0, 1e6, math.sqrt(NUM_ROWS))
    trial = Trial("data", privacy, loss_fn=loss_fn)
    assert_independent_normal([trial(sample_of())[0], trial(sample_of())[0]])
    fixed = dataclasses.replace(privacy, noise_multiplier=1.0, insecure_seed=3)
    np.testing.assert_array_equal(
        *(Trial("data", fixed, loss_fn=loss_fn)(sample_of()) for _ in "12")
    )


def mean_of_all(params, batch, key):
    return linear_loss(params, jax.lax.pmean(batch, "data"), key)


def mean_of_shards(params, batch, key):
    mean = jax.shard_map(
        lambda x: jax.lax.pmean(x, "fsdp"),
        in_specs=P(),
        out_specs=P(),
        check_vma=False,
        mesh=mesh_of(MESHES["all"][0]),
    )
    return linear_loss(params, batch | {"x": mean(batch["x"])}, key)


REFUSED = {
    "model_state": {"model_state": "mean"},
    "skip_not_finite": {"skip_not_finite": True},
    "in_backward": {"name": "one", "in_backward": mean_gradients("data")},
    "a codec of FSDP": {"rules": compress_fsdp(presets.fsdp(), codecs.int8())},
    "local_steps": {"local_steps": True},
    "dynamic_loss_scale": {"tx": dynamic_loss_scale(SGD, "data")},
    "workers whose parameters differ": {
        "tx": optax.chain(optax.sgd(1.0), average_params("data", every=2))
    },
    "a chain that reads the loss": {"tx": optax.chain(SGD, optax.contrib.reduce_on_plateau())},
    "psum over 'data'": {"loss_fn": mean_of_all},
    "psum over 'fsdp'": {"loss_fn": mean_of_shards},
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_the_guarantee_does_not_cover_is_refused_by_name(name):
    with pytest.raises(ValueError, match=f"privacy does not work with {name}"):
        Trial(privacy=Privacy(1.0, 1.0, 5), **{"name": "all"} | REFUSED[name])(sample_of())


def test_a_loss_may_constrain_if_the_mesh_has_only_the_workers_axis():
    def loss_fn(w, x, key):
        return jnp.sum(constrain(x * w, "batch", "embed")), {}

    mesh, rules = mesh_of({"data": 2}), presets.data_parallel()
    init, step = make_step(loss_fn, SGD, mesh, rules=rules, privacy=Privacy(1, 1, 4))
    sample = PoissonSample(np.ones((4, 3), np.float32), np.ones(4, bool))
    state, _ = step.lower(init.abstract(np.ones(3, np.float32)), sample).out_info
    assert state.params.shape == (3,)


def test_bad_batches_and_settings_are_refused_and_a_useless_codec_is_named():
    tx = optax.chain(mean_gradients("data", codecs.int8()), optax.sgd(1.0))
    trial, sample = Trial("data", Privacy(1.0, 1.0, 5), tx), sample_of()
    for bad in (sample.rows, (sample.rows, np.ones(NUM_ROWS)), (sample.rows, np.ones(8, bool))):
        with pytest.raises(ValueError, match=r"PoissonSample|one bool"):
            trial(PoissonSample(*bad) if isinstance(bad, tuple) else bad)
    with pytest.warns(UserWarning, match="per_worker"):
        trial.step.lower(trial.first, sample)
    for bad in ((-1, 1, 1), (1, 0, 1), (1, math.inf, 1), (math.nan, 1, 1), (1, 1, "8")):
        with pytest.raises(ValueError, match="Privacy"):
            Privacy(*bad)


@pytest.mark.slow
def test_a_run_learns_and_resumes(tmp_path):
    def loss_fn(params, x, key):
        return jnp.mean((params["w"] - x) ** 2), {}

    for num_steps in (10, 30):
        sampler = PoissonSampler(np.full(1000, 3.0, np.float32), 100, multiple_of=4)
        tx = optax.chain(mean_gradients("data"), optax.sgd(0.2))
        made = make_step(loss_fn, tx, mesh_of({"data": 4}), privacy=Privacy(1.0, 1.0, 100))
        quiet = Console(quiet=True)
        result = run(made, {"w": jnp.zeros(())}, sampler, tmp_path, num_steps, console=quiet)
    assert sampler.step == len(result.rows) == 30
    assert result.params["w"] == pytest.approx(3, abs=0.03)  # the noise leaves about 0.003


TWO_PROCESSES = """
import numpy as np, optax
from jdml.aggregate import mean_gradients
from jdml.sharding import initialize, make_mesh
from jdml.train import PoissonSampler, Privacy, make_step

initialize()
tx = optax.chain(mean_gradients("data"), optax.sgd(1.0))
loss_fn = lambda w, x, key: (w.sum() * x.mean(), {})
init, step = make_step(loss_fn, tx, make_mesh({"data": 2}), privacy=Privacy(1.0, 1.0, 8))
sample = next(PoissonSampler(np.arange(100.0), 8, multiple_of=2))
state, _ = step(init(np.zeros(3, np.float32)), sample)
print("found", sample.rows[sample.present].tolist(), state.params.addressable_data(0).tolist())
"""


@pytest.mark.slow
def test_all_processes_have_the_same_sample_and_noise(tmp_path):
    (script := tmp_path / "script.py").write_text(TWO_PROCESSES)
    command = f"{sys.executable} -m jdml launch -n 2 --devices-per-process 1 -- {script}".split()
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    first, second = (x.partition("found")[2] for x in done.stdout.splitlines() if "found" in x)
    assert first == second
