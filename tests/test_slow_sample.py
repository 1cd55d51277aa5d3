"""The sample of the slow tests that CI runs."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.marks import default_seed, sample_slow
from tests.support.waiting import PATIENCE


class Case:
    def __init__(self, name, *marks):
        self.nodeid, self.test, self.marks = f"test_x.py::{name}", name.partition("[")[0], marks

    def get_closest_marker(self, name):
        return name in self.marks


ALWAYS = [Case("test_a[quick]"), *(Case(f"test_page[{n}]", "slow", "never_sampled") for n in "12")]
SLOW = [Case(f"test_{test}[{n}]", "slow") for test in "abcde" for n in range(3)]
CORE = [Case(f"test_a[core{n}]", "slow", "core") for n in range(3)]


def test_without_options_all_cases_run():
    assert sample_slow(ALWAYS + SLOW + CORE, 1.0, None, None) == ALWAYS + SLOW + CORE


def test_a_sample_has_its_share_of_the_tests_whatever_their_order():
    kept = sample_slow(ALWAYS + SLOW, 0.6, 1, "seed")
    assert kept[:3] == ALWAYS
    assert len(kept[3:]) == len({case.test for case in kept[3:]}) == 3
    assert sample_slow(SLOW[::-1], 0.6, 1, "seed")[::-1] == kept[3:]


def test_the_only_test_of_a_file_is_drawn_in_its_share_of_the_samples():
    num_drawn = sum(len(sample_slow(SLOW[:3], 0.25, 1, seed)) for seed in range(400))
    assert num_drawn == pytest.approx(100, abs=26)  # three standard deviations


def test_every_case_is_drawn_and_every_sample_has_one_core_case():
    samples = [set(sample_slow(SLOW + CORE, 0.4, 1, seed)) for seed in range(100)]
    assert set.union(*samples) == {*SLOW, *CORE}
    assert all(len(sample) == 3 and len(sample & set(CORE)) == 1 for sample in samples)


def output_of(folder, *command, **variables):
    env = {k: v for k, v in os.environ.items() if not k.startswith(("GIT_", "PYTEST_", "JDML_"))}
    env |= variables
    return subprocess.check_output(command, cwd=folder, env=env, text=True, timeout=PATIENCE)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_the_default_seed_is_the_commit_or_else_random(tmp_path):
    def git(*words):
        return output_of(tmp_path, "git", *words, GIT_CONFIG_GLOBAL=os.devnull)

    git("init")
    assert default_seed(tmp_path) != default_seed(tmp_path)  # there is no commit yet
    for message in "ab":
        git("-c", "user.name=a", "-c", "user.email=a", "commit", "--allow-empty", "-m", message)
        assert default_seed(tmp_path) == git("rev-parse", "HEAD")[:8]
    clone = tmp_path / "clone"
    git("clone", "--depth=1", tmp_path.as_uri(), clone)
    assert default_seed(clone) == default_seed(tmp_path)
    shutil.rmtree(clone / ".git")
    assert default_seed(clone) != default_seed(clone)


@pytest.mark.slow
def test_the_printed_options_reproduce_a_random_sample_of_xdist(tmp_path):
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = slow\n")
    (tmp_path / "test_x.py").write_text(
        "import pytest\n"
        "@pytest.mark.slow\n"
        "@pytest.mark.parametrize('n', range(100))\n"
        "def test_x(n): pass\n"
    )

    def run(*options):
        command = "-m pytest -q -rp --disable-plugin-autoload -p tests.conftest"
        root = str(Path(__file__).parent.parent)
        output = output_of(tmp_path, sys.executable, *command.split(), *options, PYTHONPATH=root)
        return re.findall("PASSED (.*)", output), re.search("to reproduce: (.*)", output)[1]

    passed, options = run("-p", "xdist", "-n", "1", "--slow-cases=3")
    assert len(passed) == 3
    assert run(*options.split()) == (passed, options)
