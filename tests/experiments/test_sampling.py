"""The sampling experiment in a small run, and the parts of the data that each worker gets."""

import numpy as np
import pytest

from experiments.sampling.config import Config
from experiments.sampling.picture import owners
from tests.experiments.running import assert_reported, read_rows, run_experiment


@pytest.mark.slow
def test_a_small_run(tmp_path):
    run_experiment("sampling", "--epochs 3 --workers 4 --rounds 10 --steps 1000", tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    last = {(row["part"], row["name"]): row["value"] for row in rows}
    assert last["order", "shuffled in each epoch"] < last["order", "sorted by digit"]
    assert last["division", "at random"] < last["division", "by digit"]
    assert last["source", "fresh: test loss"] < last["source", "stored: test loss"]
    assert_reported(tmp_path, [name for _, name in last], "divisions", "sampling")


def test_who_has_what():
    digits = np.repeat(np.arange(10), 8)
    found = owners(16, digits, Config(workers=4))
    for name, table in found.items():
        assert table.shape == (80, 16), name
        assert set(np.unique(table)) == {0, 1, 2, 3}
    assert np.ptp(found["by feature"], axis=0).max() == 0
    assert all(np.ptp(found[name], axis=1).max() == 0 for name in found if name != "by feature")
    assert np.all(np.diff(found["by digit"][:, 0]) >= 0)


def test_refused():
    with pytest.raises(ValueError, match=r"--stored 4 must be at least --batch 8"):
        Config(stored=4)
    with pytest.raises(ValueError, match=r"--workers 32 with --batch 64 need more than the 1,797"):
        Config(workers=32, batch=64)
    with pytest.raises(ValueError, match=r"--steps 30 must be a multiple of 20"):
        Config(steps=30)
