"""The benchmark of distributed linear models in a small run."""

import json

import pytest

from benchmarks.linear_models import cocoa
from tests.benchmarks.tables import printed_rows


@pytest.mark.slow
@pytest.mark.usefixtures("x64_restored")
def test_rounds_and_times(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(cocoa, "WORKERS", (1, 4))
    monkeypatch.setattr(cocoa, "LOSSES", {"logistic": cocoa.LOSSES["logistic"]})
    measured = "CoCoA+, measured σ'"
    monkeypatch.setattr(cocoa, "METHODS", {measured: cocoa.METHODS[measured]})
    whole = cocoa.data
    monkeypatch.setattr(cocoa, "data", lambda n, d: whole(min(n, 400), min(d, 5)))
    options = cocoa.Options(
        samples=200, features=5, sparse_features=30, non_zeros=4, strengths=(0.1,),
        sparse_strengths=(0.1,), tries=1, json=tmp_path / "rows.json",
    )  # fmt: skip
    cocoa.main(options)
    written = json.loads(options.json.read_text())
    rounds, times = written["rounds"], written["times"]
    assert len(rounds) == 2 * 2
    assert all(r["converged"] and (r["bytes"] > 0) == (r["workers"] > 1) for r in rounds)
    assert [t["method"] for t in times][:3] == ["consensus", "giant", "dane"]
    for t in times[:3]:
        assert -1e-12 <= t["relative_error"] <= 1e-6
        assert t["seconds"] > 0
    assert len(printed_rows(capsys.readouterr().out)) >= len(times) + 2
