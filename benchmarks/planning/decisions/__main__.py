"""The planner's decisions for many programs, compared with the recorded ones; nothing runs.

    make install-gpu
    .venv-3.14-gpu/bin/python -m benchmarks.planning.decisions --programs 'zoo/unet*' 'plain/*'
    python -m benchmarks.planning.decisions --show

A row gives the processor seconds, the compilations of the step, its compiled size, its estimated
time on H100s and its plan. CPUs have no estimate, so the programs ``cpu/*`` compare the FLOPs of
matmuls and convolutions, and the bytes sent. They need no CUDA plugin.

The exit status is 1 if a step is more than 2% slower, no longer fits, compiles more often
without savings, or has another ``data`` size with workers or a codec; or if the programs with
savings (micro-batches, recomputation or chunks) compile more often in the median. XLA decides the
figures too, so compare under the version of JAX that ``record.json`` names.

A change of the cost model's rates changes every time. Record the plans again in a commit that
changes nothing else.
"""

import dataclasses
import fnmatch
import json
import os
import sys
from pathlib import Path

import jax
import tyro
from rich.console import Console

import jdml
from benchmarks.planning.decisions.comparison import format_row, summarize
from benchmarks.planning.decisions.measure import Result, measure
from benchmarks.planning.decisions.programs import PROGRAMS

RECORD = Path(__file__).with_name("record.json")


def read_results(file: Path) -> dict[str, Result]:
    if not file.exists():
        return {}
    stored = json.loads(file.read_text("utf-8"))
    if stored["jax"] != jax.__version__:
        print(f"{file} is from jax {stored['jax']}, but this is jax {jax.__version__}")
    return {name: Result(**fields) for name, fields in stored["programs"].items()}


def write_results(file: Path, results: dict[str, Result]) -> None:
    programs = {name: dataclasses.asdict(results[name]) for name in PROGRAMS if name in results}
    stored = {"jdml": jdml.__version__, "jax": jax.__version__, "programs": programs}
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(stored, indent=1) + "\n", "utf-8")


def select(patterns: tuple[str, ...]) -> list[str]:
    names = []
    for pattern in patterns:
        matches = fnmatch.filter(PROGRAMS, pattern)
        if not matches:
            sys.exit(f"--programs: {pattern} matches no program; --show lists them")
        names += matches
    return list(dict.fromkeys(names))


def main(
    programs: tuple[str, ...] = ("*",),
    results: Path = Path("runs/decisions/results.json"),
    resume: bool = False,
    executables: Path | None = Path("runs/decisions/executables"),
    plans: bool = False,
    show: bool = False,
) -> None:
    """Plans each program, and prints what differs from the record as ``before → after``.

    Args:
      programs: Patterns for the names in ``programs.py``, as in a shell.
      results: Receives each result at once. To replace the record, name ``record.json``.
      resume: Plans only the programs that ``results`` lacks.
      executables: Keeps the programs compiled for GPUs, so that a later run only traces them.
        Empty it after changing a custom partitioning rule, which a program's text does not show.
      plans: Whether jdml prints what it chooses.
      show: Prints the record, and plans nothing.
    """
    record = read_results(RECORD)
    latest = record if show else read_results(results)
    pairs = {}
    for name in select(programs):
        if name not in latest or not (resume or show):
            latest[name] = measure(PROGRAMS[name], Console(quiet=not plans), executables)
            write_results(results, latest)
        pairs[name] = record.get(name, latest[name]), latest[name]
        print(format_row(name, *pairs[name]), flush=True)
    lines, is_worse = summarize(pairs)
    print("\n".join(lines))
    sys.exit(int(is_worse))


if __name__ == "__main__":
    os.environ["JDML_STORE_PLANS"] = "0"
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 8)
    jax.config.update("jax_enable_compilation_cache", False)
    tyro.cli(main)
