"""The SDCA benchmark in a small run; both programs reach the required duality gap."""

import json

import pytest

from benchmarks.linear_models import sdca


@pytest.mark.slow
@pytest.mark.usefixtures("x64_restored")
def test_both_reach_the_gap(tmp_path):
    file = tmp_path / "rows.json"
    sdca.main(sdca.Options(cases=("wide",), losses=("hinge",), gap=1e-3, tries=1, json=file))
    (row,) = json.loads(file.read_text())["rows"]
    assert 0 <= row["our_gap"] <= 1e-3
    assert -1e-12 <= row["their_gap"] <= 1e-3
    assert min(row["passes"]) >= 1
    assert 0 < row["solving"] <= row["ours"]
    assert row["ratio"] == pytest.approx(row["ours"] / row["theirs"])
