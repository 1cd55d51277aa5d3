"""Runs plain.py on one device; then sharded.py, which is killed and resumed on another mesh.

python experiments/own_loop/run.py

The hosts of a job cannot kill and restart themselves. There, both starts of sharded.py run in the
job's own processes, on all its devices, and the first only ends early.
"""

import runpy
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import contextlib
import io
import math
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import jax
from rich.table import Table

import jdml
from experiments.legends import legend_below
from experiments.own_loop import sharded as sharded_script
from experiments.own_loop.config import Config
from experiments.results import make_console, show, write_results, write_rows
from experiments.tables import make_table
from experiments.trainings import Progress, Row, open_trainings
from jdml.runtime.pictures import GREY, colour_of, make_panels, write_figure

FIRST_MESH = {"fsdp": 4, "model": 2}
SECOND_MESH = {"data": 2, "fsdp": 2}


class Start(NamedTuple):
    """What one start of a script has printed."""

    name: str
    bytes_per_device: int
    losses: dict[int, float]

    def differences(self, plain: Start) -> list[float]:
        return [abs(loss - plain.losses[step]) for step, loss in self.losses.items()]


def read_output(name: str, lines: Iterable[str]) -> Iterator[Row]:
    """Yields a row for each step that a script prints."""
    num_bytes = 0
    for line in lines:
        if held := re.match(r"a device holds (\d+)", line):
            num_bytes = int(held[1])
        elif printed := re.match(r"step (\d+) loss (\S+)", line):
            step, loss = int(printed[1]), float(printed[2])
            yield {"start": name, "bytes_per_device": num_bytes, "step": step, "loss": loss}


def run_script(
    name: str, script: str, arguments: Sequence[str], num_devices: int, kill_after: int = 0
) -> list[Row]:
    """Runs a script on simulated devices, to its end or until it has printed ``kill_after``."""
    print(f"running {script}.py on the CPU: {name}", flush=True)
    command = [sys.executable, "-m", f"experiments.own_loop.{script}", *arguments]
    variables = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(num_devices)}
    rows = []
    is_killed = False
    with subprocess.Popen(
        command, cwd=Path(__file__).parents[2], env=variables, stdout=subprocess.PIPE, text=True
    ) as process:
        for row in read_output(name, process.stdout or ()):
            rows.append(row)
            if row["step"] == kill_after:
                process.kill()
                is_killed = True
    if process.returncode and not is_killed:
        sys.exit(f"{script}.py failed with status {process.returncode}.")
    return rows


def run_plain(num_steps: int) -> list[Row]:
    return run_script("plain, on one device", "plain", ["--num-steps", str(num_steps)], 1)


def run_sharded(
    name: str, mesh: dict[str, int], folder: str, num_steps: int, kill_after: int = 0
) -> list[Row]:
    sizes = [str(word) for pair in mesh.items() for word in pair]
    arguments = ["--num-steps", str(num_steps), "--folder", folder, "--mesh", *sizes]
    name = f"{name} on {format_mesh(mesh)}"
    return run_script(name, "sharded", arguments, math.prod(mesh.values()), kill_after)


def format_mesh(mesh: dict[str, int]) -> str:
    return " × ".join(f"{axis}={size}" for axis, size in mesh.items())


def run_on_one_host(config: Config) -> list[Row]:
    """Runs each start in a process of its own, on simulated devices."""
    rows = run_plain(config.steps)
    with tempfile.TemporaryDirectory() as folder:
        rows += run_sharded("killed", FIRST_MESH, folder, config.steps, config.kill_after)
        rows += run_sharded("resumed", SECOND_MESH, folder, config.steps)
    return rows


def run_on_all_hosts(config: Config) -> list[Row]:
    """Calls the sharded script twice in this job; the same command resumes either call."""
    console = make_console()

    def call_sharded(name: str, mesh: dict[str, int], num_steps: int, _: Progress) -> list[Row]:
        name = f"{name} on {format_mesh(mesh)}"
        console.print(f"running sharded.py: {name}")
        folder = trainings.folder / f"checkpoints-{config.kill_after}-{config.steps}"
        with contextlib.redirect_stdout(io.StringIO()) as output:
            sharded_script.main(num_steps, os.fspath(folder), mesh)
        return list(read_output(name, output.getvalue().splitlines()))

    half = jax.device_count() // 2
    stop = partial(call_sharded, "stopped", {"fsdp": half, "model": 2}, config.kill_after)
    resume = partial(call_sharded, "resumed", {"data": 2, "fsdp": half}, config.steps)
    with open_trainings(config, console) as trainings:
        plain = trainings.run("plain", lambda _: run_plain(config.steps))
        return plain + trainings.run("stopped", stop) + trainings.run("resumed", resume)


def starts_of(rows: Sequence[Row]) -> list[Start]:
    """Groups the rows. A start that has resumed from its last step has none, and is left out."""
    starts: dict[str, Start] = {}
    for row in rows:
        start = starts.setdefault(row["start"], Start(row["start"], row["bytes_per_device"], {}))
        start.losses[row["step"]] = row["loss"]
    return list(starts.values())


def summary(plain: Start, sharded: Sequence[Start]) -> Table:
    table = make_table(
        "The plain script, and two starts of the sharded one",
        ["start"],
        [
            "steps",
            "weights on\na device",
            "last\nloss",
            "largest difference\nfrom the plain losses",
        ],
    )
    for start in (plain, *sharded):
        first, last = min(start.losses), max(start.losses)
        table.add_row(
            start.name,
            f"{first} to {last}",
            f"{start.bytes_per_device / 1e6:.2f} MB",
            f"{start.losses[last]:.5f}",
            "" if start is plain else f"{max(start.differences(plain)):.1e}",
        )
    return table


def draw(plain: Start, sharded: Sequence[Start], file: Path) -> None:
    figure, panels = make_panels(2, 1, 2.5, sharex=True)
    losses, differences = panels[:, 0]
    losses.plot(*zip(*plain.losses.items(), strict=True), color=GREY, label=plain.name)
    for number, (start, marker) in enumerate(zip(sharded, ".x", strict=False)):
        steps, look = list(start.losses), {"color": colour_of(number), "markersize": 5}
        losses.plot(steps, list(start.losses.values()), marker, label=start.name, **look)
        differences.plot(steps, start.differences(plain), marker, **look)
    losses.set(ylabel="training loss")
    differences.set(xlabel="step", ylabel="difference from\nthe plain script's loss")
    differences.locator_params(axis="y", steps=[1, 2, 5])
    differences.yaxis.set_major_formatter(lambda y, _: f"{y:.1e}" if y else "0")
    legend_below(figure, losses.lines, 2)
    write_figure(figure, file, dpi=120)


def main(config: Config) -> None:
    has_several_hosts = jdml.initialize().num_processes > 1
    rows = run_on_all_hosts(config) if has_several_hosts else run_on_one_host(config)
    plain, *sharded = starts_of(rows)
    console = make_console()
    show(console, table := summary(plain, sharded))
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "losses.png": partial(draw, plain, sharded),
    }
    write_results(config.out, [table], files, console)
