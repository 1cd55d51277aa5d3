"""The experiment that compares solvers on one worker, in a small run."""

import pytest

from experiments.one_worker.methods import RATES
from experiments.one_worker.run import rank
from tests.experiments.running import assert_reported, read_rows, run_experiment


@pytest.mark.slow
def test_a_small_run(tmp_path):
    run_experiment("one_worker", "--methods SGD L-BFGS SDCA --passes 20", tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    last = {row["method"]: row for row in rows}
    assert last["L-BFGS"]["gap"] < 1e-4 < last["SGD"]["gap"] < 0.1
    assert last["SDCA"]["gap"] < 1e-4
    assert last["SGD"]["rate"] in RATES[1:-1]
    assert all(row["passes"] <= 20 for row in rows)
    assert_reported(tmp_path, last, "one_worker")


def test_the_best_run_reaches_the_finest_level_first():
    def run_of(*gaps):
        return [{"method": "SGD", "passes": i, "gap": gap} for i, gap in enumerate(gaps)]

    best_first = [
        run_of(1, 0.5, 1e-5),
        run_of(1, 1e-3, 1e-3),
        run_of(1, 0.5, 1e-3),
        run_of(1, 0.5, 0.1),
        run_of(1, float("nan")),
    ]
    assert sorted(reversed(best_first), key=rank) == best_first
