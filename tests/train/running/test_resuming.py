"""A run goes on with another number of workers, or with a loss scale that it did not have."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import jdml
from jdml.aggregate import sparse_loco
from jdml.recipes.methods import MethodOptions, ScheduleConfig, build_optimizer
from jdml.recipes.methods.table import METHODS
from jdml.sharding import make_mesh
from jdml.train import Checkpointer, dynamic_loss_scale, make_step, run
from jdml.train.running.recovery import resume
from jdml.train.saving.leaves import by_path

START = {"w": np.zeros((4, 4), np.float32), "b": np.zeros(4, np.float32)}


def loss_fn(params, batch, key):
    found = (batch @ params["w"] + params["b"]).astype(jnp.float16).astype(jnp.float32)
    return jnp.mean((found - batch[:, ::-1]) ** 2), {}


def batch_at(step):
    return np.random.default_rng(step).normal(size=(12, 4)).astype(np.float32)


def made_for(method, num_workers, scaled=False, **given):
    if "every" in METHODS[method].settings:
        given["every"] = 4
    if "freeze_step" in METHODS[method].settings:
        given["freeze_step"] = 4  # with the variance of a single step Adam diverges
    options = MethodOptions(
        method=method, schedule=ScheduleConfig(peak=0.1, warmup_steps=1), **given
    )
    tx = build_optimizer(options, 8, "data", num_workers)
    mesh = make_mesh({"data": num_workers}, devices=jax.devices()[:num_workers])
    return make_step(loss_fn, dynamic_loss_scale(tx, "data") if scaled else tx, mesh)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "before", "after"),
    [
        *(("local", 2, 4), ("streaming-diloco", 1, 2), ("sparse", 3, 2)),
        *(("admm", 2, 3), ("choco", 4, 2)),
    ],
)
def test_other_workers_go_on_from_the_mean_within_a_round(method, before, after, tmp_path, capsys):
    run(made_for(method, before), START, batch_at, tmp_path, 6)
    made = made_for(method, after)
    saved = Checkpointer(tmp_path / "checkpoints", read_only=True)
    old = saved.restore(None).state
    new = by_path(resume(saved, made.init.abstract(START), made.step)[0]._replace(key=()))
    flags = by_path(made.step.per_worker)
    for path, x in new.items():
        if "/residual/" in path or path not in old:
            continue
        expected = np.asarray(old[path]).mean(0) if flags[path] else old[path]
        # A mean of f32 numbers below 1, summed in another order.
        np.testing.assert_allclose(x, np.broadcast_to(expected, x.shape), atol=1e-6, err_msg=path)
    assert flags["params/w"]
    rows = run(made, START, batch_at, tmp_path, 8).rows
    assert rows[-1]["loss"] < rows[0]["loss"]
    assert f"from {before} to {after}" in capsys.readouterr().out


@pytest.mark.slow
def test_the_slices_of_a_server_are_cut_anew_for_other_workers(tmp_path):
    whole = run(made_for("server", 2, codec="none"), START, batch_at, tmp_path / "whole", 16)
    for num_steps, num_workers in (5, 2), (9, 4), (13, 3), (16, 2):  # three cut nothing
        made = made_for("server", num_workers, codec="none")
        result = run(made, START, batch_at, tmp_path / "run", num_steps)
    # Means of f32 gradients in another order, divided by their size.
    np.testing.assert_allclose(result.params["w"], whole.params["w"], atol=1e-5)


@pytest.mark.slow
def test_a_run_may_return_to_the_checkpoint_of_other_workers(tmp_path):
    run(made_for("local", 2), START, batch_at, tmp_path, 2)
    spoilt = lambda step: batch_at(step) * (np.nan if step == 2 else 1)  # noqa: E731
    rows = run(made_for("local", 4), START, spoilt, tmp_path, 4, if_not_finite="back").rows
    assert [np.isfinite(row["loss"]) for row in rows] == [True] * 4


@pytest.mark.slow
@pytest.mark.parametrize("method", ["sync", "diloco"])
def test_a_run_that_gains_a_loss_scale_keeps_its_optimiser(method, tmp_path):
    plain = made_for(method, 2)
    whole = run(plain, START, batch_at, tmp_path / "whole", 5)
    run(plain, START, batch_at, tmp_path / "run", 3)
    result = run(made_for(method, 2, scaled=True), START, batch_at, tmp_path / "run", 5)
    assert (result.rows[-1]["loss_scale"], result.rows[-1]["skipped_steps"]) == (2**15, 0)
    # The scale changes only which gradients float16 rounds; a new Adam would move by 0.1.
    np.testing.assert_allclose(result.params["w"], whole.params["w"], atol=1e-4)


@pytest.mark.slow
def test_a_trainer_converts_a_masked_method_on_sharded_weights(tmp_path, capsys):
    """The mesh has Explicit axes, and the optimizer's state lies on the host."""

    def trainer(workers, delay):
        method = sparse_loco("data", 4, 0.5, delay=delay)
        tx = optax.chain(optax.sgd(0.1), optax.masked(method, {"w": True, "b": False}))
        mesh = jax.make_mesh((workers, 2), ("data", "model"), devices=jax.devices()[: 2 * workers])
        options = {"specs": {"w": P(None, "model"), "b": P()}, "optimizer_memory": "pinned_host"}
        loss = lambda params, batch: loss_fn(params, batch, None)[0]  # noqa: E731
        return jdml.Trainer(START, loss, tx, batch_at(0), mesh=mesh, **options)

    trainer(4, 0).fit(batch_at, tmp_path / "run", 6, plot=False)
    resumed = trainer(2, 2)
    resumed.restore(tmp_path / "run")
    said = " ".join(capsys.readouterr().out.split())
    assert "sparse_loco resumes with changes: delay from 0 to 2" in said
    resumed.save(tmp_path / "converted")
    saved = Checkpointer(tmp_path / "converted/checkpoints", read_only=True).restore(None).state
    leaving, anchor = (saved[f"opt_state/1/inner_state/{x}/w"] for x in ("leaving", "anchor"))
    np.testing.assert_allclose(leaving, anchor - saved["params/w"], atol=1e-7)
    assert leaving.any()
    assert resumed.fit(batch_at, tmp_path / "converted", 8, plot=False).finished
