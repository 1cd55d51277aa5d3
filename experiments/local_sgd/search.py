"""The search for learning rates: whole runs, in the folder of the comparison.

python experiments/local_sgd/search.py
"""

import dataclasses
import math
import runpy
import sys
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

from rich.table import Table

from experiments.hosts import make_worker_mesh
from experiments.local_sgd.config import Config, rates
from experiments.local_sgd.methods import Method
from experiments.local_sgd.run import make_task, train
from experiments.results import make_console
from jdml.train import STOPPED, NotFiniteError

OUTER = ((0.7, 0.5), (0.7, 0.8))
SPARSE_OUTER = ((1.0, 0.0), (0.5, 0.0))


def candidates(method: Method) -> list[Method]:
    """The method at half, once and twice its rate, with two settings of an outer optimizer.

    There are none for variants with a codec or with fragments, which take the plain method's rates.
    """
    if method.codec is not None or method.num_fragments:
        return []
    outers = (None,) if method.outer is None else SPARSE_OUTER if method.sparse else OUTER
    return [
        dataclasses.replace(method, peak=factor * method.peak, outer=outer)
        for outer in outers
        for factor in (0.5, 1, 2)
    ]


def main(config: Config) -> None:
    """Trains with all candidates, except for finished runs, and prints a table of the losses."""
    config = config.quickly() if config.quick else config
    mesh = make_worker_mesh(config.workers)
    console = make_console(soft_wrap=True)
    task = make_task(config, mesh)
    console.print(task.summary)
    table = Table(title=f"Validation loss after {config.steps} steps, seed {config.seed}")
    table.add_column("method")
    table.add_column("learning rate")
    table.add_column("loss", justify="right")
    for name in config.methods:
        losses = {}
        for method in candidates(config.method(name)):
            label, folder = rates(method), config.folder(name, method)
            try:
                rows = train(task, method, folder, f"{name} at {label}", console)
            except NotFiniteError:  # the learning rate is too high
                losses[label] = math.inf
                continue
            if rows[-1]["step"] < config.steps_of(method):
                sys.exit(STOPPED)
            losses[label] = rows[-1]["val_loss"]
        for label, loss in losses.items():
            best = loss == min(losses.values())
            table.add_row(name, label, f"{loss:.4f}", style="bold" if best else None)
    console.print(table)
