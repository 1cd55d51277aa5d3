"""Backup workers: time to a loss if the last gradients of each step are ignored.

python experiments/backup_workers/run.py --help
"""

import dataclasses
import itertools
import runpy
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import numpy as np
import optax
from flax import nnx
from jax.sharding import Mesh
from rich.console import Console
from rich.table import Table

import jdml
from experiments.backup_workers.config import Config
from experiments.curves import reached
from experiments.digits import read_digits
from experiments.hosts import make_worker_mesh
from experiments.legends import legend_below
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.tables import make_table, spread, spread_of
from experiments.trainings import Progress, open_trainings
from experiments.tuning import RateSearch, tune
from jdml.aggregate import backup_workers
from jdml.communicate.pace import Arrivals, heavy_tailed, log_normal
from jdml.models import ConvNet
from jdml.partition.samples import Sampler, permutation
from jdml.runtime.pictures import FONT, colour_of, make_panels, plain_log_scale, write_figure

Row = dict[str, Any]
SEARCH = RateSearch((0.00375, 0.0075, 0.015, 0.03, 0.06, 0.12, 0.24, 0.48), start=0.03)
"""The learning rates among which each b gets its best."""


def main(config: Config) -> None:
    """Runs every b with both models of arrival times; writes a table and a picture."""
    mesh = make_worker_mesh(config.workers)
    console = make_console()
    console.print(
        f"A network of {config.model.num_params:,} parameters on digits; {config.workers} workers, "
        f"each with {config.batch} images per step.\nTime is simulated; its unit is the median "
        "time of a worker's gradient."
    )
    images, labels = read_digits()
    rows: list[Row] = []
    search = SEARCH.unless_given(config.learning_rate)
    # The first rate is among the stored options; only the other rates are in a training's name.
    options = dataclasses.replace(config, learning_rate=search.start)
    with open_trainings(options, console, selectors=["backups", "seeds"]) as trainings:

        def train_all_seeds(name: str, b: int, rate: float) -> list[list[Row]]:
            method = backup_workers("data", b, arrivals(config)[name])
            optimizer = optax.chain(method, optax.sgd(rate, momentum=config.momentum))
            suffix = "" if rate == search.start else f", learning rate {rate:g}"
            runs = []
            for seed in config.seeds:
                training = partial(train, config, optimizer, images, labels, seed, mesh)
                run = trainings.run(f"{name} arrivals, b = {b}, seed {seed}{suffix}", training)
                of_run = {"arrivals": name, "backups": b, "learning_rate": rate, "seed": seed}
                runs.append([of_run | row for row in run])
            return runs

        # Both models of arrival times ignore the same workers, so one search serves both.
        searches = dict.fromkeys(config.backups, search)
        variants = itertools.product(arrivals(config), config.backups)
        for name, b in track(variants, "training", console, "{0[0]} arrivals, b = {0[1]}".format):
            rate, runs = tune(
                partial(train_all_seeds, name, b), partial(score, config), searches[b]
            )
            searches[b] = search.unless_given(rate)
            rows += itertools.chain.from_iterable(runs)
    write_report(config, rows, console)


def score(config: Config, runs: list[list[Row]]) -> tuple[float, float]:
    """Mean steps to the target, and mean final loss, which ranks the rates that miss the target."""
    steps = [reached(run, config.target, "step") for run in runs]
    losses = [run[-1]["loss"] for run in runs]
    return float(np.mean(steps)), float(np.mean(losses))


def arrivals(config: Config) -> dict[str, Arrivals]:
    """Models of arrival times with median 1."""
    least = 2 ** (-1 / config.tail)
    return {
        "log-normal": log_normal(config.sigma),
        "heavy-tailed": heavy_tailed(config.tail, least),
    }


def loss_fn(model: ConvNet, batch: tuple[jax.Array, jax.Array]) -> jax.Array:
    """Cross-entropy in nats per image."""
    images, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(model(images / 16), labels).mean()


def train(
    config: Config,
    optimizer: optax.GradientTransformation,
    images: np.ndarray,
    labels: np.ndarray,
    seed: int,
    mesh: Mesh,
    progress: Progress,
) -> Iterator[Row]:
    """One row every few steps: steps, simulated time since the start, and test loss."""
    test, rest = np.split(permutation(len(images), seed, 0), [config.test_images])
    size = config.workers * config.batch
    sampler = Sampler(len(rest), size, seed)
    trainer = jdml.Trainer(
        ConvNet(config.model, rngs=nnx.Rngs(seed)),
        loss_fn,
        optimizer,
        (images[:size], labels[:size]),
        mesh=mesh,
        key=seed,
        console=Console(quiet=True),
    )
    held_out = images[test], labels[test]
    done = progress.restore_trainer(trainer)
    if not done:
        yield {"step": 0, "time": 0.0, **trainer.evaluate(held_out)}
    seconds = progress.record.rows[-1]["time"]
    for number in range(done + 1, config.steps + 1):
        chosen = rest[sampler.batch_at(number - 1)]
        seconds += float(trainer.step((images[chosen], labels[chosen]))["backup_time"])
        if number % config.eval_every == 0:
            yield {"step": number, "time": seconds, **trainer.evaluate(held_out)}
            progress.save_trainer_if_due(trainer)


def run_of(rows: list[Row], name: str, b: int, seed: int) -> list[Row]:
    """The rows of one run."""
    wanted = (name, b, seed)
    return [r for r in rows if (r["arrivals"], r["backups"], r["seed"]) == wanted]


def to_target(config: Config, rows: list[Row], name: str, b: int, column: str) -> np.ndarray:
    """Steps or time to the target, ``[seed]``."""
    return np.array(
        [reached(run_of(rows, name, b, s), config.target, column) for s in config.seeds]
    )


def write_report(config: Config, rows: list[Row], console: Console) -> None:
    """Writes ``metrics.jsonl``, ``summary.txt`` (also printed) and ``backup_workers.png``."""
    tables = [table_of(config, rows, name) for name in arrivals(config)]
    show(console, *tables)
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "backup_workers.png": partial(plot, config, rows),
    }
    write_results(config.out, tables, files, console)


def table_of(config: Config, rows: list[Row], name: str) -> Table:
    """One line for each b, with means and standard deviations over the seeds."""
    table = make_table(
        f"{name.capitalize()} arrivals: time to a test loss of {config.target:g}, "
        f"{spread_of(len(config.seeds))}",
        [],
        [
            "backup\nworkers, b",
            "learning\nrate",
            "steps to\nthat loss",
            "time\nper step",
            "time to\nthat loss",
            f"time relative\nto b = {config.backups[0]}",
            "final\ntest loss",
        ],
        f"–: a run did not reach that loss within {config.steps} steps.",
    )
    base = to_target(config, rows, name, config.backups[0], "time")
    for b in config.backups:
        runs = [run_of(rows, name, b, seed) for seed in config.seeds]
        steps, time = (to_target(config, rows, name, b, c) for c in ("step", "time"))
        cells = [
            np.array([run[-1]["time"] / run[-1]["step"] for run in runs]),
            time,
            time / base,
            np.array([run[-1]["loss"] for run in runs]),
        ]
        rate = runs[0][0]["learning_rate"]
        table.add_row(str(b), f"{rate:g}", spread(steps, 0), *(spread(x, 2) for x in cells))
    return table


def plot(config: Config, rows: list[Row], path: Path) -> None:
    """Loss against simulated time, and time to the target; one row per model of arrival times."""
    names = list(arrivals(config))
    figure, panels = make_panels(len(names), 2, 3.2, width_ratios=[3, 2])
    for name, (by_time, bars) in zip(names, panels, strict=True):
        lengths = []
        for number, b in enumerate(config.backups):
            runs = [run_of(rows, name, b, seed) for seed in config.seeds]
            loss = np.array([[r["loss"] for r in run] for run in runs]).mean(0)
            time = np.array([[r["time"] for r in run] for run in runs]).mean(0)
            by_time.plot(time, loss, color=colour_of(number), lw=1.6, label=f"b = {b}")
            taken = to_target(config, rows, name, b, "time")
            late = bool(np.isnan(taken).any())
            # A run that does not reach the target counts with its whole length, a lower bound.
            taken = np.where(np.isnan(taken), [run[-1]["time"] for run in runs], taken)
            lengths.append(taken.max())
            look = {"fill": False, "ls": "--", "edgecolor": colour_of(number)} if late else {}
            bars.bar(str(b), taken.mean(), **({"color": colour_of(number), "alpha": 0.8} | look))
            bars.plot(
                [str(b)] * len(taken), taken, "o", mfc="white", mec="k", ms=4, label="one run"
            )
            if late:
                bars.annotate("at least", (str(b), taken.mean()), (0, 3), ha="center",
                              textcoords="offset points", fontsize=FONT - 2)  # fmt: skip
        by_time.axhline(config.target, color="0.4", lw=0.8, ls=":", label="target")
        plain_log_scale(by_time)
        by_time.set_xlim(0, 1.1 * max(lengths))
        by_time.set_title(f"{name} arrivals", fontsize=FONT, loc="left")
        by_time.set_ylabel("test loss", fontsize=FONT)
        bars.set_ylabel(f"simulated time to a loss of {config.target:g}", fontsize=FONT)
        bars.margins(y=0.1)
    panels[-1, 0].set_xlabel("simulated time (median arrival = 1)", fontsize=FONT - 1)
    panels[-1, 1].set_xlabel("b, number of backup workers", fontsize=FONT - 1)
    handles = [*panels[0, 0].lines, panels[0, 1].lines[0]]
    legend_below(figure, handles, min(len(handles), 7))
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
