"""Measures the time that each aggregation method adds: ``python -m benchmarks.aggregate``.

All steps run on eight simulated CPU devices, one after the other in one process. For every method
there are two comparisons:

- A step without an exchange is compared with hand-written local training of the same model with the
  same inner optimiser.
- A step with an exchange is compared with a hand-written step with a plain collective of the same
  payload (``lax.pmean``, ``ppermute``, …). The ratio includes the other computations of a method
  (an outer optimiser, dual variables). Compressed methods are compared with the library's own
  ``all_reduce_mean`` of the same payload, which ``benchmarks.codecs`` and ``benchmarks.links``
  measure.

The result is the median, over all rounds, of the ratio of two steps that ran one after the other,
with its 95 % confidence interval. Results in the file of ``--json`` are reused if they have the
same options, versions and day. The work of a method on the parameters does not grow with the batch:
with half of these 1,024 tokens per worker its share of a step would double.
``benchmarks.aggregate.passes`` counts how often a method reads and writes the parameters.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import jax
import tyro
from rich.table import Table

from benchmarks.aggregate.cases import CASES
from benchmarks.aggregate.measure import KINDS, NUM_WORKERS, Bench, Size
from benchmarks.machine import console_of_tables, machine
from jdml.runtime.storage import replace_text


@dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    size: Size = field(default_factory=Size)
    rounds: int = 9
    """Timed runs of each step."""
    methods: tuple[str, ...] = ()
    """Only methods whose names contain one of these; all by default."""
    json: Path | None = None
    """File for the results; results that it already contains are reused."""


def chosen(options: Options) -> list[str]:
    """Names of the selected methods.

    Raises:
      ValueError: no method has such a name.
    """
    for part in options.methods:
        if not any(part in name for name in CASES):
            raise ValueError(f"--methods {part!r} matches none of {', '.join(CASES)}.")
    parts = options.methods or ("",)
    return [name for name in CASES if any(part in name for part in parts)]


def held(options: Options) -> dict[str, Any]:
    """Earlier results with these options on this machine; ``{}`` if there are none."""
    if options.json is None or not options.json.exists():
        return {}
    content = json.loads(options.json.read_text())
    same = content["machine"] == machine("jax") and content["options"] == described(options)
    return content["rows"] if same else {}


def described(options: Options) -> dict[str, Any]:
    """The options and versions on which the results depend, as read back from JSON."""
    content = dataclasses.asdict(options)
    content = {name: content[name] for name in ("size", "rounds")}
    return json.loads(json.dumps(content, default=str))


def keep(options: Options, rows: dict[str, Any]) -> None:
    if options.json is not None:
        options.json.parent.mkdir(parents=True, exist_ok=True)
        content = {"machine": machine("jax"), "options": described(options), "rows": rows}
        replace_text(options.json, json.dumps(content, indent=1) + "\n")


def table_of(rows: dict[str, Any], num_params: int, size: Size) -> Table:
    """Milliseconds of the method's steps, and their ratios."""
    table = Table(
        title=f"A step of {num_params:,} parameters, {size.samples} × {size.seq} tokens a worker, "
        "eight workers",
        caption=f"{machine('jax')}\n"
        "CPU: the ratio of processor time, which a busy machine disturbs less",
    )
    table.add_column("method", no_wrap=True)
    headings = ("alone, ms", "/ local", "bounds", "CPU", "exchange, ms", "/ bare", "bounds", "CPU")
    for heading in headings:
        table.add_column(heading, justify="right")
    for name, row in rows.items():
        cells = []
        for kind in KINDS:
            one = row.get(kind)
            if one is None:
                cells += [""] * 4
                continue
            cells += [f"{1e3 * one['ours']:.1f}", f"{one['ratio']:.3f}"]
            cells += [f"{one['low']:.3f}–{one['high']:.3f}", f"{one['cpu_ratio']:.3f}"]
        table.add_row(name, *cells)
    return table


def main(options: Options) -> None:
    """Measures and prints the table."""
    jax.config.update("jax_platforms", "cpu")
    with contextlib.suppress(RuntimeError):  # the devices are already initialised
        jax.config.update("jax_num_cpu_devices", NUM_WORKERS)
    console = console_of_tables()
    names = chosen(options)
    rows = held(options)
    missing = [name for name in names if name not in rows]
    bench = Bench(options.size) if missing else None
    for name in missing:
        assert bench is not None
        with console.status(name):
            measured = bench.measure(name, options.rounds)
        rows[name] = {kind: times.summary() for kind, times in measured.items()}
        keep(options, rows)
    shown = {name: rows[name] for name in names}
    console.print(table_of(shown, options.size.model.num_params, options.size))


if __name__ == "__main__":
    main(tyro.cli(Options))
