"""Chooses which cases of a parametrized test run, which are slow, and what they may warn of."""

import hashlib
import importlib.util
import math
import os
import shutil
import sys
from collections import Counter, defaultdict
from fnmatch import fnmatchcase

import pytest

expects_idle_axis = pytest.mark.filterwarnings(
    "ignore:(make_step|jit_step|Trainer). nothing is sharded over mesh axis:UserWarning"
)
"""For a test that leaves a mesh axis without work on purpose."""

expects_separate_models = pytest.mark.filterwarnings(
    "ignore:The optimizer exchanges nothing:UserWarning"
)
"""For a test whose workers exchange nothing on purpose."""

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


def sample_slow(cases, share, num_cases):
    """The cases of one file that a sample keeps. Their names alone select them.

    It keeps ``share`` of the slow tests, rounded up, and ``num_cases`` slow cases of each (None:
    all). Quick cases and tests that are marked ``@pytest.mark.never_sampled`` always stay.
    """
    slow_tests = defaultdict(list)
    for case in cases:
        if case.get_closest_marker("slow") and not case.get_closest_marker("never_sampled"):
            slow_tests[case.originalname].append(case)
    chosen = sorted(slow_tests, key=_digest)[: math.ceil(share * len(slow_tests))]
    left_out = set()
    for name, slow_cases in slow_tests.items():
        slow_cases.sort(key=lambda case: _digest(case.name))
        kept = slow_cases[:num_cases] if name in chosen else []
        left_out.update(slow_cases[len(kept) :])
    return [case for case in cases if case not in left_out]


def _digest(name):
    return hashlib.sha256(name.encode()).digest()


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
