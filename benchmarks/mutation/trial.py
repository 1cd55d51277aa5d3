"""Runs tests in a copy of the project that contains one fault."""

import contextlib
import dataclasses
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from benchmarks.mutation.mutants import Mutant

ROOT = Path(__file__).resolve().parents[2]
HANGS_AFTER = 90  # seconds of one test


@dataclasses.dataclass(frozen=True)
class Record:
    """One run of a test, with the numbers of the lines that it executed in each file."""

    id: str
    failed: bool
    seconds: float
    lines: dict[str, list[int]]


@dataclasses.dataclass(frozen=True)
class Outcome:
    """The test that failed, crashed or hung, if any, and whether time ran out before."""

    found_by: str | None = None
    out_of_time: bool = False


def read_records(folder: Path) -> list[Record]:
    lines = [line for file in folder.glob("*.jsonl") for line in file.read_text().splitlines()]
    return [Record(**json.loads(line)) for line in lines]


def candidates(mutant: Mutant, records: Iterable[Record]) -> list[str]:
    """All tests of the files in which some test executes the changed line, likely ones first.

    The other tests of such a file may run a program that was traced from this line earlier.
    """
    direct, others = defaultdict(list), defaultdict(list)
    for record in sorted(records, key=lambda record: record.seconds):
        executes = mutant.line in record.lines.get(mutant.file, ())
        (direct if executes else others)[_file_of(record.id)].append(record)

    def distance(file: str) -> tuple[int, float]:
        shared = set(Path(file.replace("test_", "")).parts) & set(Path(mutant.file).parts)
        return -len(shared), sum(record.seconds for record in direct[file])

    files = sorted(direct, key=distance)
    return [record.id for group in (direct, others) for file in files for record in group[file]]


@contextlib.contextmanager
def copy_with(mutant: Mutant, root: Path = ROOT) -> Iterator[Path]:
    """A temporary copy of the project with the fault; the project itself never changes."""
    with tempfile.TemporaryDirectory() as scratch:
        copy = Path(scratch).resolve() / "project"
        large = shutil.ignore_patterns(".venv*", ".*cache", "build", "dist", "runs")
        shutil.copytree(root, copy, symlinks=True, ignore=large)
        file = copy / mutant.file
        file.write_bytes(mutant.apply(file.read_bytes()))
        shutil.rmtree(file.parent / "__pycache__", ignore_errors=True)
        yield copy


def first_failure(root: Path, tests: Sequence[str], seconds: float) -> Outcome:
    """Runs the tests in their order, until one fails or the time is over."""
    if not tests:
        return Outcome()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        limits = "-o", f"faulthandler_timeout={HANGS_AFTER}", f"--session-seconds={seconds}"
        status = run_tests(root, tests, folder, "-x", "--tb=no", *limits, quiet=True)
        done = read_records(folder)
    if done and done[-1].failed:
        return Outcome(done[-1].id)
    unfinished = len(done) < len(tests)
    if status != 0 and unfinished:
        return Outcome(tests[len(done)])
    return Outcome(out_of_time=unfinished)


def run_tests(
    root: Path, tests: Sequence[str], folder: Path, *options: str, quiet: bool = False
) -> int:
    """Returns pytest's exit status; the records of the tests are added to ``folder``."""
    listing = folder / "tests.txt"
    listing.write_text("\n".join(tests))
    command = [sys.executable, "-m", "pytest", "-q", "-p", "benchmarks.mutation.plugin", *options]
    command += [f"--only={listing}", f"--record={folder}", *sorted(set(map(_file_of, tests)))]
    # All copies share compiled programs, and the processes that tests start import the copy.
    env = {"JAX_COMPILATION_CACHE_DIR": str(ROOT / ".cache/jax"), **os.environ}
    env["PYTHONPATH"] = os.pathsep.join([str(root), str(ROOT)])
    output = subprocess.DEVNULL if quiet else None
    with subprocess.Popen(
        command, cwd=root, env=env, stdout=output, stderr=output, start_new_session=True
    ) as process:
        try:
            return process.wait()
        finally:  # a test that crashes may leave processes behind
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def _file_of(test: str) -> str:
    return test.partition("::")[0]
