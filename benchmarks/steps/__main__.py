"""Records the losses, traffic, memory and start cost of small programs on 8 simulated devices.

    python -m benchmarks.steps --out before.json
    python -m benchmarks.steps --against before.json --only 'jit/*' trainer/stages

Each program runs in a new process, without the compilation cache. Its start lasts until its first
step has finished. It includes the imports that jdml defers, but not those of ``programs.py``.

With ``--against``, only regressions are printed, and the exit status is 1 if there is one: a loss
that differs beyond rounding, over 1% more bytes or memory, more collectives, traces or
compilations, or a slower start. ``compare.py`` has the limits.
"""

import contextlib
import fnmatch
import gc
import io
import json
import multiprocessing
import os
import sys
import tempfile
import traceback
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import jax
import tyro

from benchmarks.steps.compare import MAX_GROWTH, Record, find_regressions
from benchmarks.steps.measure import measure
from benchmarks.steps.programs import PROGRAMS


def run_here(name: str, count_calls: bool, verbose: bool) -> Record:
    output = sys.stdout if verbose else io.StringIO()
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        try:
            with contextlib.redirect_stdout(output):
                return measure(PROGRAMS[name], count_calls)
        except (Exception, SystemExit) as error:
            traceback.print_exc()
            return {"error": repr(error)[:200]}


def run_in_new_process(name: str, count_calls: bool, verbose: bool) -> Record:
    # A fork saves the imports. It is safe because this process never starts JAX's backend.
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(run_here, name, count_calls, verbose).result()


def format_row(name: str, record: Record) -> str:
    cells = [f"{figure} {record[figure]:,}" for figure in MAX_GROWTH if figure in record]
    return f"{name:26}{'  '.join(cells)}"


def find_problems(name: str, record: Record, earlier: dict[str, Record] | None) -> list[str]:
    if "error" in record:
        return [record["error"]]
    if earlier is None:
        return []
    if name not in earlier:
        return ["the earlier record does not have this program"]
    return find_regressions(name, earlier[name], record)


def select(patterns: tuple[str, ...]) -> list[str]:
    names = []
    for pattern in patterns:
        matches = fnmatch.filter(PROGRAMS, pattern)
        if not matches:
            sys.exit(f"--only: {pattern} matches none of {', '.join(PROGRAMS)}")
        names += matches
    return list(dict.fromkeys(names))


def read_records(file: Path) -> dict[str, Record]:
    stored = json.loads(file.read_text("utf-8"))
    if stored["jax"] != jax.__version__:
        sys.exit(f"{file} is from jax {stored['jax']}, but this is jax {jax.__version__}")
    return stored["programs"]


def write_records(file: Path, records: dict[str, Record]) -> None:
    stored = {"jax": jax.__version__, "programs": records}
    file.write_text(json.dumps(stored, indent=1) + "\n", "utf-8")


def main(
    out: Path | None = None,
    only: tuple[str, ...] = ("*",),
    against: Path | None = None,
    calls: bool = False,
    verbose: bool = False,
) -> None:
    """Runs the programs, and prints their figures, or what is worse than in an earlier record.

    Args:
      out: Receives the record.
      only: Patterns for the names in ``programs.py``, as in a shell.
      against: An earlier record.
      calls: Counts the Python calls of each start instead of timing it, for a noisy machine.
      verbose: Shows what the programs print, such as their plans.
    """
    earlier = read_records(against) if against else None
    names = select(only)
    records = {}
    failed = []
    for name in names:
        record = run_in_new_process(name, calls, verbose)
        problems = find_problems(name, record, earlier)
        for problem in problems:
            print(f"{name}: {problem}", flush=True)
        if problems:
            failed.append(name)
        if "error" in record:
            continue
        if not against:
            print(format_row(name, record), flush=True)
        records[name] = record
        if out:
            write_records(out, records)
    if failed:
        sys.exit(f"{len(failed)} of {len(names)} programs failed: {' '.join(failed)}")
    if against:
        print(f"No regression in {len(names)} programs")


if __name__ == "__main__":
    # This only keeps LLVM from optimizing the kernels. Collectives and buffers stay the same.
    os.environ["XLA_FLAGS"] = "--xla_backend_optimization_level=0"
    os.environ["JDML_STORE_PLANS"] = "0"
    os.environ["JAX_ENABLE_COMPILATION_CACHE"] = "false"  # The commands read the variable.
    jax.config.update("jax_enable_compilation_cache", False)
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 8)
    gc.freeze()  # Otherwise, each fork's collections would copy the imported modules.
    tyro.cli(main)
