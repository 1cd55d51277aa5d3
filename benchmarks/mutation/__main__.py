"""Puts single faults into jdml, and counts those that the quick tests and a larger suite find.

python -m benchmarks.mutation --help
"""

import dataclasses
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.mutation.mutants import Mutant, draw, mutants_of
from benchmarks.mutation.trial import (
    ROOT,
    Record,
    candidates,
    copy_with,
    first_failure,
    read_records,
    run_tests,
)
from jdml.recipes.options import Count, Folder, Options, Positive, Seed, run
from jdml.runtime.storage import replace_text

Result = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Counts the faults that the quick tests find; the same command continues a measurement."""

    out: Folder = Path("runs/mutation")
    """Folder for the results. Use a new one after changing the code, the tests or the reference."""
    reference: Path | None = None
    """Output of pytest --collect-only -q with the tests to compare with; by default all tests."""
    folders: tuple[str, ...] = ("jdml",)
    """Folders that get the faults, relative to the project's root."""
    faults: Count = 100
    """Number of faults."""
    seed: Seed = 0
    """Seed that selects the faults."""
    seconds: Positive = 120.0
    """Time after which a suite starts no more tests for a fault."""
    processes: Count = 2
    """Number of faults that are tried at the same time."""


def main(config: Config) -> None:
    if not hasattr(sys, "monitoring"):
        raise ValueError("recording lines needs Python 3.12 or newer: make PYTHON=python3.12")
    if config.reference and not config.reference.is_file():
        raise ValueError(f"--reference {config.reference}: no such file; expected ids of tests")
    for folder in config.folders:
        if Path(folder).parts[:1] != ("jdml",) or not (ROOT / folder).is_dir():
            raise ValueError(f"--folders {folder}: expected a folder of jdml, such as jdml/plan")
    tests, quick = collect(), set(collect("-m", "not slow"))
    listed = ids_in(config.reference.read_text()) if config.reference else tests
    reference, gone = present_forms(listed, tests)
    if not reference:
        raise ValueError(f"--reference {config.reference}: names no test; expected pytest's ids")
    for function in gone:
        print(f"Left out, because it no longer exists: {function}")
    records = record_lines([test for test in tests if test in quick or test in reference], config)
    mutants = executed_mutants([r for r in records if r.id in reference], config.folders)

    def trial(mutant: Mutant) -> Result:
        file = config.out / f"{mutant.file}-{mutant.start}-{mutant.stop}.json"
        if not file.exists():
            result = compare(mutant, candidates(mutant, records), quick, reference, config.seconds)
            file.parent.mkdir(parents=True, exist_ok=True)
            replace_text(file, json.dumps(result))
        return json.loads(file.read_text())

    results = []
    with ThreadPoolExecutor(config.processes) as pool:
        for result in pool.map(trial, draw(mutants, config.faults, config.seed)):
            results.append(result)
            finders = " and ".join(suite for suite in ("quick", "reference") if result[suite])
            fault = "{file}:{line} {kind}".format(**result)
            print(f"{len(results)}/{config.faults} {fault}: {finders or 'not found'}", flush=True)
    print(summary(results))


def collect(*options: str) -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options]
    listed = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    return ids_in(listed)


def ids_in(text: str) -> list[str]:
    return [line for line in text.splitlines() if line.startswith("tests/") and "::" in line]


def present_forms(listed: list[str], tests: list[str]) -> tuple[set[str], list[str]]:
    """The tests that stand for the ids of an older commit, and the functions that are gone.

    If a case no longer exists, all cases of its function replace it.
    """
    function_of = {test: test.partition("[")[0] for test in [*listed, *tests]}
    kept = set(listed) & set(tests)
    changed = {function_of[test] for test in listed if test not in kept}
    replacing = {test for test in tests if function_of[test] in changed}
    return kept | replacing, sorted(changed - {function_of[test] for test in replacing})


def record_lines(tests: list[str], config: Config) -> list[Record]:
    """Runs each test once without a fault, and leaves out those that fail anyway."""
    folder = config.out.resolve() / "lines"
    folder.mkdir(parents=True, exist_ok=True)
    known = {record.id for record in read_records(folder)}
    if missing := [test for test in tests if test not in known]:
        run_tests(ROOT, missing, folder, "--lines", f"-n{config.processes}", "--dist=loadfile")
    passed = {record.id: record for record in read_records(folder) if not record.failed}
    print(f"{len(passed.keys() & tests)} of {len(tests)} tests pass without a fault and are used")
    return [passed[test] for test in tests if test in passed]


def executed_mutants(records: list[Record], folders: tuple[str, ...]) -> list[Mutant]:
    """All possible faults in the folders, in lines that the tests execute."""
    lines = {(file, line) for record in records for file, at in record.lines.items() for line in at}
    return [
        mutant
        for file in sorted({file for file, _ in lines})
        if any(map(Path(file).is_relative_to, folders))
        for mutant in mutants_of(file, (ROOT / file).read_bytes())
        if (file, mutant.line) in lines
    ]


def compare(
    mutant: Mutant, tests: list[str], quick: set[str], reference: set[str], seconds: float
) -> Result:
    """The fault, and for each suite the test that finds it; shared tests run only once."""
    with copy_with(mutant) as copy:
        shared = [test for test in tests if test in quick and test in reference]
        both = in_quick = in_reference = first_failure(copy, shared, seconds)
        if not both.found_by:
            in_quick = first_failure(copy, [t for t in tests if t not in reference], seconds)
            in_reference = first_failure(copy, [t for t in tests if t not in quick], seconds)
    return dataclasses.asdict(mutant) | {
        "quick": in_quick.found_by,
        "reference": in_reference.found_by,
        "out_of_time": both.out_of_time or in_quick.out_of_time or in_reference.out_of_time,
    }


def summary(results: list[Result]) -> str:
    findable = [result for result in results if result["reference"]]
    missed = [result for result in findable if not result["quick"]]
    others = [result for result in results if result["quick"] and not result["reference"]]
    return "\n".join(
        [
            f"The reference finds {len(findable)} of {len(results)} faults.",
            f"The quick tests find {len(findable) - len(missed)} of these, and {len(others)} more.",
            f"Time ran out for {sum(result['out_of_time'] for result in results)} faults.",
            *("Missed: {file}:{line} {replacement}, see {reference}".format(**r) for r in missed),
        ]
    )


if __name__ == "__main__":
    run(main, Config)
