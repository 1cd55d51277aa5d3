"""Runs plain.py on one device; then sharded.py, which is killed and resumed on another mesh.

python experiments/own_loop/run.py
"""

import runpy
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import math
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from rich.table import Table

from experiments.legends import legend_below
from experiments.own_loop.config import Config
from experiments.results import make_console, show, write_results, write_rows
from experiments.tables import make_table
from jdml.runtime.pictures import GREY, colour_of, make_panels, write_figure

FIRST_MESH = {"fsdp": 4, "model": 2}
SECOND_MESH = {"data": 2, "fsdp": 2}


class Start(NamedTuple):
    """What one start of a script has printed."""

    name: str
    bytes_per_device: int
    losses: dict[int, float]

    def differences(self, plain: "Start") -> list[float]:
        return [abs(loss - plain.losses[step]) for step, loss in self.losses.items()]


def run_script(
    name: str, script: str, arguments: Sequence[str], num_devices: int, kill_after: int = 0
) -> Start:
    """Runs a script on simulated devices, to its end or until it has printed ``kill_after``."""
    print(f"running {script}.py: {name}", flush=True)
    command = [sys.executable, "-m", f"experiments.own_loop.{script}", *arguments]
    variables = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(num_devices)}
    num_bytes, losses = 0, {}
    with subprocess.Popen(
        command, cwd=Path(__file__).parents[2], env=variables, stdout=subprocess.PIPE, text=True
    ) as process:
        for line in process.stdout or ():
            if held := re.match(r"a device holds (\d+)", line):
                num_bytes = int(held[1])
            elif row := re.match(r"step (\d+) loss (\S+)", line):
                losses[int(row[1])] = float(row[2])
                if int(row[1]) == kill_after:
                    process.kill()
    if process.returncode and kill_after not in losses:
        sys.exit(f"{script}.py failed with status {process.returncode}.")
    return Start(name, num_bytes, losses)


def run_sharded(
    name: str, mesh: dict[str, int], folder: str, num_steps: int, kill_after: int = 0
) -> Start:
    sizes = [str(word) for pair in mesh.items() for word in pair]
    arguments = ["--num-steps", str(num_steps), "--folder", folder, "--mesh", *sizes]
    name += " on " + " × ".join(f"{axis}={size}" for axis, size in mesh.items())
    return run_script(name, "sharded", arguments, math.prod(mesh.values()), kill_after)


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
    for number, (start, marker) in enumerate(zip(sharded, ".x", strict=True)):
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
    config.out.mkdir(parents=True, exist_ok=True)
    plain = run_script("plain, on one device", "plain", ["--num-steps", str(config.steps)], 1)
    with tempfile.TemporaryDirectory(dir=config.out.absolute()) as folder:
        sharded = [
            run_sharded("killed", FIRST_MESH, folder, config.steps, config.kill_after),
            run_sharded("resumed", SECOND_MESH, folder, config.steps),
        ]
    rows = [
        {"start": name, "bytes_per_device": num_bytes, "step": step, "loss": loss}
        for name, num_bytes, losses in (plain, *sharded)
        for step, loss in losses.items()
    ]
    console = make_console()
    show(console, table := summary(plain, sharded))
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "losses.png": partial(draw, plain, sharded),
    }
    write_results(config.out, [table], files, console)
