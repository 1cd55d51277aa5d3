"""Compares a network that is partitioned by layer, by tensor and at random: bytes sent, and loss.

python experiments/random_partition/run.py --help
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
from jax.sharding import PartitionSpec as P

from experiments.digits import CLASSES, read_digits
from experiments.hosts import choose_devices
from experiments.progress import track
from experiments.random_partition import network
from experiments.random_partition.config import Config
from experiments.random_partition.report import plot, table
from experiments.random_partition.schemes import Scheme, divisions_of, local_sgd, period_within
from experiments.results import make_console, show, write_results, write_rows
from experiments.trainings import Progress, open_trainings
from experiments.tuning import RateSearch, tune
from jdml.partition.samples import permutation
from jdml.sharding import shard

PyTree = Any
Row = dict[str, Any]
SEARCH = RateSearch((0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0), start=0.03)
"""The learning rates among which each partitioning gets its best."""


def main(config: Config) -> None:
    """Runs every partitioning, and local SGD with as few bytes; writes a table and a picture."""
    images, labels = read_digits()
    devices = choose_devices(config.workers)
    console = make_console()
    rows: list[Row] = []
    console.print(
        f"A network of {config.blocks + 1} hidden layers on digits; {config.workers} devices"
    )
    with open_trainings(config, console, selectors=["learning_rates", "seeds"]) as trainings:

        def train_all_seeds(
            name: str, make_scheme: Callable[[float], Scheme], rate: float
        ) -> float:
            """Adds their rows, and returns their mean final loss."""
            scheme = make_scheme(rate)  # compiled once for all seeds
            losses = []
            for seed in config.seeds:
                training = partial(train, config, scheme, images, labels, seed)
                for row in trainings.run(f"{name}, learning rate {rate:g}, seed {seed}", training):
                    rows.append({"division": name, "learning_rate": rate, "seed": seed, **row})
                losses.append(rows[-1]["loss"])
            return float(np.mean(losses))

        divisions = divisions_of(config, devices)
        for name in track(divisions, "training", console):
            try_rates(config, partial(train_all_seeds, name, divisions[name]))
        for period in track(baseline_periods(config, rows), "local SGD", console, "H = {}".format):
            make_scheme = partial(local_sgd, config, period=period, devices=devices)
            try_rates(config, partial(train_all_seeds, f"local SGD, H = {period}", make_scheme))
    show(console, summary := table(config, rows))
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "random_partition.png": partial(plot, config, rows),
    }
    write_results(config.out, [summary], files, console)


def try_rates(config: Config, final_loss: Callable[[float], float]) -> None:
    """Trains with each of the given learning rates, or else searches for the best."""
    if config.learning_rates is None:
        tune(final_loss, lambda loss: [loss], SEARCH)
        return
    for rate in config.learning_rates:
        final_loss(rate)


def baseline_periods(config: Config, rows: list[Row]) -> list[int]:
    """For each random partitioning, the period with which local SGD sends at most its bytes."""
    periods = set()
    for row in rows:
        is_subnet = "backbone" in row["division"] and not row["division"].endswith(" 100%")
        if is_subnet and row["step"] == config.steps:
            periods.add(period_within(config, row["bytes_sent"]))
    return sorted(periods, reverse=True)


def train(
    config: Config,
    division: Scheme,
    images: np.ndarray,
    labels: np.ndarray,
    seed: int,
    progress: Progress,
) -> Iterator[Row]:
    """A row for each tenth of a run."""
    order = permutation(len(images), seed, 0)
    test, rest = np.split(order, [config.test_images])
    draws = np.random.default_rng(seed)
    one_hot = np.eye(CLASSES, dtype=np.float32)
    per_device = P(None, "data")

    def draw_rows() -> np.ndarray:
        return rest[draws.integers(0, len(rest), (config.local_steps, division.batch))]

    def batches() -> PyTree:
        rows = draw_rows()
        return shard(
            {"inputs": images[rows], "targets": one_hot[labels[rows]]}, division.mesh, per_device
        )

    params = network.init_params(jax.random.key(seed), config.width, config.blocks)
    state, done = progress.restore(division.start(params))
    sent = division.sent(state, batches())
    for _ in range(done):
        draw_rows()
    num_rounds = config.steps // config.local_steps
    for number in range(done + 1, num_rounds + 1):
        key = jax.random.fold_in(jax.random.key(seed), number)
        state = jax.block_until_ready(division.advance(state, batches(), key))
        if number % max(1, num_rounds // 10) == 0 or number == num_rounds:
            whole = division.whole(state)
            loss, wrong = score(whole, images[test], one_hot[labels[test]])
            step = number * config.local_steps
            yield {
                "step": step,
                "bytes_sent": sent * step,
                "loss": float(loss),
                "error": float(wrong),
            }
        progress.save_if_due(number, state)


@jax.jit
def score(params: PyTree, images: jax.Array, targets: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Test loss of the whole network, and the fraction of images that it classifies wrongly."""
    x = network.hidden(params, {}, images)
    logits = x @ params["last"]["kernel"] + params["last"]["bias"]
    wrong = jnp.argmax(logits, -1) != jnp.argmax(targets, -1)
    return network.last_part(params["last"], x, targets), jnp.mean(wrong)
