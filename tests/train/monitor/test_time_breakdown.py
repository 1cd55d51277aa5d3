"""The line that says where a run's time has gone."""

import pytest

from jdml.train.monitor import time_breakdown
from tests.support.one_weight import make, rows


@pytest.mark.parametrize(
    ("num_steps", "in_step", "expected"),
    [
        (20, 1, "of 1000 s, the run spent 60% waiting for batches, 38% evaluating"),
        (20, 1000, None),
        (5, 1, None),
    ],
)
def test_fit_names_large_shares(tmp_path, capsys, monkeypatch, num_steps, in_step, expected):
    now = [0.0]
    monkeypatch.setattr(time_breakdown, "perf_counter", lambda: now[0])

    def taking(seconds, result):
        def function(_):
            now[0] += seconds
            return result

        return function

    options = {"on_evaluation": taking(380, {}), "of_step": taking(in_step, {}), "eval_every": 0}
    trainer = make()
    trainer.fit([rows(1)], tmp_path / "first", 1, plot=False)  # compiles by the real clock
    trainer.fit(taking(30, rows(1)), tmp_path / "run", num_steps, plot=False, **options)
    said = capsys.readouterr().out
    assert expected in said if expected else "the run spent" not in said


def test_the_slow_loader_of_another_process_is_named(monkeypatch):
    monkeypatch.setattr(time_breakdown, "perf_counter", iter([0.0, 100.0]).__next__)
    monkeypatch.setattr(time_breakdown, "all_gather", lambda own, what: [own, 40.0, 1.0])
    shares = time_breakdown.TimeBreakdown()
    shares.gather_longest_wait()
    assert (
        shares.format_summary(20) == "of 100 s, the run spent 40% waiting for batches in process 1"
    )
