"""The Trainer's state in a folder, on the devices and after a stop."""

import gc
import itertools
import shutil
import signal
import subprocess
import sys
import warnings
from pathlib import Path

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.train import Checkpointer, NotFiniteError
from tests.support.compiling import child_environment
from tests.support.one_weight import make, preempted, rows, saved_steps, weight
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.usefixtures("without_pictures")


def test_a_longer_fit_leaves_the_best_weights_and_compares_on_its_own_validation(tmp_path, capsys):
    trainer = make()
    for num_steps, target, best in (4, 0.5, 1), (5, 0.5, 1), (6, 2, 6), (7, 2, 7):
        trainer.fit([rows(1)], tmp_path, num_steps, validation=rows(target), best="val_loss")
        assert (trainer.step_number, weight(trainer)) == (best, 1 - 0.5**best)
    printed = capsys.readouterr().out
    assert "of step 4, not from the best weights of step 1" in printed
    assert printed.count("had val_loss 0, and has 2.25 on the current validation") == 1
    assert "were not kept" not in printed
    trainer.step(rows(3))  # a last step that no evaluation has seen
    assert trainer.fit([rows(1)], tmp_path, 8, validation=rows(2), best="val_loss").step == 8


def test_a_moved_run_and_its_copy_keep_their_settings_and_their_position(tmp_path):
    trainer, options = make(optax.sgd(0.5)), {"config": {"rate": 0.5}, "save_every": 1}
    trainer.fit(rows, tmp_path / "run", 3, keep=9, **options)
    moved = (tmp_path / "run").rename(tmp_path / "moved")
    trainer.step(rows(0))
    for folder in moved, tmp_path / "copy":
        trainer.save(folder)
    for folder in moved, tmp_path / "copy":
        assert trainer.fit(rows, folder, 5, **options).rows[-1]["loss"] == 4**2
    assert saved_steps(moved) == [1, 2, 3, 4, 5]


def test_batches_may_read_and_save_the_state_but_not_change_it(tmp_path):
    trainer, seen = make(), []

    def batch_at(number):
        seen.append(weight(trainer))
        with pytest.raises(RuntimeError, match="fit is running"):
            trainer.step(rows(0))
        return rows(1)

    trainer.fit(batch_at, tmp_path, 3, between=lambda *_: trainer.save(tmp_path), keep=9)
    assert (seen, saved_steps(tmp_path)) == ([0, 0.5, 0.75], [0, 1, 2, 3])


def test_after_a_nan_the_trainer_goes_back_and_says_so(tmp_path):
    trainer, batches = make(), [rows(1), rows(1), rows(np.nan)]
    trainer.step(rows(1))
    with pytest.raises(NotFiniteError, match="returned to its state before this call"):
        trainer.fit(batches, tmp_path, 5)
    assert (trainer.step_number, weight(trainer)) == (1, 0.5)
    with pytest.raises(NotFiniteError, match="returned to step 2"):
        trainer.fit(batches, tmp_path, 5, save_every=2)
    assert (trainer.step_number, weight(trainer)) == (2, 0.875)
    trainer.step(rows(np.nan))
    with pytest.raises(ValueError, match="'w' have NaNs"):
        trainer.export(tmp_path)


def test_a_loop_saves_again_the_step_whose_checkpoint_was_damaged(tmp_path):
    trainer = make()
    for _ in range(2):
        trainer.step(rows(1))
        trainer.save(tmp_path)
    shutil.rmtree(tmp_path / "checkpoints/2/state")
    with pytest.warns(UserWarning, match="step 2"):
        assert trainer.restore(tmp_path) == 1
    trainer.step(rows(1))
    trainer.save(tmp_path)
    assert (trainer.restore(tmp_path), weight(trainer)) == (2, 0.75)


def test_ctrl_c_while_a_checkpoint_is_read_is_not_taken_for_damage(tmp_path, monkeypatch):
    def interrupted(*_):
        raise RuntimeError("as Orbax wraps it") from KeyboardInterrupt()

    trainer = make()
    trainer.fit([rows(1)], tmp_path, 2, save_every=1)
    monkeypatch.setattr("jdml.train.saving.orbax.read_arrays", interrupted)
    with pytest.raises(KeyboardInterrupt):
        trainer.restore(tmp_path)
    assert weight(trainer) == 0.75


def test_saving_into_another_run_removes_nothing_and_says_so(tmp_path, caplog):
    make().fit([rows(1)], tmp_path, 1, keep=1)
    other = make()
    for _ in range(2):
        other.step(rows(5))
    other.save(tmp_path)
    assert saved_steps(tmp_path) == [1, 2]
    assert "was not restored from step 1" in caplog.text
    other.fit([rows(5)], tmp_path, 3)
    assert saved_steps(tmp_path) == [1, 3]


MOMENTUM = optax.sgd(0.1, momentum=0.5)
METHODS = {
    "int8": optax.chain(mean_gradients("data", int8()), MOMENTUM),
    "feedback": optax.chain(mean_gradients("data", error_feedback(int8())), MOMENTUM),
    "local": optax.chain(MOMENTUM, average_params("data", every=8, codec=int8())),
}


@pytest.mark.quick("local")
@pytest.mark.parametrize("method", METHODS)
def test_a_plain_run_goes_on_with_workers_and_back(method, tmp_path):
    batch = np.linspace(0, 2, 8, dtype=np.float32)[:, None]  # the workers' models drift apart
    w = momentum = average = 0.0
    for number, optimizer in enumerate([MOMENTUM, METHODS[method], MOMENTUM], 1):
        trainer = make(optimizer, ema=0.5)
        with warnings.catch_warnings():
            if number == 3:  # the method's own state is left behind
                warnings.filterwarnings("ignore", ".*the optimizer at 'opt_state' has changed")
            trainer.fit([batch], tmp_path, number)
        momentum = 0.5 * momentum + 2 * (w - 1)
        w -= 0.1 * momentum
        average += 9 / (10 + number) * (w - average)
        found = weight(trainer), trainer.ema_model["w"].item()
        assert found == pytest.approx((w, average), rel=1e-4)


SIZE = 2 * 12_347  # of no other test's arrays


def copies_on_device_0():
    """In units of one shard of the weight."""
    gc.collect()
    shards = [x.addressable_shards[0] for x in jax.live_arrays() if x.size in (SIZE, SIZE // 2)]
    sizes = {x.data.unsafe_buffer_pointer(): x.data.size for x in shards if x.device.id == 0}
    return sum(sizes.values()) / (SIZE // 2)


@pytest.mark.quick("arrays")
@pytest.mark.parametrize("kind", ["function", "arrays"])
def test_the_devices_hold_one_state(kind, tmp_path, monkeypatch):
    create, counts, restore = lambda: {"w": jnp.zeros(SIZE)}, [], Checkpointer.restore
    options = {"mesh": {"fsdp": 2}, "specs": jax.P("fsdp")}
    trainer = make(MOMENTUM, create if kind == "function" else create(), **options)

    def counting(function):
        return lambda *args, **more: counts.append(copies_on_device_0()) or function(*args, **more)

    monkeypatch.setattr(Checkpointer, "restore", counting(restore))
    for name, num_steps in ("first", 1), ("second", 2), ("first", 2):
        trainer.fit(counting(lambda _: rows(1)), tmp_path / name, num_steps)
    assert counts == [2, 2, 2, 0, 2]  # weight and momentum; nothing while a checkpoint is read


def test_the_budget_counts_a_model_that_the_user_keeps(capsys):
    options = {"mesh": {"fsdp": 2}, "specs": jax.P("fsdp"), "memory": 1.8e7}
    make(model={"w": jnp.zeros(500_000)}, **options).step(rows(1))
    assert "other arrays" not in capsys.readouterr().out
    kept = {"w": jnp.zeros(500_000)}
    trainer = make(model=kept, **options)
    trainer.step(rows(1))
    assert "other arrays of this program take 2.00 MB" in capsys.readouterr().out
    assert trainer.explain().memory.usable_bytes == 16e6


def test_validation_and_predictions_may_reuse_a_buffer(tmp_path):
    def batches():
        buffer = rows(0)
        for value in range(4):
            buffer[:] = value
            yield buffer

    trainer = make()
    assert trainer.fit([rows(0)], tmp_path, 2, validation=batches()).rows[-1]["val_loss"] == 3.5
    assert trainer.predict(batches(), lambda _, x: x)[::8, 0].tolist() == [0, 1, 2, 3]


def test_batches_of_an_endless_grain_dataset_have_no_epochs(tmp_path):
    endless = grain.MapDataset.source(np.ones((3, 1), np.float32)).repeat().batch(8)
    trainer = jdml.Trainer(
        {"w": 1.0}, lambda model, x: model["w"] * x.mean(), optax.sgd(1), endless[0]
    )
    with pytest.raises(ValueError, match="steps_per_epoch"):
        trainer.fit(endless, tmp_path, epochs=1)
    with pytest.raises(ValueError, match="is endless"):
        trainer.evaluate(endless)


def test_endless_validation_is_refused(tmp_path, monkeypatch):
    class Stream:
        def __iter__(self):
            return itertools.repeat(rows(0))

    trainer = make()
    with pytest.raises(ValueError, match="the cycle is endless"):
        trainer.fit(rows, tmp_path, 1, validation=itertools.cycle(Stream()))
    monkeypatch.setattr("jdml.train.task.inference.finite_batches.WARN_AFTER_BATCHES", 2)
    monkeypatch.setattr("jdml.train.task.inference.finite_batches.MAX_VALIDATION_BATCHES", 4)
    for endless in iter(Stream()), Stream():
        assert not list(tmp_path.iterdir())
        with pytest.warns(UserWarning, match="after 2"), pytest.raises(ValueError, match="after 4"):
            trainer.fit(rows, tmp_path, 1, validation=endless)
    assert trainer.fit(rows, tmp_path, 1, validation=[rows(1)] * 5).rows[-1]["val_loss"] == 1


def test_a_stop_that_the_script_overlooks_is_not_taken_for_the_end(tmp_path):
    trainer = make()
    result = trainer.fit(preempted, tmp_path / "first", 9)
    with pytest.raises(SystemExit, match="75"):
        trainer.fit(rows, tmp_path / "second", 1)
    assert not result.finished
    trainer.export(tmp_path)
    assert trainer.fit(rows, tmp_path / "second", 1).finished


@pytest.mark.slow
def test_ctrl_c_in_one_trainer_keeps_another_from_its_half_trained_weights(tmp_path, monkeypatch):
    def interrupt(state, step, *_):
        if step == 1:
            signal.raise_signal(signal.SIGINT)

    monkeypatch.delattr(sys, "ps1", raising=False)
    make().fit(rows, tmp_path / "head", 9, between=interrupt)
    (second := make()).load(tmp_path / "head")
    with pytest.raises(SystemExit, match="75"):
        second.fit(rows, tmp_path / "all", 1)
    assert not (tmp_path / "all").exists()
    monkeypatch.setattr(sys, "ps1", "In : ", raising=False)  # a notebook goes on
    with pytest.warns(UserWarning, match="finish that run first"):
        assert second.fit(rows, tmp_path / "all", 1).finished


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "status"), [("", 75), ("result.finished or sys.exit(3)", 3)])
def test_the_status_of_a_preempted_script(ending, status, tmp_path):
    script = f"""
import atexit, sys
atexit.register(print, "an earlier exit handler")
from tests.support.one_weight import make, preempted
result = make(mesh={{}}).fit(preempted, sys.argv[1], 9)
{ending}
"""
    done = subprocess.run(
        [sys.executable, "-c", script, tmp_path],
        cwd=Path(__file__).parents[3],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert (done.returncode, saved_steps(tmp_path)) == (status, [2]), done.stderr
    assert done.stdout.endswith("an earlier exit handler\n")
