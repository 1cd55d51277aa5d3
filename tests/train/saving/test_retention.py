"""A folder remembers what it keeps, and only a run itself removes its checkpoints."""

import json

import jax.numpy as jnp
import numpy as np
import pytest

from jdml.train import Checkpointer
from jdml.train.saving.record import seal, unseal

pytestmark = pytest.mark.slow


def save_steps(saver, steps, run=0):
    with saver:
        for step in steps:
            saver.save(step, {"w": np.float32([run, step])}, metrics={"loss": step})


def resume(saver):
    saver.restore({"w": np.zeros(2, np.float32)}, missing_ok=True)
    return saver


@pytest.mark.parametrize(
    ("options", "kept"),
    [
        ({"keep": 4}, [3, 4, 5, 6]),
        ({"keep": 1, "keep_every": 2}, [2, 4, 6]),
        ({"keep": 1, "best_metric": "loss", "keep_best": 3}, [1, 2, 3, 6]),
    ],
)
def test_a_folder_remembers_what_it_keeps(tmp_path, options, kept):
    opened_early = Checkpointer(tmp_path)
    save_steps(Checkpointer(tmp_path, **options), [1, 2, 3, 4])
    save_steps(resume(opened_early), [5])
    save_steps(resume(Checkpointer(tmp_path)), [6])
    assert opened_early.steps() == kept
    save_steps(resume(Checkpointer(tmp_path, keep=1, keep_every=0, keep_best=1)), [7])
    milestones = [2, 4, 6] if "keep_every" in options else []
    assert opened_early.steps() == ([1, 7] if "best_metric" in options else [*milestones, 7])


@pytest.mark.parametrize("dtype", [np.float32, jnp.bfloat16, np.complex64])
def test_the_last_step_before_a_nan_is_kept_until_the_run_is_finite_again(tmp_path, caplog, dtype):
    def save(saver, step, weight):
        state = {"w": np.full(2, weight, dtype), "lowest loss": np.float32(np.inf)}
        saver.save(step, state, wait=True)

    with Checkpointer(tmp_path, keep=1) as saver:
        for step, weight in enumerate([0, 1, np.inf, np.nan]):
            save(saver, step, weight)
        assert saver.steps() == [1, 3]
    assert caplog.text.count("after step 1 in") == 1
    assert "lowest loss" not in caplog.text
    with Checkpointer(tmp_path) as saver:
        saver.restore({"w": np.zeros(2, dtype)})
        assert caplog.text.count("after step 1 in") == 2
        save(saver, 4, np.nan)
        assert saver.steps() == [1, 4]
        save(saver, 5, 0)
        assert saver.steps() == [5]


def test_a_rewound_run_has_its_latest_settings(tmp_path):
    save_steps(Checkpointer(tmp_path, keep=1), [1])
    save_steps(resume(Checkpointer(tmp_path, keep=2)), [2])
    saver = Checkpointer(tmp_path)
    saver.restore({"w": np.zeros(2, np.float32)}, step=1)
    save_steps(saver, [2, 3], run=1)
    assert saver.steps() == [2, 3]


def test_a_new_run_never_removes_the_steps_of_the_one_before(tmp_path, caplog):
    save_steps(Checkpointer(tmp_path, keep=2), [1, 2])
    save_steps(Checkpointer(tmp_path, keep=1), [10, 20], run=1)
    assert caplog.text.count("Step 10 starts a new run") == 1
    save_steps(saver := resume(Checkpointer(tmp_path)), [30], run=1)
    assert saver.steps() == [1, 2, 30]


@pytest.mark.parametrize("shared_steps", [[], [1]])
def test_a_run_keeps_what_another_has_saved_since_its_restore(tmp_path, shared_steps):
    save_steps(Checkpointer(tmp_path, keep=1), shared_steps)
    slow = resume(Checkpointer(tmp_path, keep=1))
    save_steps(resume(Checkpointer(tmp_path)), [5], run=1)
    save_steps(slow, [10, 20])
    assert slow.steps() == [5, 20]


@pytest.mark.parametrize(
    ("options", "unrecorded", "kept"),
    [
        ({"keep": 9}, ["keep"], [1, 2, 3, 4, 5]),
        ({"keep": 2}, [], [4, 5]),
        ({"keep": 1, "best_metric": "loss"}, ["best"], [1, 5]),
        ({"keep": 1, "best_metric": "loss", "keep_best": 2}, [], [1, 2, 4, 5]),
    ],
)
def test_steps_that_an_unrecorded_setting_has_kept_stay(tmp_path, options, unrecorded, kept):
    save_steps(Checkpointer(tmp_path, **options), [1, 2, 3, 4])
    for file in tmp_path.glob("*/record/record.json"):
        record = unseal(file.read_bytes())
        for name in ("first_step", "keep_best", *unrecorded):
            del record[name]
        file.write_text(json.dumps(seal(record)))
    save_steps(saver := resume(Checkpointer(tmp_path)), [5])
    assert saver.steps() == kept
