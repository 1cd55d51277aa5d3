"""Islands in threads, each on a mesh of its own, with a folder for a store."""

import concurrent.futures
import shutil
import signal

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

from jdml import __version__, islands
from jdml.aggregate import average_params, mean_gradients, sparse_loco, streaming_diloco
from jdml.communicate import codecs, error_feedback
from jdml.islands import Island, dense, sparse
from jdml.islands.inspection.status import status
from jdml.islands.job import Job
from jdml.islands.training.runner import MemberRunner
from jdml.sharding import make_mesh
from jdml.train import Checkpointer, make_step
from tests.islands.training import (
    EVERY,
    RATE,
    STEPS,
    Data,
    assert_close,
    first_weights,
    on_one_mesh,
    train,
)
from tests.support.waiting import PATIENCE

NESTEROV = optax.sgd(0.7, momentum=0.9, nesterov=True)


def gathered(codec):
    return {"codec": error_feedback(codec), "topology": "all_gather"}


SAME = {
    "diloco-int4": (
        dense("int4", 0.7, 0.9),
        0,
        average_params("data", EVERY, NESTEROV, **gathered(codecs.int4())),
    ),
    "local": (dense("none"), 0, average_params("data", EVERY)),
    "local-int2": (dense("int2"), 0, average_params("data", EVERY, **gathered(codecs.int2()))),
    "diloco-carried": (
        dense("none", 0.7, 0.9),
        2,
        streaming_diloco("data", EVERY, 1, NESTEROV, delay=2, carry=True),
    ),
    "sparse": (sparse(), 0, sparse_loco("data", EVERY)),
    "sparse-carried": (sparse(), EVERY, sparse_loco("data", EVERY, delay=EVERY)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SAME)
def test_two_islands_equal_the_same_rule_on_one_mesh(name, tmp_path):
    rule, delay, exchange = SAME[name]
    settings = {"rule": rule, "delay": delay, "min": 2}
    with concurrent.futures.ThreadPoolExecutor() as pool:
        a = pool.submit(train, tmp_path, "a", Data(0), **settings)
        b = pool.submit(train, tmp_path, "b", Data(1), devices=2, **settings)
        a, b = a.result()[0], b.result()[0]
    # On one mesh the last round arrives after further steps, which must do nothing.
    inner = optax.sgd(lambda step: RATE(step) * (step < STEPS))
    assert_close(a.params, on_one_mesh(optax.chain(inner, exchange), Data(0, 1), 2, STEPS + delay))
    job = Job.open(tmp_path / "store")
    for path, stored in job.arrays(job.newest()).items():
        np.testing.assert_array_equal(a.params[path], stored)
        np.testing.assert_array_equal(b.params[path], stored)
    assert [[x.tokens for x in record.changes] for record in job.records()] == [[24, 24]] * 4
    assert [row["step"] for row in a.rows] == list(range(1, STEPS + 1))
    assert {member.state for member in job.members()} == {"finished"}
    assert {x["jdml"] for x in (job.spec, *job.lives())} == {__version__}


class Stop(Exception):
    pass


def stop_at(number):
    def before(position):
        if position == number:
            raise Stop

    return before


@pytest.mark.slow
@pytest.mark.parametrize("keeps_folder", [True, False])
def test_the_same_call_goes_on_from_the_last_round(keeps_folder, tmp_path):
    """Weights, learning rate and data continue, also from a checkpoint in the middle of a round."""
    settings = {"rule": dense("none"), "delay": 0, "run": {"save_every": 7}}
    with pytest.raises(Stop):
        train(tmp_path, "a", Data(0, before=stop_at(9)), **settings)
    if not keeps_folder:
        shutil.rmtree(tmp_path / "a")
    result, _ = train(tmp_path, "a", Data(0), devices=1 if keeps_folder else 2, **settings)
    assert_close(result.params, on_one_mesh(optax.sgd(RATE), Data(0), 1))
    assert [row["step"] for row in result.rows] == list(range(1 if keeps_folder else 7, 13))
    evaluate = {"evaluate": lambda params: {"val_loss": float(params["in"][0, 0])}}
    late, _ = train(tmp_path, "late", Data(1), **settings | {"run": evaluate})
    np.testing.assert_array_equal(late.params["in"], result.params["in"])
    assert late.rows[-1]["val_loss"] == result.params["in"][0, 0]


@pytest.mark.slow
def test_local_steps_within_an_island_change_nothing(tmp_path):
    tx = optax.chain(optax.sgd(RATE), average_params("data", 2))
    local, usual = (
        train(tmp_path / str(x), "a", Data(0), 2, tx, step={"local_steps": x}, delay=0)[0]
        for x in (True, False)
    )
    losses = ([row["loss"] for row in result.rows] for result in (local, usual))
    np.testing.assert_allclose(*losses, rtol=1e-5)
    np.testing.assert_allclose(local.params["out"], usual.params["out"], atol=1e-6)


@pytest.mark.slow
def test_only_trained_weights_travel_also_with_several_steps_a_call(tmp_path):
    step = {"frozen": "^in", "steps_per_call": EVERY, "optimizer_memory": "pinned_host"}
    tx = optax.chain(mean_gradients("data"), optax.inject_hyperparams(optax.adam)(RATE))
    result, _ = train(tmp_path, "a", Data(0), tx=tx, step=step)
    job = Job.open(tmp_path / "store")
    assert list(job.arrays(job.newest())) == ["out"]
    np.testing.assert_array_equal(result.params["in"], first_weights()["in"])
    np.testing.assert_array_equal(result.params["out"], job.arrays(job.newest())["out"])
    other = first_weights() | {"in": first_weights()["in"] * 2}
    with pytest.raises(ValueError, match="which a created, has different frozen weights"):
        train(tmp_path, "b", Data(1), tx=tx, step=step, params=other)


@pytest.mark.slow
def test_other_settings_or_weights_are_refused_but_rounding_is_accepted(tmp_path):
    result, _ = train(tmp_path, "a", Data(0), run={"config": {"lr": 1}})
    weights, same = first_weights(), {"run": {"config": {"lr": 1}}}
    for changes, message in [
        ({"run": {"config": {"lr": 2}}}, "a different configuration: lr is 1 there and 2 here"),
        ({"every": 4}, "islands.every is 3 there and 4 here"),
        ({"rule": dense("int8")}, "islands.codec is int4 there and int8 here"),
        (
            {"params": weights | {"out": -weights["out"]}},
            r"different initial weights \(out differs\)",
        ),
        ({"params": weights | {"more": np.ones(2, "f")}}, "more is None there and float32"),
        ({"tx": optax.MultiSteps(optax.sgd(RATE), 2).gradient_transformation()}, "accumulate"),
    ]:
        with pytest.raises(ValueError, match=message) as refusal:
            train(tmp_path, "b", Data(1), **same | changes)
        assert "\n" not in str(refusal.value)
    assert not (tmp_path / "b").exists()
    assert [x.name for x in Job.open(tmp_path / "store").members()] == ["a"]
    rounded = jax.tree.map(lambda x: np.nextafter(x, np.float32(9)), weights)
    late, said = train(tmp_path, "b", Data(1), params=rounded, **same)
    assert "differ by rounding" in said
    np.testing.assert_array_equal(late.params["in"], result.params["in"])


@pytest.mark.slow
def test_an_island_saves_and_ends_when_the_store_stays_away(tmp_path, monkeypatch):
    def unmount(position):
        if position == 5:
            (tmp_path / "store").rename(tmp_path / "away")

    monkeypatch.setattr("jdml.islands.training.runner.LEAVING_SECONDS", 0.0)  # nobody can be told
    with pytest.raises(OSError, match=r"has waited 0\.3 s for the store: .* has disappeared"):
        train(tmp_path, "a", Data(0, before=unmount), patience=0.3, grace=1.0)
    assert not (tmp_path / "store").exists()
    assert Checkpointer(tmp_path / "a/checkpoints", read_only=True).latest_step() >= 6
    (tmp_path / "away").rename(tmp_path / "store")
    monkeypatch.setattr("jdml.islands.training.runner.LEAVING_SECONDS", PATIENCE)
    assert train(tmp_path, "a", Data(0))[0].finished


@pytest.mark.slow
def test_a_signal_ends_the_wait_for_other_islands(tmp_path, monkeypatch):
    wait = MemberRunner._wait

    def interrupted(runner, for_whom):
        if runner.scheduler.unsent == EVERY and runner.member.job.offers():
            monkeypatch.setattr(MemberRunner, "_wait", wait)
            signal.raise_signal(signal.SIGINT)
        wait(runner, for_whom)

    monkeypatch.setattr(MemberRunner, "_wait", interrupted)
    result, said = train(tmp_path, "a", Data(0), min=2)
    assert not result.finished
    assert f"loses its last {EVERY} steps" in said
    assert [x.state for x in Job.open(tmp_path / "store").members()] == ["left"]
    again, said = train(tmp_path, "a", Data(0))
    assert again.finished
    assert f"has lost the steps {result.step - EVERY + 1} to {result.step}" in said


@pytest.mark.slow
def test_an_island_goes_back_to_the_global_model_after_a_loss_that_is_not_finite(tmp_path):
    class Poisoned(Data):
        def __next__(self):
            return super().__next__() * (np.nan if self.position == 5 else 1)

    run = {"if_not_finite": "back", "save_every": 2}
    result, _ = train(tmp_path, "a", Poisoned(0), run=run, delay=0, rule=dense("none"))
    assert result.finished
    assert np.isfinite(result.params["in"]).all()
    assert [x.steps for r in Job.open(tmp_path / "store").records() for x in r.changes] == [3] * 4


@pytest.mark.slow
def test_the_store_has_the_global_models_loss_and_the_models_state(tmp_path):
    """The islands pull towards +1 and -1, so the global model stays at 0."""

    def pulled(params, state, batch, key):
        return jnp.mean((params["w"] - batch) ** 2), ({}, {"mean": batch.mean()})

    def evaluate(params, state):
        return {"val_loss": float(params["w"][0] - 1) ** 2}

    params, state = {"w": np.zeros(1, np.float32)}, {"mean": np.zeros((), np.float32)}

    def run(name, target):
        mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
        tx = optax.chain(mean_gradients("data"), optax.sgd(0.2))
        return islands.run(
            make_step(pulled, tx, mesh, model_state="mean"),
            params,
            lambda number: np.full(4, target, np.float32),
            tmp_path / name,
            6,
            island=Island(tmp_path / "store", name, 3, 2, delay=0, grace=200.0),
            model_state=state,
            evaluate=evaluate,
            eval_every=2,
            console=Console(quiet=True),
        )

    with concurrent.futures.ThreadPoolExecutor() as pool:
        results = list(pool.map(run, "ab", [1.0, -1.0]))
    assert [row["val_loss"] for row in results[0].rows if "val_loss" in row] == [1.0] * 3
    job = Job.open(tmp_path / "store")
    assert [(x.val_loss, x.val_round) for x in status(job).islands] == [(1.0, 2)] * 2
    assert islands.with_state({"mean": np.ones((), np.float32)}, job) == {"mean": 0.0}
    with pytest.warns(UserWarning, match="with_state"):
        islands.with_weights(params, job)
