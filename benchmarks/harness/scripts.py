"""Runs and times a script as a user would start it."""

import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import matplotlib

ROOT = Path(__file__).resolve().parents[2]


class Timed(NamedTuple):
    """The time of a whole process, and the last line of its output."""

    seconds: float
    processor_seconds: float
    last_line: str


def run_script(module: str, arguments: Sequence[object], folder: str) -> Timed:
    """Runs a module in a folder, which also gets jdml's compilation cache."""
    paths = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    variables = {**os.environ, "PYTHONPATH": paths, "XDG_CACHE_HOME": folder}
    variables["MPLCONFIGDIR"] = matplotlib.get_cachedir()  # it lists a machine's fonts only once
    variables.pop("JAX_COMPILATION_CACHE_DIR", None)
    command = [sys.executable, "-m", module, *map(str, arguments)]
    clock, processor = time.perf_counter(), _seconds_of_children()
    output = subprocess.check_output(command, cwd=folder, env=variables, text=True)
    return Timed(
        time.perf_counter() - clock, _seconds_of_children() - processor, output.splitlines()[-1]
    )


def _seconds_of_children() -> float:
    times = os.times()
    return times.children_user + times.children_system
