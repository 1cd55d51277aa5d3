"""Several threads update one model in shared memory without locks, on sparse and on dense samples.

python experiments/threads/run.py --help
"""

import runpy
import time
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import numpy as np
import scipy.sparse
from rich.table import Table

from experiments.hosts import require_one_host
from experiments.linear.data import digits, words
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.tables import make_table
from experiments.threads.config import Config
from jdml.communicate.pace import Rows, hogwild
from jdml.partition.samples import generator
from jdml.runtime.pictures import FONT, colour_of, make_panels, write_figure

Row = dict[str, Any]
EVALUATIONS = 30
"""Approximate number of evaluations per run."""
SHOWN = 0.03
"""Length in seconds of the part of a run whose writes are drawn."""


class Write(NamedTuple):
    """A write: the thread, the elements that it changed, and the time."""

    seconds: float
    thread: int
    elements: np.ndarray


class LogisticTask:
    """SGD with one sample per step, in NumPy; a step changes only non-zero elements."""

    def __init__(self, x: Any, y: np.ndarray, rate: float, pause: float, seed: int) -> None:
        self.x, self.y, self.rate = scipy.sparse.csr_array(x), y, rate
        self.pause, self.seed = pause, seed
        self.writes: list[Write] = []

    def init(self, worker: int, params: Any) -> None:
        """SGD has no state."""

    def step(
        self, worker: int, params: Any, state: Any, index: int, towards: Any = None
    ) -> tuple[Any, Any, float]:
        """The update for a sample that is drawn from (seed, worker, index)."""
        sample = int(generator(self.seed, index, worker).integers(len(self.y)))
        mine = slice(*self.x.indptr[sample : sample + 2])
        elements, values = self.x.indices[mine], self.x.data[mine]
        margin = self.y[sample] * (values @ params["w"][elements])
        time.sleep(self.pause)
        slope = -self.y[sample] / (1 + np.exp(margin))
        self.writes.append(Write(time.monotonic(), worker, elements))
        update = Rows(elements, -self.rate * slope * values)
        return {"w": update}, None, float(np.logaddexp(0, -margin))

    def loss(self, params: Any) -> float:
        """Mean loss over all samples."""
        return float(np.mean(np.logaddexp(0, -self.y * (self.x @ params["w"]))))


def tasks_of(config: Config) -> dict[str, LogisticTask]:
    """The tasks, each with its own samples and learning rate."""
    rates = {"sparse": (words, config.sparse_rate), "dense": (digits, config.dense_rate)}
    return {
        name: LogisticTask(*load(), rate, config.pause / 1e3, config.seed)
        for name, (load, rate) in rates.items()
    }


def main(config: Config) -> None:
    """Runs both data sets with each number of threads; writes a table and a picture."""
    require_one_host("uses threads", instead="your_model")
    console = make_console()
    console.print("Logistic regression by threads that update one model without locks")
    rows: list[Row] = []
    writes: list[Write] = []
    runs = [(name, n) for name in ("sparse", "dense") for n in config.threads]
    for name, num_threads in track(
        runs, "training", console, lambda x: f"{x[0]} samples, {threads(x[1])}"
    ):
        task = tasks_of(config)[name]
        rows += train(config, task, name, num_threads)
        if (name, num_threads) == ("sparse", sorted(config.threads)[len(config.threads) // 2]):
            writes = task.writes
    show(console, table := table_of(config, rows))
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "threads.png": partial(plot, config, rows, writes),
    }
    write_results(config.out, [table], files, console)


def threads(count: int) -> str:
    """``"1 thread"``, ``"8 threads"``."""
    return f"{count} thread" + "s" * (count > 1)


def train(config: Config, task: LogisticTask, name: str, num_threads: int) -> list[Row]:
    """Loss against the steps of all threads, and against wall time."""
    expected = config.steps / num_threads * max(config.pause / 1e3, 1e-4)
    done = hogwild(
        {"w": np.zeros(task.x.shape[1])},
        task,
        num_threads,
        num_steps=config.steps // num_threads,
        copy=False,
        evaluate=task.loss,
        evaluate_every_seconds=expected / EVALUATIONS,
    )
    return [
        {"data": name, "threads": num_threads, "seconds": e.wall_seconds, "steps": e.version,
         "loss": e.value}
        for e in done.evaluations
    ]  # fmt: skip


def table_of(config: Config, rows: list[Row]) -> Table:
    """Time and loss of each run."""
    table = make_table(
        f"{config.steps:,} steps of all threads together",
        ["samples"],
        ["threads", "wall seconds", "mean loss in the\nsecond half of the steps"],
    )
    for name in ("sparse", "dense"):
        for n in config.threads:
            mine = [r for r in rows if (r["data"], r["threads"]) == (name, n)]
            loss = np.mean([r["loss"] for r in mine if r["steps"] >= config.steps / 2])
            table.add_row(name, str(n), f"{mine[-1]['seconds']:.1f}", f"{loss:.3f}")
    return table


def plot(config: Config, rows: list[Row], writes: list[Write], path: Path) -> None:
    """The writes of each thread, and loss against time and steps."""
    figure, panels = make_panels(2, 2, 3.0)
    memory, *curves = panels.flat
    began = writes[len(writes) // 2].seconds
    for write in writes:
        after = write.seconds - began
        if 0 <= after < SHOWN:
            at = [1e3 * after] * len(write.elements)
            memory.plot(at, write.elements, ".", color=colour_of(write.thread), ms=4)
    num_threads = 1 + max(write.thread for write in writes)
    memory.set_title(f"writes of {threads(num_threads)}", fontsize=FONT, loc="left")
    memory.set_xlabel("milliseconds", fontsize=FONT - 1)
    memory.set_ylabel("element of the model", fontsize=FONT - 1)
    axes = (("sparse", "seconds"), ("sparse", "steps"), ("dense", "steps"))
    for panel, (name, x) in zip(curves, axes, strict=True):
        for number, n in enumerate(config.threads):
            mine = [r for r in rows if (r["data"], r["threads"]) == (name, n)]
            panel.plot(
                [r[x] for r in mine],
                [r["loss"] for r in mine],
                color=colour_of(number),
                lw=1.8,
                label=threads(n),
            )
        panel.set_title(f"{name} samples", fontsize=FONT, loc="left")
        panel.set_xlabel(
            "wall seconds" if x == "seconds" else "steps of all threads", fontsize=FONT - 1
        )
        panel.set_ylabel("loss", fontsize=FONT - 1)
        panel.legend(fontsize=FONT - 1, frameon=False, labelcolor="linecolor", handlelength=1)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
