"""The rate of accepted tokens."""

from benchmarks.islands.churn import rate_between


def test_a_rate_covers_whole_rounds_and_the_pause_at_its_end():
    rounds = [(0.0, 999, 4), (5.0, 100, 4), (10.0, 75, 3), (20.0, 25, 1), (25.0, 999, 4)]
    assert rate_between(rounds, 1.0, 12.0) == 200 / 20
    assert rate_between(rounds, 0.0, 5.0) == 100 / 5
