"""Compares orders of samples, ways to divide them over workers, and stored with new samples.

python experiments/sampling/run.py --help
"""

import runpy
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.table import Table

from experiments.digits import read_digits
from experiments.hosts import choose_devices, mesh_of, require_one_host
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.sampling import picture
from experiments.sampling.config import MEASURED, Config
from experiments.tables import make_table
from jdml.aggregate import average_params
from jdml.aggregate.linear import feature_cocoa
from jdml.models.linear import LinearProblem, divide, l2, logistic
from jdml.optimize import newton_cholesky, solve
from jdml.partition import contiguous, shuffle_split
from jdml.partition.samples import permutation
from jdml.partition.sources import Offline, Online, Source, gaussian_logistic
from jdml.train import make_step

Row = dict[str, Any]
Batch = Any


def main(config: Config) -> None:
    """Runs all three parts; writes a table and two pictures."""
    require_one_host("simulates its workers in one process", instead="local_sgd")
    choose_devices(config.workers)
    console = make_console()
    data, digits = sorted_digits()
    parts = {"order": in_orders, "division": on_divisions, "source": from_sources}
    rows: list[Row] = []
    console.print("Logistic regression by SGD, with different ways to draw and divide the samples")
    for part in track(parts, "comparing", console, lambda part: picture.PANELS[part][0]):
        rows += ({"part": part, **row} for row in parts[part](config, data))
    tables = [table_of(rows, part) for part in parts]
    show(console, *tables)
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "divisions.png": partial(picture.divisions, data["x"].shape[1], digits, config),
        "sampling.png": partial(picture.curves, rows),
    }
    write_results(config.out, tables, files, console)


def sorted_digits() -> tuple[Batch, np.ndarray]:
    """Images ``x`` ``[1797, 64]`` with ``y`` 1 for odd digits, else -1; sorted by digit."""
    images, digits = read_digits()
    order = np.argsort(digits, kind="stable")
    x = images.reshape(len(images), -1)[order].astype(np.float32)
    x = (x - x.mean(axis=0)) / np.maximum(x.std(axis=0), 1e-6)
    return {"x": x, "y": np.where(digits[order] % 2, 1, -1).astype(np.float32)}, digits[order]


def loss_of(strength: float) -> Callable[..., tuple[jax.Array, dict[str, Any]]]:
    """Mean logistic loss plus ``strength / 2 |w|²``, in the form that ``make_step`` takes."""

    def loss_fn(w: jax.Array, batch: Batch, key: Any = None) -> tuple[jax.Array, dict[str, Any]]:
        del key
        losses = jax.nn.softplus(-batch["y"] * (batch["x"] @ w))
        return jnp.mean(losses) + strength / 2 * jnp.sum(w**2), {}

    return loss_fn


class Trainer:
    """SGD on the batches of a source; compiled once for all sources with the same shape."""

    def __init__(
        self, tx: optax.GradientTransformation, strength: float, num_workers: int, per_call: int
    ) -> None:
        mesh = mesh_of({"data": num_workers}, jax.devices()[:num_workers])
        self.num_workers, self.per_call = num_workers, per_call
        self.init_state, self.step = make_step(loss_of(strength), tx, mesh, steps_per_call=per_call)

    def train(self, source: Source, dims: int, num_calls: int) -> Iterator[np.ndarray]:
        """The workers' mean parameters at the start and after each call."""
        state = self.init_state(jnp.zeros(dims), 0)
        yield np.zeros(dims, np.float32)
        for call in range(num_calls):
            batches = [
                jax.tree.map(
                    lambda *parts: np.concatenate(parts),
                    *(source(k, call * self.per_call + i) for k in range(self.num_workers)),
                )
                for i in range(self.per_call)
            ]
            stacked = jax.tree.map(lambda *x: np.stack(x), *batches)
            state, _ = self.step(state, stacked)
            yield np.asarray(self.step.consensus(state)[0])


class Objective:
    """The regression over all samples in f64, and its minimum."""

    def __init__(self, config: Config, data: Batch) -> None:
        self.data, self.strength = data, config.strength
        self.problem = LinearProblem(data["x"], data["y"], logistic(), l2(config.strength))
        self.least = solve(self.problem, newton_cholesky(), 1e-6, 50, progress=False).value

    def gap(self, w: np.ndarray) -> float:
        """Relative distance of the objective from the minimum."""
        margins = self.data["y"] * (self.data["x"] @ w.astype(np.float64))
        value = np.mean(np.logaddexp(0, -margins)) + self.strength / 2 * np.sum(w**2.0)
        return float(value / self.least - 1)


def in_orders(config: Config, data: Batch) -> Iterator[Row]:
    """One worker uses all samples in four different orders."""
    num_samples, dims = data["x"].shape
    once = [permutation(num_samples, config.seed, 0)]
    batch, seed = config.batch, config.seed
    sources = {
        "sorted by digit": Offline(data, batch, seed=seed, draws="in order"),
        "drawn with replacement": Offline(data, batch, seed=seed, draws="replacement"),
        "shuffled once": Offline(data, batch, seed=seed, draws="in order", parts=once),
        "shuffled in each epoch": Offline(data, batch, seed=seed, draws="global"),
    }
    trainer = Trainer(
        optax.sgd(config.learning_rate), config.strength, 1, num_samples // config.batch
    )
    objective = Objective(config, data)
    for name, source in sources.items():
        for epoch, w in enumerate(trainer.train(source, dims, config.epochs)):
            yield {"name": name, "at": epoch, "value": objective.gap(w)}


def on_divisions(config: Config, data: Batch) -> Iterator[Row]:
    """Workers that average their models once per epoch, or that divide the features."""
    num_samples, dims = data["x"].shape
    num_workers = config.workers
    per_round = num_samples // num_workers // config.batch
    parts = {
        "by digit": contiguous(num_samples, num_workers),
        "at random": shuffle_split(num_samples, num_workers, config.seed),
    }
    tx = optax.chain(optax.sgd(config.learning_rate), average_params("data", every=per_round))
    trainer = Trainer(tx, config.strength, num_workers, per_round)
    objective = Objective(config, data)
    for name, part in parts.items():
        source = Offline(data, config.batch, num_workers, config.seed, draws="local", parts=part)
        for number, w in enumerate(trainer.train(source, dims, config.rounds)):
            yield {"name": name, "at": number, "value": objective.gap(w)}
    by_feature = divide(objective.problem, 1, num_workers)
    found = solve(by_feature, feature_cocoa(), 0.0, config.rounds, check_every=1, progress=False)
    for number, value in enumerate(found.history.values):
        yield {"name": "by feature", "at": number, "value": float(value) / objective.least - 1}


def from_sources(config: Config, data: Batch) -> Iterator[Row]:
    """Repeated use of stored samples, and new samples, from the same distribution."""
    del data
    w = np.random.default_rng(config.seed).normal(size=config.dims).astype(np.float32)
    w *= 2 / np.linalg.norm(w)

    def drawn(size: int, worker: int) -> Batch:
        """Samples for testing, which are not used in training."""
        return jax.tree.map(np.asarray, Online(gaussian_logistic(w, size), config.seed)(worker, 0))

    stored, held_out = drawn(config.stored, 1), drawn(20_000, 2)
    per_call = config.steps // MEASURED
    trainer = Trainer(optax.sgd(config.learning_rate), 0.0, 1, per_call)
    loss_fn = jax.jit(lambda w, batch: loss_of(0.0)(w, batch)[0])
    sources = {
        "stored": Offline(stored, config.batch, seed=config.seed),
        "fresh": Online(gaussian_logistic(w, config.batch), config.seed),
    }
    best = float(loss_fn(w, held_out))
    for name, source in sources.items():
        for call, found in enumerate(trainer.train(source, config.dims, MEASURED)):
            step = call * per_call
            yield {
                "name": f"{name}: test loss",
                "at": step,
                "value": float(loss_fn(found, held_out)),
            }
            if name == "stored":
                loss = float(loss_fn(found, stored))
                yield {"name": "stored: training loss", "at": step, "value": loss}
    yield {"name": "minimum test loss", "at": config.steps, "value": best}


def table_of(rows: list[Row], part: str) -> Table:
    """The final result of each run of one part."""
    title, unit, measure = picture.PANELS[part]
    mine = [row for row in rows if row["part"] == part]
    length = max(row["at"] for row in mine)
    table = make_table(f"{title.capitalize()}, after {length:,} {unit}", ["samples"], [measure])
    for name, value in {row["name"]: row["value"] for row in mine}.items():
        table.add_row(name, f"{value:.3f}" if part == "source" else f"{value:.1e}")
    return table
