"""Looks for drawn programs on which jdml's plan is slower than a peer's; nothing runs.

    make install-gpu
    .venv-3.14-gpu/bin/python -m benchmarks.planning.drawn --seeds 0:100
    .venv-3.14-gpu/bin/python -m benchmarks.planning.drawn --seeds 7,12 --way trainer --plans

Each seed draws a program (``programs.py``), whose AdamW step is compiled for eight H100s by jdml
without options, and by ``jax.jit`` with one sharded input dim (``peers.py``). A row gives jdml's
mesh, compilations, estimated time and memory, the fastest peer that fits, and the ratio of their
times.

The exit status is 1 if a ratio exceeds 1.05, or if jdml raises an error or exceeds the memory. It
may refuse a program that no peer fits.
"""

import dataclasses
import gc
import math
import os
import re
import statistics
import sys
import traceback
from pathlib import Path
from typing import Any

import jax
import tyro
from rich.console import Console

import jdml
from benchmarks.plain.__main__ import (
    NUM_GPUS,
    OPTIMIZER,
    Figures,
    Way,
    get_state,
    make_step,
    measure,
)
from benchmarks.planning.decisions.compilations import counting_compilations
from benchmarks.planning.drawn.peers import find_best_peer
from benchmarks.planning.drawn.programs import draw
from benchmarks.zoo import Model
from jdml.compiler.costs.chips.device_memory import get_memory_budget
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.sharding import compiling_without_gpus, gpu_devices
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS

MAX_RATIO = 1.05
NUM_WORST = 10


@dataclasses.dataclass(frozen=True)
class Row:
    """The result of a seed. ``ratio`` is infinite if jdml fails, and None if no peer fits."""

    text: str
    ratio: float | None


def measure_jdml(model: Model, way: Way, plans: bool) -> tuple[str, Figures]:
    """Returns the planned mesh, and the figures of its step."""
    options: dict[str, Any] = {
        "devices": gpu_devices("h100", NUM_GPUS),
        "compiler_options": FAST_COMPILE_OPTIONS,
        "console": Console(quiet=not plans),
    }
    if way == "trainer":
        step = jdml.Trainer(model.create, model.loss_fn, OPTIMIZER, model.batch, **options)
        figures = measure(step.lower())
    else:
        step = jdml.jit(make_step(model, jdml.value_and_grad), donate_argnums=0, **options)
        figures = measure(step.lower(get_state(model), model.batch))
    axes = [f"{axis}={size}" for axis, size in step.mesh.shape.items() if size > 1]
    return " ".join(axes), figures


def compare(seed: int, way: Way, plans: bool, folder: Path) -> Row:
    jax.clear_caches()
    gc.collect()  # Live arrays count toward the memory limit.
    program = draw(seed, large=True)
    title = f"{seed:>4}  {program.description}\n      "
    budget = get_memory_budget(gpu_devices("h100", NUM_GPUS))
    with counting_compilations(folder / "executables"):
        peer = find_best_peer(program, budget.usable / 1e9, folder / "peers.json")
    theirs = "no peer fits" if peer is None else f"{peer[0]}: {_format_figures(peer[1])}"
    try:
        with counting_compilations(folder / "executables") as keys:
            mesh, own = measure_jdml(program.model, way, plans)
    except Exception as error:
        if peer is None and isinstance(error, StepTooLargeError):
            return Row(f"{title}refused as too large | {theirs}", None)
        if plans:
            traceback.print_exc()
        message = " ".join(str(error).split())[:200]
        return Row(f"{title}FAILED with {type(error).__name__}: {message} | {theirs}", math.inf)
    text = f"{title}{mesh}, compiled {len(keys)}×: {_format_figures(own)} | {theirs}"
    if own.gigabytes > budget.limit / 1e9:
        return Row(f"{text} | FAILED to fit", math.inf)
    if peer is None:
        return Row(text, None)
    ratio = own.milliseconds / peer[1].milliseconds
    return Row(f"{text} | ratio {ratio:.2f}", ratio)


def summarize(rows: list[Row]) -> tuple[list[str], bool]:
    """Returns the closing lines, and whether jdml has lost on any program."""
    compared = [row for row in rows if row.ratio is not None]
    compared.sort(key=lambda row: row.ratio, reverse=True)
    num_losses = sum(row.ratio > MAX_RATIO for row in compared)
    ratios = [row.ratio for row in compared if row.ratio < math.inf]
    lines = ["", "The worst first:"]
    lines += [row.text for row in compared[: max(num_losses, NUM_WORST)]]
    if ratios:
        num_wins = sum(ratio * MAX_RATIO < 1 for ratio in ratios)
        median = statistics.median(ratios)
        lines.append(f"Of {len(ratios)} ratios, {num_wins} are wins; their median is {median:.3f}")
    lines.append(
        f"{num_losses} of {len(rows)} programs are above {MAX_RATIO}, including "
        f"{len(compared) - len(ratios)} failures; {len(rows) - len(compared)} have no peer"
    )
    return lines, num_losses > 0


def parse_seeds(text: str) -> list[int]:
    seeds: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"(\d+)(?::(\d+))?", part)
        if match is None or (match[2] and int(match[2]) <= int(match[1])):
            sys.exit(f"--seeds: got {text!r}; expected seeds or ranges, such as 0:100 or 3,7,20:30")
        start = int(match[1])
        seeds += range(start, int(match[2] or start + 1))
    return seeds


def _format_figures(figures: Figures) -> str:
    return f"{figures.milliseconds:.2f} ms, {figures.gigabytes:.1f} GB"


def main(
    seeds: str = "0:100",
    way: Way = "jit",
    plans: bool = False,
    folder: Path = Path("runs/drawn"),
    show: bool = False,
) -> None:
    """Prints a row for each seed, and then the worst rows.

    Args:
      seeds: Seeds and half-open ranges, such as ``0:100`` or ``3,7,20:30``.
      way: The entry point, ``jdml.jit`` or ``jdml.Trainer``.
      plans: Whether jdml prints what it chooses, and the traceback of an error.
      folder: Keeps the peers' figures and the compiled programs, so that a later run only traces.
        Delete its ``peers.json`` after changing the peers or ``estimate_step_time``, and its
        ``executables`` after changing a custom partitioning rule.
      show: Describes the programs, and compiles nothing.
    """
    if show:
        for seed in parse_seeds(seeds):
            print(f"{seed:>4}  {draw(seed, large=True).description}")
        return
    rows = []
    with compiling_without_gpus():
        for seed in parse_seeds(seeds):
            rows.append(compare(seed, way, plans, folder))
            print(rows[-1].text, flush=True)
    lines, has_lost = summarize(rows)
    print("\n".join(lines))
    sys.exit(int(has_lost))


if __name__ == "__main__":
    os.environ["JDML_STORE_PLANS"] = "0"
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_enable_compilation_cache", False)
    tyro.cli(main)
