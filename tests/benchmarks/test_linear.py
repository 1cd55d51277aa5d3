"""The benchmark of linear models in a small run; its methods reach the required accuracy."""

import json

import pytest

from benchmarks.linear_models import linear


@pytest.mark.slow
@pytest.mark.usefixtures("x64_restored")
def test_every_method_reaches_the_accuracy(tmp_path):
    options = linear.Options(samples=300, features=4, tries=1, json=tmp_path / "rows.json")
    linear.main(options)
    rows = json.loads(options.json.read_text())["rows"]
    assert len(rows) == 6
    for row in rows:
        # The objective is not below the minimum, except for rounding errors.
        assert -1e-12 <= row["relative_error"] <= options.accuracy
        assert row["seconds"] > 0
        assert (row["ratio"] is None) == row["name"].startswith("scikit-learn")
        if row["ratio"] is not None:
            assert row["solve_seconds"] <= row["seconds"]
            assert row["compile_seconds"] > 0
