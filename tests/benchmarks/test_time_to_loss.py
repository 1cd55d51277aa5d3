"""The time-to-loss benchmark, on random images and a few lines of text."""

import gzip

import numpy as np
import pytest

from benchmarks.time_to_loss import __main__ as benchmark
from benchmarks.time_to_loss import report
from benchmarks.time_to_loss.curve import Point, at_goal, of_slowest, with_first_steps
from benchmarks.time_to_loss.images import PIXELS, ImageTask
from benchmarks.time_to_loss.results import Results, Run
from benchmarks.time_to_loss.settings import COMPARISONS, Comparison, Pair
from benchmarks.time_to_loss.text import PADDING, TextTask
from benchmarks.time_to_loss.worker import Setting


@pytest.fixture
def images(tmp_path):
    pixels, labels = np.random.default_rng(0).bytes(40 * PIXELS), 4 * bytes(range(10))
    for part in ("train", "t10k"):
        (tmp_path / f"{part}-images-idx3-ubyte.gz").write_bytes(gzip.compress(bytes(16) + pixels))
        (tmp_path / f"{part}-labels-idx1-ubyte.gz").write_bytes(gzip.compress(bytes(8) + labels))
    return ImageTask(tmp_path, width=32, batch=8, steps=8, eval_every=4, goal=0.01)


@pytest.fixture
def text(tmp_path):
    path = tmp_path / "text.txt"
    path.write_text("".join(f"  the power {i} is {3**i}\n" for i in 2 * list(range(40))))
    return TextTask(path, width=16, length=32, batch=2, steps=8, eval_every=4, eval_lines=8)


def test_no_line_comes_twice_in_training_and_validation(text):
    parts = [text.read(worker) for worker in (0, 1)]
    batches = [batch for own in parts for batch in [own.valid, *own.batches(0, text.steps)]]
    tokens = np.concatenate([inputs for inputs, _ in batches])
    assert len(np.unique(tokens, axis=0)) == len(tokens) == 40
    assert 0 < (tokens == PADDING).mean() < 0.5


def test_the_goal_lies_between_two_validations():
    curve = [Point(10, 1, 100, 3.0), Point(20, 5, 200, 1.0)]
    assert at_goal(curve, 2.0) == (15, 3, 150, 2.0)
    assert at_goal(curve, 0.5) is None


def test_the_slowest_worker_counts_between_any_two_validations():
    curves = [[Point(1, a, 0, 2.0), Point(2, b, 0, 1.0)] for a, b in [(1, 4), (2, 3)]]
    assert [point.seconds for point in of_slowest(curves)] == [2, 5]


def test_the_first_steps_count_at_the_pace_of_the_later_ones():
    curve = [Point(10, 0, 0, 3.0), Point(20, 1, 100, 2.0), Point(30, 4, 200, 1.0)]
    assert with_first_steps(curve) == [(10, 2, 100, 3.0), (20, 3, 200, 2.0), (30, 6, 300, 1.0)]


def test_the_fastest_methods_are_compared_by_their_medians():
    times = {
        Setting("jdml", "int8", 1): (1, 2, 9),
        Setting("jdml", "int4", 1): (1, None, None),  # it misses the goal twice
        Setting("torch", "fp16", 1): (8, 8, 8),
        Setting("torch", "bf16", 1): (3, 3, 30),
    }
    runs = [
        Run(setting, setting.program, 200, seed, 1.0, [Point(9, x or 1, 0, 1.0 if x else 2.0)])
        for setting, own in times.items()
        for seed, x in enumerate(own)
    ]
    int8, _, fp16, _ = times
    assert report.ratios_table(runs, [Pair(int8, fp16)]).splitlines()[2:] == [
        "| int8 | fp16 | 4.00 |",
        "| the fastest | the fastest | 1.50 |",
    ]


def test_every_timed_setting_is_one_that_tuning_tries():
    assert all(set(x.timed) <= set(x.tried) for x in COMPARISONS.values())


@pytest.mark.slow
@pytest.mark.peers
@pytest.mark.parametrize("name", ["images", "text"])
def test_local_sgd_has_the_same_losses_in_both_programs(network, images, text, name, monkeypatch):
    # Adam turns the rounding of a gradient that is zero, as of the keys' bias, into whole steps,
    # but those change no loss.
    both = tuple(Setting(program, "local SGD", 0.01, period=2) for program in ("jdml", "torch"))
    exact = Setting("torch", "exact", 0.1) if name == "text" else None
    monkeypatch.setitem(COMPARISONS, name, Comparison(both, both, exact=exact))
    options = {"rates": (200,), "seeds": (1,), "images": images, "text": text, "out": images.data}
    benchmark.main(benchmark.Options((name,), **options))
    runs = Results.read(images.data / f"{name}.json").runs
    found, wanted = ([point.loss for point in run.curve] for run in runs)
    assert len(found) >= 2
    np.testing.assert_allclose(found, wanted, rtol=1e-4)
    assert (images.data / "time_to_loss.png").exists()
