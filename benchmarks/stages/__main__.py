"""Time to a validation loss with two stages on a slow link, beside PyTorch's pipelines.

    python -m benchmarks.stages

Each stage is a process on one core, in a network namespace (Linux, as root). Both programs start
from the same weights and read the same tokens. Losses do not depend on the link, so the benchmark
has two parts, whose results are kept in ``--out``:

- ``losses`` trains with each of jdml's codecs on a link without a limit.
- ``times`` measures a few steps at each rate. jdml uses the defaults of ``jdml train``, 1F1B with 8
  micro-batches. PyTorch uses its fastest schedule and number of micro-batches at that rate.

The target is 0.5 % above the last validation loss without a codec. PyTorch is taken to reach it in
the same step as that run, also with bfloat16; its first losses are compared with that run's.
"""

import contextlib
import dataclasses
import itertools
import json
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

import tyro
from rich.table import Table

from benchmarks.decoder.problem import write_problem
from benchmarks.harness.crew import Crew
from benchmarks.harness.driver import (
    contender,
    missing,
    skipped_without_links,
    stored_task,
    timed_start,
)
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.harness.namespaces import LinkedWorker, linked_workers
from benchmarks.harness.task import steps_to
from benchmarks.stages.problem import Task

TOLERANCE = 0.005
WIRES = ("float32", "bfloat16")
SCHEDULES = ("GPipe", "1F1B", "Interleaved1F1B", "InterleavedZeroBubble")
FINALISTS = 2
"""Number of PyTorch's settings that are timed in full, after one step of each."""


@dataclasses.dataclass(frozen=True)
class Options:
    """What to measure."""

    task: Task = dataclasses.field(default_factory=Task)
    parts: tuple[Literal["losses", "times"], ...] = ("losses", "times")
    """The parts to measure; the others are read from --out."""
    codecs: tuple[str, ...] = ("none", "int8", "int4")
    """Values of --pipeline.codec; the first determines the target."""
    rates: tuple[int, ...] = (50, 10)
    """Mbit/s in each direction; 0 is no limit."""
    micro_batches: tuple[int, ...] = (8, 4, 16)
    """jdml uses the first, PyTorch the best."""
    timed_steps: int = 5
    out: Path = Path("runs/benchmarks/stages")

    def file(self, name: str) -> Path:
        return self.out / self.task.fingerprint() / name

    def setting(self, codec: str) -> str:
        return f"{codec} 1f1b {self.micro_batches[0]}"


@contextlib.contextmanager
def stages(options: Options, program: str) -> Iterator[tuple[Crew, list[LinkedWorker]]]:
    with linked_workers(2) as links:
        task = stored_task(options.task, options.file("problem.npz"))
        with contender(f"stages.worker_{program}", links, task, pin=True) as crew:
            yield crew, links


def losses(options: Options) -> dict[str, Any]:
    """For each codec the training losses, and validation losses at 0 and in the second half."""
    task, found = options.task, {}
    with stages(options, "jdml") as (crew, _):
        for codec in options.codecs:
            crew.ask("start", name=options.setting(codec))
            train, valid = [], [(0, crew.ask("validate")[0])]
            for step in range(task.eval_every, task.steps + 1, task.eval_every):
                train += crew.ask("train", steps=task.eval_every)[0]["losses"]
                if 2 * step >= task.steps:
                    valid.append((step, crew.ask("validate")[0]))
                print(f"{codec}, step {step} of {task.steps}: loss {train[-1]:.4f}", flush=True)
            found[codec] = {"train": train, "valid": valid}
    return found


def timed(crew: Crew, links: list[LinkedWorker], name: str, rate: int, steps: int) -> Any:
    """Seconds of each step and bytes of a step, after a first step without a limit."""
    seconds, losses, sent = timed_start(crew, links, name, rate or None, 1, steps)
    return {"setting": name, "seconds": seconds, "sent": sent, "train": losses}


def times(options: Options) -> dict[str, Any]:
    """For each contender and rate the result of :func:`timed`."""
    found: dict[str, dict[int, Any]] = {}

    def keep(name: str, rate: int, one: dict[str, Any]) -> None:
        found.setdefault(name, {})[rate] = one
        print(f"{name} at {rate} Mbit/s: {one['setting']}, {_median(one):.3f} s", flush=True)

    with stages(options, "jdml") as pair:
        for codec, rate in itertools.product(options.codecs, options.rates):
            keep(codec, rate, timed(*pair, options.setting(codec), rate, options.timed_steps))
    if missing(["torch"]):
        print("PyTorch is not installed: make bench-peers BENCHMARKS=stages")
        return found
    with stages(options, "torch") as pair:
        for wire, rate in itertools.product(WIRES, options.rates):
            names = [f"{wire} {s} {m}" for s in SCHEDULES for m in options.micro_batches]
            names.sort(key=lambda name: _median(timed(*pair, name, rate, 1)))
            finals = [timed(*pair, name, rate, options.timed_steps) for name in names[:FINALISTS]]
            keep(wire, rate, min(finals, key=_median))
    return found


def table_of(options: Options, curves: dict[str, Any], seconds: dict[str, Any]) -> Table:
    exact = curves[options.codecs[0]]
    final = exact["valid"][-1][1]
    table = Table(
        title=f"Two stages, {options.task.batch} × {options.task.seq_len} tokens a step: seconds "
        f"to a validation loss of {(1 + TOLERANCE) * final:.4f} (median and least of a step)"
    )
    rates = [f"{rate} Mbit/s" if rate else "no limit" for rate in options.rates]
    for name in ("", "last loss", "steps", "first losses differ by", "MB a step", *rates):
        table.add_column(name, justify="right" if name else "left")
    for name, by_rate in seconds.items():
        measured = [by_rate[str(rate)] for rate in options.rates]
        valid = (exact if name in WIRES else curves[name])["valid"]
        steps = steps_to((1 + TOLERANCE) * final, valid)
        difference = max(
            abs(a - b) for a, b in zip(measured[0]["train"], exact["train"], strict=False)
        )
        cells = [
            f"{f'{steps * _median(one):.0f}' if steps else '–'} ({_median(one):.3f}, "
            f"{min(one['seconds']):.3f})\n{one['setting'].partition(' ')[2]}"
            for one in measured
        ]
        table.add_row(
            f"{'PyTorch' if name in WIRES else 'jdml'}, {name}",
            "" if name in WIRES else f"{valid[-1][1]:.4f} ({valid[-1][1] / final - 1:+.2%})",
            f"{steps:.0f}" if steps else "never",
            f"{difference:.0e}",
            f"{measured[0]['sent'] / 1e6:.2f}",
            *cells,
        )
    return table


def _median(one: dict[str, Any]) -> float:
    return statistics.median(one["seconds"])


def main(options: Options) -> None:
    if not options.file("problem.npz").exists():
        write_problem(options.task, options.file("problem.npz"))
    for part in options.parts:
        found = {"losses": losses, "times": times}[part](options)
        options.file(f"{part}.json").write_text(json.dumps(found))
    files = [options.file(f"{part}.json") for part in ("losses", "times")]
    if all(file.exists() for file in files):
        console = console_of_tables()
        console.print(table_of(options, *(json.loads(file.read_text()) for file in files)))
        console.print(machine("jax", "torch"))


if __name__ == "__main__":
    with skipped_without_links():
        main(tyro.cli(Options))
