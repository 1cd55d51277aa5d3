"""The pace benchmark in a small run."""

import json
import sys

import numpy as np
import pytest

from benchmarks.asynchronous import pace, pace_figure
from benchmarks.asynchronous.pace_figure import Figure
from jdml.communicate.pace import run_threads


@pytest.fixture
def small(monkeypatch):
    monkeypatch.setattr(pace_figure, "NUM_BYTES", 200_000)
    monkeypatch.setattr(pace, "TRIES", 3)
    monkeypatch.setattr(pace, "NUM_EVENTS", 1000)

    def for_twenty_pushes(server, workers, seconds, **options):
        return run_threads(server, workers, num_versions=20, **options)

    monkeypatch.setattr(pace, "run_threads", for_twenty_pushes)


@pytest.mark.slow
def test_every_row_is_measured_in_its_unit(small):
    figures = [
        figure
        for row in (pace.server_row, pace.straggler_row, pace.virtual_row)
        for figure in row()
    ]
    assert [f.unit for f in figures] == ["ms", "ms", "of alone", "events/s", "events/s"]
    assert all(np.isfinite(f.value) and f.value > 0 for f in figures)


def test_the_tree_has_the_bytes_that_are_named():
    tree = pace_figure.fifty_megabytes()
    assert sum(x.nbytes for x in tree.values()) == pytest.approx(50e6, rel=1e-3)
    assert len({x.shape for x in tree.values()}) == len(tree)


def test_the_chosen_rows_are_written(monkeypatch, tmp_path):
    rows = {
        "first": lambda: [Figure("a", 1.0, "ms", note="so")],
        "second": lambda: [Figure("b", 3.0, "ms")],
    }
    monkeypatch.setattr(pace, "rows", lambda: rows)
    path = tmp_path / "figures.json"
    monkeypatch.setattr(sys, "argv", ["pace", "first", "--json", str(path)])
    pace.main()
    (row,) = json.loads(path.read_text())["rows"]
    assert row == {"name": "a", "value": 1.0, "unit": "ms", "note": "so"}
    monkeypatch.setattr(sys, "argv", ["pace", "--json", str(path)])
    pace.main()
    assert len(json.loads(path.read_text())["rows"]) == 2
    monkeypatch.setattr(sys, "argv", ["pace", "other"])
    with pytest.raises(SystemExit, match="unknown rows: other; expected some of first, second"):
        pace.main()
