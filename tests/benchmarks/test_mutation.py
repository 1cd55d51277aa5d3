"""The measurement of what tests find: the faults, the selected tests, and the verdicts."""

import sys

import pytest

from benchmarks.mutation.__main__ import executed_mutants, present_forms, summary
from benchmarks.mutation.mutants import Mutant, draw, mutants_of
from benchmarks.mutation.trial import (
    Outcome,
    Record,
    candidates,
    copy_with,
    first_failure,
    read_records,
    run_tests,
)

SOURCE = """LIMIT = 1 + 2
def f(x, λ=2 * 3):
    if λ < 0:
        raise ValueError(f"{λ + 1}")
    x = x.sum(axis=0, dtype=np.float32)
    return [x] + [λ - x]
""".encode()


def test_each_fault_changes_one_place_in_a_function():
    found = []
    for mutant in mutants_of("f.py", SOURCE):
        (line,) = set(mutant.apply(SOURCE).splitlines()) - set(SOURCE.splitlines())
        found.append((mutant.line, mutant.kind, line.decode().strip()))
    assert found == [
        (3, "bound", "if (λ <= 0):"),
        (5, "update", "pass"),
        (5, "axis", "x = x.sum(axis=-1, dtype=np.float32)"),
        (5, "dtype", "x = x.sum(axis=0, dtype=(np.float16))"),
        (6, "sign", "return [x] + [(λ + x)]"),
    ]


def test_every_folder_gets_a_fault_and_a_larger_sample_continues_a_smaller_one():
    mutants = [Mutant("large/a.py", n, "sign", n, n, "") for n in range(100)]
    mutants.append(Mutant("small/b.py", 1, "sign", 0, 0, ""))
    assert mutants[-1] in draw(mutants, 2, seed=0)
    assert draw(mutants, 9, seed=0)[:5] == draw(mutants, 5, seed=0) != draw(mutants, 5, seed=1)


def test_only_executed_lines_of_the_given_folders_get_faults():
    lines = {"jdml/plan/memory.py": range(100), "jdml/sharding/programs/resharding.py": range(100)}
    found = executed_mutants([Record("test", False, 0, lines)], ("jdml/plan",))
    assert {mutant.file for mutant in found} == {"jdml/plan/memory.py"}
    assert all(mutant.line < 100 for mutant in found)


def test_a_renamed_case_is_replaced_by_all_cases_of_its_function():
    found = present_forms(["a[1]", "b[old]", "c[1]"], ["a[1]", "a[2]", "b[1]", "b[new]", "d"])
    assert found == ({"a[1]", "b[1]", "b[new]"}, ["c"])


def test_tests_that_may_share_a_compiled_program_run_last():
    records = [
        Record("tests/test_b.py::far", False, 1, {"jdml/a.py": [3]}),
        Record("tests/test_a.py::near", False, 2, {"jdml/a.py": [3]}),
        Record("tests/test_a.py::sharing", False, 0, {}),
        Record("tests/test_c.py::unrelated", False, 0, {"jdml/a.py": [4]}),
    ]
    found = candidates(Mutant("jdml/a.py", 3, "sign", 0, 0, ""), records)
    assert [test.partition("::")[2] for test in found] == ["near", "far", "sharing"]


def test_a_fault_that_only_quick_tests_find_does_not_offset_a_missed_one():
    fault = {"file": "a.py", "line": 3, "replacement": "pass", "out_of_time": False}
    finders = [("x", "x"), (None, "y"), ("z", None), (None, None)]
    assert summary([fault | {"quick": q, "reference": r} for q, r in finders]).splitlines() == [
        "The reference finds 2 of 4 faults.",
        "The quick tests find 1 of these, and 1 more.",
        "Time ran out for 0 faults.",
        "Missed: a.py:3 pass, see y",
    ]


ADD = b"def add(a, b):\n    return a + b\n"
WEAK, STRICT, CRASH = (f"test_add.py::test_{name}" for name in ("weak", "strict", "crash"))


@pytest.fixture
def project(tmp_path):
    (tmp_path / "jdml").mkdir()
    (tmp_path / "jdml/__init__.py").write_bytes(ADD)
    (tmp_path / "test_add.py").write_text(
        "import os, jdml\n"
        "def test_strict(): assert jdml.add(1, 2) == 3\n"
        "def test_weak(): assert jdml.add(1, 0) == 1\n"
        "def test_crash(): os._exit(3)\n"
    )
    return tmp_path


@pytest.mark.slow
def test_a_trial_names_the_test_that_finds_the_fault(project):
    (mutant,) = mutants_of("jdml/__init__.py", ADD)
    with copy_with(mutant, project) as copy:
        assert first_failure(copy, [WEAK], 600) == Outcome()
        assert first_failure(copy, [WEAK, STRICT], 600) == Outcome(STRICT)
        assert first_failure(copy, [WEAK, CRASH], 600) == Outcome(CRASH)
        assert first_failure(copy, [WEAK, STRICT], 0) == Outcome(out_of_time=True)
    assert first_failure(project, [WEAK, STRICT], 600) == Outcome()


@pytest.mark.slow
def test_a_fault_that_hangs_during_an_import_is_found(project, monkeypatch):
    monkeypatch.setattr("benchmarks.mutation.trial.HANGS_AFTER", 1)
    (project / "jdml/__init__.py").write_bytes(b"import time; time.sleep(60)\n" + ADD)
    assert first_failure(project, [WEAK], 600) == Outcome(WEAK)


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 12), reason="recording lines needs Python 3.12")
def test_lines_are_recorded_for_every_test(project):
    assert run_tests(project, [WEAK, STRICT], project, "--lines", quiet=True) == 0
    assert [record.lines for record in read_records(project)] == [{"jdml/__init__.py": [2]}] * 2
