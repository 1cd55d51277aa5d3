"""Timelines of workers that compute and exchange, and of the stages of a pipeline.

python experiments/timeline/run.py --help
"""

import runpy
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import numpy as np
import optax
from rich.table import Table

from experiments.hosts import require_one_host
from experiments.results import make_console, show, write_results
from experiments.tables import make_table
from experiments.timeline.config import Config
from jdml.communicate.cost import Link
from jdml.communicate.pace import (
    Network,
    OptaxTask,
    Rule,
    Server,
    SgdWorker,
    VirtualClock,
    VirtualRun,
    asynchronous,
    average,
    by_worker,
    constant,
    simulate,
    synchronous,
)
from jdml.partition.pipeline import Timeline, draw, gpipe, interleaved, one_f_one_b, zero_bubble
from jdml.partition.pipeline import simulate as simulate_pipeline
from jdml.runtime.pictures import FONT, colour_of, make_panels, write_figure

SIZE = 100
"""Number of f32 elements of the model that the workers exchange."""
READS = 4
"""Steps from one read to the next, for a worker that computes while its updates are being sent."""


class Span(NamedTuple):
    """The activity of a worker from ``start`` to ``end``: ``compute``, ``send`` or ``receive``."""

    worker: int
    what: str
    start: float
    end: float


def main(config: Config) -> None:
    """Draws both timelines; writes a table and two pictures."""
    require_one_host("simulates time", instead="backup_workers")
    console = make_console()
    console.print("Simulated timelines of workers and of pipeline stages")
    runs = train(config)
    pipelines = [
        simulate_pipeline(s, config.stages, config.micro_batches, transfer=config.transfer)
        for s in (gpipe(), one_f_one_b(), interleaved(2), zero_bubble())
    ]
    tables = workers_table(config, runs), pipelines_table(config, pipelines)
    show(console, *tables)
    files = {
        "workers.png": partial(plot_workers, config, runs),
        "stages.png": partial(draw, pipelines),
    }
    write_results(config.out, tables, files, console)


def train(config: Config) -> dict[str, VirtualRun]:
    """Trains one small model with the same workers at three paces, in virtual time."""
    inputs = np.random.default_rng(0).standard_normal((64, SIZE)).astype(np.float32)

    def loss_fn(params: Any, batch: Any, key: Any) -> tuple[jax.Array, dict[str, Any]]:
        del key
        return ((batch @ params["w"] - 1) ** 2).mean(), {}

    task = OptaxTask(loss_fn, optax.sgd(1e-3), lambda worker, index: inputs)
    clocks = by_worker(constant(1.0), {config.workers - 1: constant(config.slow)})
    rate = 4 * SIZE / config.exchange if config.exchange else np.inf
    paces: dict[str, tuple[Any, dict[str, Any]]] = {
        "synchronous": (synchronous(), {}),
        "asynchronous": (asynchronous(), {}),
        "asynchronous, computing while it sends": (
            asynchronous(),
            {"pipelined": True, "fetch_every": READS},
        ),
    }
    found = {}
    for name, (pace, options) in paces.items():
        server = Server(
            {"w": np.zeros(SIZE, np.float32)},
            Rule(pace, average(1 / config.workers)),
            config.workers,
            now=VirtualClock(),
        )
        found[name] = simulate(
            server,
            [SgdWorker(k, task, **options) for k in range(config.workers)],
            clocks,
            virtual_seconds=config.virtual_seconds,
            network=Network(Link(latency=0.0, bandwidth=rate)),
            trace=True,
        )
    return found


def spans_of(run: VirtualRun, worker: int) -> Iterator[Span]:
    """The spans in the run's events, without those that had not finished at its end."""
    events = [event for event in run.trace if event.worker == worker]
    for place, event in enumerate(events):
        later = events[place + 1 :]
        if event.what == "compute":  # a worker sends its result immediately
            ends, what = [e for e in later if e.what == "send"], "compute"
        elif event.what == "send":
            ends, what = [e for e in later if (e.what, e.number) == ("push", event.number)], "send"
        elif event.what == "pull":
            ends, what = [e for e in later if e.what == "compute"], "receive"
        else:
            continue
        if ends:
            yield Span(worker, what, float(event.virtual_seconds), float(ends[0].virtual_seconds))


def workers_table(config: Config, runs: dict[str, VirtualRun]) -> Table:
    """The fraction of time in which the workers compute."""
    table = make_table(
        f"{config.workers} workers and a parameter server, for {config.virtual_seconds:g} virtual "
        "seconds",
        ["pace"],
        ["updates", "time spent\ncomputing"],
    )
    for name, found in runs.items():
        share = float(np.mean(found.computing_virtual_seconds) / found.virtual_seconds)
        pushes = sum(event.what == "push" for event in found.trace)
        table.add_row(name, str(pushes), f"{share:.0%}")
    return table


def pipelines_table(config: Config, timelines: list[Timeline]) -> Table:
    """Length, idle time and memory of each schedule."""
    table = make_table(
        f"A pipeline of {config.stages} stages with {config.micro_batches} micro-batches",
        ["schedule"],
        [
            "time of\na step",
            "time spent\nidle",
            "most micro-batches whose\nactivations a stage holds",
        ],
        "The unit of time is a stage's forward pass of one micro-batch.",
    )
    for timeline in timelines:
        held = max(timeline.peak_activations) / timeline.chunks
        table.add_row(timeline.name, f"{timeline.span:g}", f"{timeline.bubble:.0%}", f"{held:g}")
    return table


LOOKS = {
    "compute": (0.2, 0.4, colour_of(0)),
    "send": (0.5, 0.2, colour_of(1)),
    "receive": (0.7, 0.2, colour_of(2)),
}
"""Center and height within a worker's row, and color."""


def plot_workers(config: Config, runs: dict[str, VirtualRun], path: Path) -> None:
    """One panel for each pace, with one row for each worker."""
    from matplotlib.patches import Patch

    figure, panels = make_panels(len(runs), 1, 0.8 + 0.35 * config.workers, sharex=True)
    for panel, (name, found) in zip(panels[:, 0], runs.items(), strict=True):
        for worker in range(config.workers):
            for span in spans_of(found, worker):
                middle, height, colour = LOOKS[span.what]
                panel.barh(
                    worker + middle - 0.4, span.end - span.start, height, span.start, color=colour,
                    edgecolor="white", lw=0.8,
                )  # fmt: skip
        panel.set_title(name, fontsize=FONT, loc="left")
        panel.set_yticks(range(config.workers), [f"worker {k}" for k in range(config.workers)])
        panel.set_ylim(config.workers - 0.4, -0.5)
        panel.set_xlim(0, config.virtual_seconds)
    panels[-1, 0].set_xlabel("virtual seconds", fontsize=FONT)
    labels = {"compute": "computes", "send": "sends its update", "receive": "receives the model"}
    figure.legend(
        handles=[Patch(color=LOOKS[what][-1], label=label) for what, label in labels.items()],
        loc="outside upper center", ncols=3, fontsize=FONT - 1, frameon=False,
    )  # fmt: skip
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
