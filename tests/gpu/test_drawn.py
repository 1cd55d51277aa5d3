"""On eight H100s, jdml ties with ``jax.jit`` and its best sharded input dim, or beats them."""

import pytest

from benchmarks.planning.drawn.__main__ import MAX_RATIO, compare

pytestmark = pytest.mark.slow

# The seed of a program of each kind, and the largest ratio of the estimated times.
CASES = {
    "a batch of 63": (1, MAX_RATIO),
    "points": (36, MAX_RATIO),
    "frames": (45, MAX_RATIO),
    "mean pooling": (102, MAX_RATIO),
    "a recurrence": (164, 0.65),
    "odd nodes that are better sharded": (159, MAX_RATIO),
    "odd nodes that are better whole": (212, MAX_RATIO),
    "one example, whose windows look like a batch": (366, MAX_RATIO),
    "windows that the devices do not divide": (283, MAX_RATIO),
}


@pytest.mark.parametrize("case", CASES)
def test_the_plan_is_not_behind(case, tmp_path):
    seed, max_ratio = CASES[case]
    row = compare(seed, "jit", plans=False, folder=tmp_path)
    assert row.ratio <= max_ratio, row.text
