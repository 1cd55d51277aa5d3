"""What ADMM and local SGD add to a step between two rounds, and to the step that ends a round.

    python -m benchmarks.step_time.rounds [--optimizers AdamW]

The model is the MLP of ``benchmarks.time_to_loss``, on one core as there. The baseline is
``Trainer.step`` with the plain optimizer. Each method has a single worker, so no time goes into
waiting for a peer. A codec would not run between rounds, and is left out. The programs alternate in
one process, so that a busy machine affects all.
"""

import os
import statistics
import time
from typing import Any

import jax
import numpy as np
import optax
import tyro
from flax import nnx
from rich.console import Console
from rich.table import Table

from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.time_to_loss.images import CLASSES, MOMENTUM, PIXELS, ImageTask
from benchmarks.time_to_loss.models_flax import MLP, image_loss
from benchmarks.time_to_loss.task import Batch
from jdml import Trainer
from jdml.aggregate import average_params, consensus_admm

PERIOD = 16
OPTIMIZERS = {"SGD": optax.sgd(1e-3, MOMENTUM), "AdamW": optax.adamw(1e-5)}


def make_trainers(inner: optax.GradientTransformation, batch: Batch) -> dict[str, Trainer]:
    """A Trainer for the plain optimizer, and one for each method."""
    optimizers = {
        "plain": inner,
        "local SGD": optax.chain(inner, average_params("data", PERIOD)),
        "ADMM": consensus_admm(inner, "data", every=PERIOD),
    }
    options: dict[str, Any] = {
        "mesh": {"data": 1},
        "devices": jax.devices()[:1],
        "console": Console(quiet=True),
    }
    return {
        name: Trainer(lambda: MLP(ImageTask(), nnx.Rngs(0)), image_loss, tx, batch, **options)
        for name, tx in optimizers.items()
    }


def time_round(trainer: Trainer, batch: Batch) -> tuple[float, float]:
    """Runs a round; returns the median seconds of its local steps, and those of its last step."""
    seconds = []
    for _ in range(PERIOD):
        start = time.perf_counter()
        jax.block_until_ready(trainer.step(batch))
        seconds.append(time.perf_counter() - start)
    return statistics.median(seconds[:-1]), seconds[-1]


def main(optimizers: tuple[str, ...] = tuple(OPTIMIZERS), rounds: int = 15) -> None:
    """Prints the medians over the rounds, and the median ratio to the plain step."""
    if hasattr(os, "sched_setaffinity"):  # XLA sizes its thread pool by it; macOS lacks it
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    random, size = np.random.default_rng(0), ImageTask().batch
    images = random.standard_normal((size, PIXELS), np.float32)
    batch = images, random.integers(CLASSES, size=size, dtype=np.int32)
    table = Table("optimizer", "method", "between rounds, ms", "ratio", "end of a round, ms")
    for optimizer in optimizers:
        trainers = make_trainers(OPTIMIZERS[optimizer], batch)
        # The shape is [rounds, trainers, 2]. The first round compiles.
        seconds = np.array(
            [[time_round(x, batch) for x in trainers.values()] for _ in range(rounds + 1)]
        )[1:]
        ratios = np.median(seconds[:, :, 0] / seconds[:, :1, 0], axis=0)
        for name, (local, last), ratio in zip(trainers, np.median(seconds, 0), ratios, strict=True):
            table.add_row(
                optimizer, name, f"{1e3 * local:.1f}", f"{ratio:.2f}", f"{1e3 * last:.1f}"
            )
    console_of_tables().print(table, machine("jax"), sep="\n")


if __name__ == "__main__":
    tyro.cli(main)
