"""The threads experiment in a small run; with one thread it equals plain SGD."""

import numpy as np
import pytest

from experiments.threads.config import Config
from experiments.threads.run import LockedTask, LogisticTask, Variant
from jdml.communicate.pace import hogwild
from jdml.partition.samples import generator
from tests.experiments.running import assert_reported, read_rows, run_experiment


@pytest.mark.slow
def test_a_small_run(tmp_path):
    run_experiment("threads", "--threads 1 4 --steps 400", tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    for data in ("sparse", "dense"):
        for threads, lock in ((1, False), (4, False), (4, True)):
            first, *_, last = Variant(data, threads, lock).select(rows)
            assert (first["steps"], last["steps"]) == (0, 400)
            assert last["loss"] < first["loss"]
    assert_reported(tmp_path, ["sparse", "dense"], "threads")


@pytest.mark.parametrize("task_class", [LogisticTask, LockedTask])
def test_one_thread_is_sgd_on_single_samples(task_class):
    random = np.random.default_rng(0)
    x = random.normal(size=(20, 5)) * (random.random((20, 5)) < 0.5)
    y = np.where(random.random(20) < 0.5, 1.0, -1.0)
    task = task_class(x, y, rate=0.1, pause=0.0, seed=3)
    done = hogwild(task.initial_params(), task, 1, num_steps=50, copy=False)

    w = np.zeros(5)
    for index, write in enumerate(task.writes):
        sample = generator(3, index, 0).integers(20)
        np.testing.assert_array_equal(write.elements, np.flatnonzero(x[sample]))
        w += 0.1 * y[sample] * x[sample] / (1 + np.exp(y[sample] * (x[sample] @ w)))
    model = task.model if task_class is LockedTask else done.params
    np.testing.assert_allclose(model["w"], w, rtol=1e-12)
    assert task.loss(done.params) < np.log(2)


def test_every_thread_needs_a_step():
    with pytest.raises(ValueError, match="--steps 20 must be at least the 32 of --threads"):
        Config(steps=20)
