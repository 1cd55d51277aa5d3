"""Chooses which cases of a parametrized test run, which are slow, and what they may warn of."""

import hashlib
import importlib.util
import math
import os
import secrets
import shutil
import subprocess
import sys
from collections import Counter, defaultdict
from fnmatch import fnmatchcase

import pytest

expects_idle_axis = pytest.mark.filterwarnings(
    "ignore:(make_step|jit_step|Trainer). nothing is sharded over mesh axis:jdml.PerformanceWarning"
)
"""For a test that leaves a mesh axis without work on purpose."""

expects_nnx_behavior = pytest.mark.filterwarnings("ignore:.*as in NNX:jdml.ResultWarning")
"""For a test that shares the variables of a ``State``, or differentiates statistics, on purpose."""

with_emulators = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, ("gcp_storage_emulator", "moto", "flask", "s3fs"))),
        reason="needs the extras s3 and emulators",
    ),
    pytest.mark.skipif(
        sys.platform != "linux" or os.geteuid() != 0 or not shutil.which("unshare"),
        reason="needs a network namespace, which takes root on Linux",
    ),
]
"""For tests of buckets, which are emulated in a network without other hosts."""


def slow(*values):
    """A case of a parametrized test that ``make test-slow`` runs."""
    return pytest.param(*values, marks=pytest.mark.slow)


def leave_to_the_slow(cases):
    """Marks cases as slow that the test's ``@pytest.mark.quick("id", "begins with*")`` omits."""
    for mark in cases[0].iter_markers("quick"):
        # pytest escapes ids, and brackets in them are literal
        patterns = [p.encode("unicode_escape").decode().replace("[", "[[]") for p in mark.args]
        ids = [case.callspec.id for case in cases]
        for pattern in patterns:
            if not any(fnmatchcase(name, pattern) for name in ids):
                raise ValueError(f"{cases[0].nodeid}: quick({pattern!r}) names none of {ids}")
        for case, name in zip(cases, ids, strict=True):
            if not any(fnmatchcase(name, pattern) for pattern in patterns):
                case.add_marker("slow")


def default_seed(root):
    """Returns the start of the checked-out commit's hash, or a random seed if there is none."""
    # Without the first check, git would report the commit of a repository that contains ``root``.
    if (root / ".git").exists() and shutil.which("git"):
        command = ["git", "rev-parse", "HEAD"]
        result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
        if result.returncode == 0:
            return result.stdout[:8]
    return secrets.token_hex(4)


def sample_slow(cases, share, num_cases, seed):
    """Returns a sample of one file's cases, which depends only on their ids and on ``seed``.

    It keeps each slow test with probability ``share``, and ``num_cases`` slow cases of it (None:
    all). In addition, it keeps ``num_cases`` of each test's cases that are marked ``core``, all
    quick cases, and all that are marked ``never_sampled``.
    """

    def rank(nodeid):
        return hashlib.sha256(f"{seed} {nodeid}".encode()).digest()

    kept, core_tests, other_tests = set(), defaultdict(list), defaultdict(list)
    for case in cases:
        if case.get_closest_marker("slow") and not case.get_closest_marker("never_sampled"):
            tests = core_tests if case.get_closest_marker("core") else other_tests
            tests[case.nodeid.partition("[")[0]].append(case)
        else:
            kept.add(case)
    # Round at random. Rounding up would always run files with a single test, which is often long.
    offset = rank(sorted(other_tests))[0] / 256
    drawn = sorted(other_tests, key=rank)[: math.floor(share * len(other_tests) + offset)]
    for candidates in (*core_tests.values(), *(other_tests[name] for name in drawn)):
        kept.update(sorted(candidates, key=lambda case: rank(case.nodeid))[:num_cases])
    return [case for case in cases if case in kept]


def cover_each_value(cases):
    """The cases that run: all, unless the test is marked ``@pytest.mark.each_value(times=1)``.

    Of its product of ``parametrize`` marks, such a test keeps the quick cases, and as few slow ones
    as give each value of each mark that many cases.
    """
    mark = cases[0].get_closest_marker("each_value")
    if mark is None:
        return cases
    factors = [m.args[0] for m in cases[0].iter_markers("parametrize")]
    factors = [(names,) if isinstance(names, str) else tuple(names) for names in factors]
    if len(factors) < 2:
        raise ValueError(f"{cases[0].nodeid}: each_value needs two or more parametrize marks")
    # Values are told apart by identity, because arrays and dicts have no hash.
    values = {
        case: [(names, *(id(case.callspec.params[name]) for name in names)) for names in factors]
        for case in cases
    }
    kept = [case for case in cases if not case.get_closest_marker("slow")]
    while True:
        used = Counter(value for case in kept for value in values[case])
        lacking = [
            case
            for case in cases
            if case not in kept and min(used[v] for v in values[case]) < mark.kwargs.get("times", 1)
        ]
        if not lacking:
            return [case for case in cases if case in kept]
        kept.append(min(lacking, key=lambda case: sorted(used[v] for v in values[case])))
