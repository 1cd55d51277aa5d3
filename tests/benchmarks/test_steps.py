"""What counts as a regression between two records of ``benchmarks.steps``."""

import math

import pytest

from benchmarks.steps.compare import find_regressions

BEFORE = {
    "losses": [2.0, 1.0],
    "sent_bytes": 1000,
    "memory_bytes": 1000,
    "compilations": 5,
    "start_seconds": 2.0,
}


@pytest.mark.parametrize(
    ("name", "changes", "reported"),
    [
        ("data", {"losses": [2.0, 1.000001], "sent_bytes": 1009, "start_seconds": 2.2}, []),
        ("data", {"memory_bytes": 500, "compilations": 4, "start_calls": 10**6}, []),
        ("int8", {"losses": [2.0, 1.0001]}, []),
        ("data", {"losses": [2.0, 1.0001]}, ["losses"]),
        ("data", {"losses": [2.0, math.nan]}, ["losses"]),
        ("data", {"losses": [2.0]}, ["losses"]),
        ("data", {"sent_bytes": 1011, "memory_bytes": 1011}, ["sent_bytes", "memory_bytes"]),
        ("data", {"compilations": 6, "start_seconds": 3.0}, ["compilations", "start_seconds"]),
    ],
)
def test_only_figures_that_became_worse_are_reported(name, changes, reported):
    lines = find_regressions(name, BEFORE, BEFORE | changes)
    assert [line.split()[0] for line in lines] == reported
