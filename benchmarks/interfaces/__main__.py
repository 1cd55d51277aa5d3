"""Times each public interface beside its peer, and prints the ratios with the worst first.

    python -m benchmarks.interfaces [--only 'export/*' fit/list]

README.md in this folder has the method and the results.
"""

import fnmatch
import gc
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import jax
import tyro

from benchmarks.harness.machine import machine
from benchmarks.harness.scripts import ROOT
from benchmarks.interfaces import calls, compiling, files, fitting, hosts, linear, placing, text
from benchmarks.interfaces.comparison import NUM_DEVICES, Comparison, Row, measure

LOCAL = [
    comparison
    for module in (calls, fitting, compiling, files, placing, linear, text)
    for comparison in module.COMPARISONS
]
"""The comparisons that run in this process."""


def select(comparisons: Sequence[Comparison], patterns: Sequence[str]) -> list[Comparison]:
    return [one for one in comparisons if any(fnmatch.fnmatch(one.name, x) for x in patterns)]


def measure_locally(comparison: Comparison) -> list[Row]:
    """Measures both sizes, without the garbage of earlier comparisons."""
    jax.clear_caches()
    gc.collect()
    with tempfile.TemporaryDirectory() as folder:
        return [measure(comparison, size, Path(folder)) for size in comparison.sizes]


def measure_in_two_processes(comparisons: Sequence[Comparison]) -> list[Row]:
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", "-m", hosts.__name__]
        command += [folder, *(comparison.name for comparison in comparisons)]
        environment = os.environ | {"JAX_PLATFORMS": "cpu"}
        subprocess.run(command, cwd=ROOT, env=environment, check=True, stdout=sys.stderr)
        return [Row(*row) for row in json.loads(Path(folder, hosts.ROWS).read_text())]


def format_table(rows: Sequence[Row]) -> str:
    lines = ["| ratio | interface | input | peer | jdml, ms | peer, ms |"]
    lines.append("|---:|---|---|---|---:|---:|")
    for row in sorted(rows, key=lambda row: -row.ratio):
        times = f"{1e3 * row.our_seconds:,.1f} | {1e3 * row.peer_seconds:,.1f}"
        lines.append(f"| {row.ratio:.2f} | `{row.name}` | {row.size} | {row.peer} | {times} |")
    return "\n".join(lines)


def main(only: tuple[str, ...] = ("*",)) -> None:
    """Prints a table in Markdown.

    Args:
      only: Names of interfaces, or patterns such as 'load/*'.
    """
    known = LOCAL + hosts.COMPARISONS
    for pattern in only:
        if not select(known, [pattern]):
            names = ", ".join(comparison.name for comparison in known)
            sys.exit(f"--only: nothing matches {pattern!r}; the names are {names}")
    rows = []
    for comparison in select(LOCAL, only):
        print(comparison.name, file=sys.stderr)
        rows += measure_locally(comparison)
    if in_two_processes := select(hosts.COMPARISONS, only):
        rows += measure_in_two_processes(in_two_processes)
    print(format_table(rows), machine("jax", "flax", "safetensors", "scikit-learn"), sep="\n\n")


if __name__ == "__main__":
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", NUM_DEVICES)
    jax.config.update("jax_enable_compilation_cache", False)
    tyro.cli(main)
