"""How close a mean comes to the limit of its links: ``python -m benchmarks.link_limit``.

Each entry is the time of an exchange, with encoding and decoding, divided by the time that its
bytes take at the link's rate. The bytes are those of the compiled program, without headers, so
1.05 is the least that TCP can reach. The processes and links are those of ``benchmarks.links``.

``sockets`` sends as many bytes as int8 over plain TCP connections, from each worker to the next.
The rows of ``mean_gradients`` and ``average_params`` are whole steps of SGD on the arrays of a
decoder, with a loss that costs next to nothing.
"""

import statistics
import sys
from collections.abc import Iterator
from dataclasses import dataclass

import tyro
from rich.table import Table

from benchmarks.communication.links import PORT, crews
from benchmarks.harness.crew import Crew
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.harness.methods import NUM_MATRICES, cost, method
from benchmarks.harness.namespaces import NamespacesUnavailable, linked_workers
from jdml.communicate import Link


@dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    num_workers: tuple[int, ...] = (2, 3, 4)
    megabits_per_s: float = 200.0
    sides: tuple[int, ...] = (1024, 5568)
    """Each worker has four side × side matrices of f32: 17 and 496 MB."""
    methods: tuple[str, ...] = ("sockets", "exact", "int8", "int4")
    longest_s: float = 10.0
    """Leave out exchanges whose bytes take longer than this."""
    steps: tuple[str, ...] = ("mean_gradients int8", "average_params int4")
    """Transformations, each with a codec."""
    num_layers: int = 3
    """Layers of the decoder for the steps; each has nine arrays and 14 MB."""
    stacked: bool = False
    """Stack the layers, as ``Transformer`` does, which leaves nine large arrays."""
    num_rounds: int = 3
    seconds: float = 2.5
    """Each entry is the median of at least ``num_rounds`` rounds that take this long together."""
    timeout_s: float = 300.0


def run(options: Options, num_workers: int) -> Iterator[tuple[str, float]]:
    """Yields the name of each case, and its time relative to bytes / rate."""
    rate = options.megabits_per_s * 1e6 / 8

    def seconds(crew: Crew, name: str) -> float:
        times: list[float] = []
        while len(times) < options.num_rounds or sum(times) < options.seconds:
            answers = crew.ask("round", name=name, number=len(times))
            times.append(max(a["end"] - a["start"] for a in answers))
        return statistics.median(times)

    with (
        linked_workers(num_workers, options.megabits_per_s) as workers,
        crews(workers, 1, False, options.timeout_s) as (crew, _),
    ):
        crew.ask("connect", addresses=[w.address for w in workers], port=PORT + 2)
        for side in options.sides:
            crew.ask("resize", side=side)
            for name in options.methods:
                like = method("int8" if name == "sockets" else name)
                sent = cost(like, side, num_workers, Link(0, rate)).sent_bytes
                if sent / rate > options.longest_s:
                    continue
                if name == "sockets":
                    crew.ask("prepare_sockets", num_bytes=int(sent))
                else:
                    crew.ask("prepare", name=name, check=False)
                megabytes = 4 * NUM_MATRICES * side**2 / 1e6
                yield f"{name}, {megabytes:.0f} MB", seconds(crew, name) * rate / sent
        for name in options.steps:
            crew.ask("resize", side=1)
            model = {"num_layers": options.num_layers, "stacked": options.stacked}
            step = crew.ask("prepare_step", name=name, **model)[0]
            case = f"{name}, {step['bytes'] / 1e6:.0f} MB in {step['leaves']} arrays"
            yield case, seconds(crew, name) * rate / step["sent"]


def main(options: Options) -> int:
    """Prints each result when it is known, and then the table."""
    console = console_of_tables()
    rows: dict[str, dict[int, str]] = {}
    try:
        for num_workers in options.num_workers:
            for case, ratio in run(options, num_workers):
                console.print(f"{num_workers} workers, {case}: {ratio:.2f}", highlight=False)
                rows.setdefault(case, {})[num_workers] = f"{ratio:.2f}"
    except NamespacesUnavailable as error:
        console.print(f"link_limit benchmark skipped: {error}", markup=False)
        return 0
    title = f"Time / (bytes / rate) at {options.megabits_per_s:g} Mbit/s"
    headings = [f"{k} workers" for k in options.num_workers]
    table = Table("exchange", *headings, title=title, caption=machine("jax"))
    for case, ratios in rows.items():
        table.add_row(case, *(ratios.get(k, "") for k in options.num_workers))
    console.print(table)
    return 0


if __name__ == "__main__":
    sys.exit(main(tyro.cli(Options)))
