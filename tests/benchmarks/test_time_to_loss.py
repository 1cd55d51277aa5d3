"""The time-to-loss benchmark, on random images."""

import gzip
import json

import numpy as np
import pytest

from benchmarks.time_to_loss import __main__ as benchmark
from benchmarks.time_to_loss.curve import Point, at_goal
from benchmarks.time_to_loss.problem import PIXELS, Data, Task
from benchmarks.time_to_loss.settings import COMPARISONS, Comparison, candidates
from benchmarks.time_to_loss.worker import Setting


@pytest.fixture
def task(tmp_path):
    images, labels = np.random.default_rng(0).bytes(40 * PIXELS), 4 * bytes(range(10))
    for part in ("train", "t10k"):
        (tmp_path / f"{part}-images-idx3-ubyte.gz").write_bytes(gzip.compress(bytes(16) + images))
        (tmp_path / f"{part}-labels-idx1-ubyte.gz").write_bytes(gzip.compress(bytes(8) + labels))
    return Task(tmp_path, width=32, batch=8, steps=8, period=2, goal=0.01)


def test_workers_with_unlike_data_share_no_class(task):
    batches = (Data(task, worker).batches("by class", 0, task.steps) for worker in (0, 1))
    classes = [np.unique([labels for _, labels in own]).tolist() for own in batches]
    assert classes == [[0, 1, 2, 3, 4], [5, 6, 7, 8, 9]]


def test_the_goal_lies_between_two_validations():
    curve = [Point(10, 1, 100, 3.0), Point(20, 5, 200, 1.0)]
    assert at_goal(curve, 2.0) == (15, 3, 150, 2.0)
    assert at_goal(curve, 0.5) is None


def test_every_setting_is_one_that_tuning_tries():
    assert all(x in candidates(x) for _, settings in COMPARISONS.values() for x in settings)


@pytest.mark.slow
@pytest.mark.peers
def test_admm_without_a_penalty_has_the_losses_of_pytorchs_local_sgd(network, task, monkeypatch):
    ours = Setting("jdml", "ADMM from consensus", 0.05, rho=1e-9)
    theirs = Setting("torch", "local SGD", 0.05)
    monkeypatch.setitem(COMPARISONS, "local", Comparison("random", (ours, theirs)))
    benchmark.main(benchmark.Options(task, ("local",), rates=(200,), seeds=(1,), out=task.data))
    runs = json.loads((task.data / "curves.json").read_text())["local"]["200"]
    found, wanted = ([Point(*point).loss for point in runs[x.name][0]] for x in (ours, theirs))
    assert len(found) == 2
    np.testing.assert_allclose(found, wanted, rtol=1e-4)
    assert (task.data / "time_to_loss.png").exists()
