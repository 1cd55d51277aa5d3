"""The sample of the slow tests that CI runs."""

from tests.support.marks import sample_slow


class Case:
    def __init__(self, name, *marks):
        self.name, self.originalname, self.marks = name, name.partition("[")[0], marks

    def get_closest_marker(self, name):
        return name in self.marks


ALWAYS = [Case("test_a[quick]"), *(Case(f"test_page[{n}]", "slow", "never_sampled") for n in "12")]
SLOW = [Case(f"test_{test}[{n}]", "slow") for test in "abcde" for n in range(3)]


def test_without_options_all_cases_run():
    assert sample_slow(ALWAYS + SLOW, 1.0, None) == ALWAYS + SLOW


def test_a_sample_has_its_share_of_the_tests_whatever_their_order():
    kept = sample_slow(ALWAYS + SLOW, 0.5, 1)
    assert kept[:3] == ALWAYS
    assert len(kept[3:]) == len({case.originalname for case in kept[3:]}) == 3
    assert sample_slow(SLOW[::-1], 0.5, 1)[::-1] == kept[3:]


def test_every_file_keeps_a_slow_test():
    assert sample_slow(SLOW[:3], 0.01, None) == SLOW[:3]
