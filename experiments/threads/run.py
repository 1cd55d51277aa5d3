"""Several threads update one model in shared memory, with and without a lock.

python experiments/threads/run.py --help
"""

import itertools
import runpy
import threading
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

    def initial_params(self) -> dict[str, np.ndarray]:
        """The parameters that ``hogwild`` shares between the threads."""
        return {"w": np.zeros(self.x.shape[1])}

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


class LockedTask(LogisticTask):
    """The baseline: a thread holds a lock while it writes, so that no update is lost.

    ``hogwild`` only runs the threads, with empty parameters; the model is in the task.
    """

    def __init__(self, x: Any, y: np.ndarray, rate: float, pause: float, seed: int) -> None:
        super().__init__(x, y, rate, pause, seed)
        self.model = {"w": np.zeros(self.x.shape[1])}
        self._lock = threading.Lock()

    def initial_params(self) -> dict[str, np.ndarray]:
        return {}

    def step(
        self, worker: int, params: Any, state: Any, index: int, towards: Any = None
    ) -> tuple[Any, Any, float]:
        update, state, loss = super().step(worker, self.model, state, index)
        with self._lock:
            np.add.at(self.model["w"], update["w"].indices, update["w"].values)
        return {}, state, loss

    def loss(self, params: Any) -> float:
        return super().loss(self.model)


class Variant(NamedTuple):
    """What distinguishes a run; the fields are also keys of its rows."""

    data: str
    threads: int
    lock: bool

    def label(self) -> str:
        """``"8 threads"``, ``"8 threads, lock"``."""
        return threads(self.threads) + ", lock" * self.lock

    def select(self, rows: list[Row]) -> list[Row]:
        """The rows of this run."""
        return [row for row in rows if (row["data"], row["threads"], row["lock"]) == self]


def variants_of(config: Config) -> list[Variant]:
    """All runs; a single thread needs no lock."""
    variants = []
    for data, num_threads in itertools.product(("sparse", "dense"), config.threads):
        variants.append(Variant(data, num_threads, lock=False))
        if num_threads > 1:
            variants.append(Variant(data, num_threads, lock=True))
    return variants


def make_task(config: Config, variant: Variant) -> LogisticTask:
    """The task of a run; each data set has its own learning rate."""
    data_sets = {"sparse": (words, config.sparse_rate), "dense": (digits, config.dense_rate)}
    load, rate = data_sets[variant.data]
    task_class = LockedTask if variant.lock else LogisticTask
    return task_class(*load(), rate, config.pause / 1e3, config.seed)


def main(config: Config) -> None:
    """Runs both data sets with each number of threads; writes a table and a picture."""
    require_one_host("uses threads", instead="your_model")
    console = make_console()
    console.print("Logistic regression by threads that update one model, with and without a lock")
    rows: list[Row] = []
    writes: list[Write] = []
    drawn = Variant("sparse", sorted(config.threads)[len(config.threads) // 2], lock=False)
    variants = variants_of(config)
    for variant in track(variants, "training", console, lambda x: f"{x.data}, {x.label()}"):
        task = make_task(config, variant)
        rows += train(config, task, variant)
        if variant == drawn:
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


def train(config: Config, task: LogisticTask, variant: Variant) -> list[Row]:
    """Loss against the steps of all threads, and against wall time."""
    num_threads = variant.threads
    expected = config.steps / num_threads * max(config.pause / 1e3, 1e-4)
    done = hogwild(
        task.initial_params(),
        task,
        num_threads,
        num_steps=config.steps // num_threads,
        copy=False,
        evaluate=task.loss,
        evaluate_every_seconds=expected / EVALUATIONS,
    )
    return [
        variant._asdict() | {"seconds": e.wall_seconds, "steps": e.version, "loss": e.value}
        for e in done.evaluations
    ]


def table_of(config: Config, rows: list[Row]) -> Table:
    """Time and loss of each run."""
    table = make_table(
        f"{config.steps:,} steps of all threads together",
        ["samples"],
        ["threads", "lock", "wall seconds", "mean loss in the\nsecond half of the steps"],
    )
    for variant in variants_of(config):
        mine = variant.select(rows)
        loss = np.mean([r["loss"] for r in mine if r["steps"] >= config.steps / 2])
        lock = "yes" if variant.lock else "no"
        seconds = mine[-1]["seconds"]
        table.add_row(variant.data, str(variant.threads), lock, f"{seconds:.1f}", f"{loss:.3f}")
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
        for variant in variants_of(config):
            if variant.data != name:
                continue
            mine = variant.select(rows)
            panel.plot(
                [r[x] for r in mine],
                [r["loss"] for r in mine],
                color=colour_of(config.threads.index(variant.threads)),
                ls=":" if variant.lock else "-",
                lw=1.8,
                label=variant.label(),
            )
        panel.set_title(f"{name} samples", fontsize=FONT, loc="left")
        panel.set_xlabel(
            "wall seconds" if x == "seconds" else "steps of all threads", fontsize=FONT - 1
        )
        panel.set_ylabel("loss", fontsize=FONT - 1)
        panel.legend(fontsize=FONT - 1, frameon=False, labelcolor="linecolor", handlelength=1)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
