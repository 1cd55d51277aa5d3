"""The benchmark of codecs in a small run."""

from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.communication import codecs
from tests.benchmarks.tables import printed_rows


@pytest.mark.slow
def test_a_row_has_speed_bits_and_error(monkeypatch, capsys):
    monkeypatch.setattr(codecs, "NUM_ELEMENTS", 1 << 15)
    monkeypatch.setattr(codecs, "keep_to_one_core", lambda: None)
    # Every run takes as long as 20 GB/s would.
    monkeypatch.setattr(codecs, "cpu_seconds", lambda run: (run(), codecs.GIGABYTES / 20)[1])
    monkeypatch.setattr("sys.argv", ["codecs", "int8", "top_k 1 %, int8"])
    codecs.main()
    dense, sparse = (np.array(row[1:], float) for row in printed_rows(capsys.readouterr().out))
    assert list(dense[:4]) == [20, 20, 10, 20]
    assert dense[4] == 8 + 32 / 256  # a scale for each block
    assert 0 < dense[-1] < 0.01
    assert 0 < sparse[4] < 1
    assert 0.9 < sparse[-1] < 1  # the largest 1 % of normal values have 8 % of the squares


def test_takes_the_least_of_ten_tries_after_one_for_warm_up(monkeypatch):
    durations, taken = [1, 9, 8, 7, 3, 7, 8, 9, 9, 9, 9, 2], []
    monkeypatch.setattr(codecs, "time", SimpleNamespace(process_time=lambda: sum(taken)))
    assert codecs.cpu_seconds(lambda: taken.append(durations.pop(0)), seconds=0) == 3
    assert len(taken) == 1 + 10


def test_names_what_it_does_not_know(monkeypatch):
    monkeypatch.setattr(codecs, "keep_to_one_core", lambda: None)
    monkeypatch.setattr("sys.argv", ["codecs", "int9"])
    with pytest.raises(SystemExit, match="unknown codecs: int9; expected some of identity"):
        codecs.main()
