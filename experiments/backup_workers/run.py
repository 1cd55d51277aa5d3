"""Backup workers: time to a loss if the last gradients of each step are ignored.

python experiments/backup_workers/run.py --help
"""

import runpy
from collections.abc import Iterator
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import numpy as np
import optax
from flax import nnx
from rich.console import Console
from rich.progress import track
from rich.table import Table

import jdml
from experiments.backup_workers.config import Config
from experiments.curves import reached
from experiments.digits import read_digits
from experiments.results import console_of, write_rows
from jdml.aggregate import backup_workers
from jdml.communicate.pace import Arrivals, heavy_tailed, log_normal
from jdml.models import ConvNet
from jdml.partition.samples import Sampler, permutation
from jdml.runtime.pictures import FONT, make_panels, write_figure
from jdml.runtime.storage import replacing

Row = dict[str, Any]


def main(config: Config) -> None:
    """Runs every b with both models of arrival times; writes a table and a picture."""
    jax.config.update("jax_num_cpu_devices", config.workers)
    console = console_of(100)
    console.print(
        f"digits, {config.test_images} images for testing; {config.model.num_params:,} parameters; "
        f"{config.workers} workers of {config.batch} images a step. Time is simulated; its unit is "
        "the median arrival time of a worker's gradient"
    )
    images, labels = read_digits()
    rows: list[Row] = []
    variants = [(name, b) for name in arrivals(config) for b in config.backups]
    for name, b in track(variants, "training", console=console, transient=True):
        method = backup_workers("data", b, arrivals(config)[name])
        for seed in config.seeds:
            for row in train(config, method, images, labels, seed):
                rows.append({"arrivals": name, "backups": b, "seed": seed, **row})
    write_report(config, rows, console)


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
    method: optax.GradientTransformation,
    images: np.ndarray,
    labels: np.ndarray,
    seed: int,
) -> Iterator[Row]:
    """One row every few steps: steps, simulated time since the start, and test loss."""
    test, rest = np.split(permutation(len(images), seed, 0), [config.test_images])
    size = config.workers * config.batch
    sampler = Sampler(len(rest), size, seed)
    trainer = jdml.Trainer(
        ConvNet(config.model, rngs=nnx.Rngs(seed)),
        loss_fn,
        optax.chain(method, optax.sgd(config.learning_rate, momentum=config.momentum)),
        (images[:size], labels[:size]),
        mesh={"data": config.workers},
        key=seed,
        console=Console(quiet=True),
    )
    held_out, seconds = (images[test], labels[test]), 0.0
    yield {"step": 0, "time": 0.0, **trainer.evaluate(held_out)}
    for number in range(1, config.steps + 1):
        chosen = rest[next(sampler)]
        seconds += float(trainer.step((images[chosen], labels[chosen]))["backup_time"])
        if number % config.eval_every == 0:
            yield {"step": number, "time": seconds, **trainer.evaluate(held_out)}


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
    config.out.mkdir(parents=True, exist_ok=True)
    write_rows(config.out / "metrics.jsonl", rows)
    tables = [table_of(config, rows, name) for name in arrivals(config)]
    with replacing(config.out / "summary.txt") as file:
        for out in (Console(file=file, width=100), console):
            out.print(*tables)
    plot(config, rows)


def table_of(config: Config, rows: list[Row], name: str) -> Table:
    """One line for each b, with means and standard deviations over the seeds."""
    table = Table(
        title=f"{name} arrivals: simulated time to a test loss of {config.target:g}",
        caption=f"{len(config.seeds)} runs each, mean ± deviation; unit: the median arrival",
    )
    headings = ("b", "steps", "time of a step", "time", "of b = 0", "loss at the end")
    for heading in headings:
        table.add_column(heading, justify="right")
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
        shown = [f"{x.mean():.2f} ± {x.std():.2f}" for x in cells]
        table.add_row(str(b), f"{steps.mean():.0f} ± {steps.std():.0f}", *shown)
    if config.backups[0] != 0:
        table.columns[4].header = f"of b = {config.backups[0]}"
    return table


def plot(config: Config, rows: list[Row]) -> None:
    """Loss against simulated time, and time to the target; one row per model of arrival times."""
    from matplotlib.ticker import FixedLocator, NullLocator

    names = list(arrivals(config))
    figure, panels = make_panels(len(names), 2, 3.2, width_ratios=[3, 2])
    for name, (by_time, bars) in zip(names, panels, strict=True):
        lengths = []
        for number, b in enumerate(config.backups):
            runs = [run_of(rows, name, b, seed) for seed in config.seeds]
            loss = np.array([[r["loss"] for r in run] for run in runs]).mean(0)
            time = np.array([[r["time"] for r in run] for run in runs]).mean(0)
            by_time.plot(time, loss, color=f"C{number}", lw=1.6, label=f"b = {b}")
            taken = to_target(config, rows, name, b, "time")
            late = bool(np.isnan(taken).any())
            # A run that does not reach the target counts with its whole length, a lower bound.
            taken = np.where(np.isnan(taken), [run[-1]["time"] for run in runs], taken)
            lengths.append(taken.max())
            look = {"fill": False, "ls": "--", "edgecolor": f"C{number}"} if late else {}
            bars.bar(str(b), taken.mean(), **({"color": f"C{number}", "alpha": 0.8} | look))
            bars.plot([str(b)] * len(taken), taken, "k.", ms=4)
            if late:
                bars.annotate("more", (str(b), taken.mean()), (0, 3), textcoords="offset points",
                              ha="center", fontsize=FONT - 2)  # fmt: skip
        by_time.axhline(config.target, color="0.4", lw=0.8, ls=":")
        by_time.set_yscale("log")
        by_time.yaxis.set_major_locator(FixedLocator([0.1, 0.2, 0.3, 0.5, 1, 2]))
        by_time.yaxis.set_major_formatter(lambda y, _: f"{y:g}")
        by_time.yaxis.set_minor_locator(NullLocator())
        by_time.set_xlim(0, 1.1 * max(lengths))
        by_time.set_title(f"{name} arrivals", fontsize=FONT, loc="left")
        by_time.set_ylabel("test loss", fontsize=FONT)
        bars.set_title(f"time to {config.target:g}", fontsize=FONT, loc="left")
    panels[-1, 0].set_xlabel("simulated time (median arrival = 1)", fontsize=FONT - 1)
    panels[-1, 1].set_xlabel("b, number of backup workers", fontsize=FONT - 1)
    panels[0, 0].legend(fontsize=FONT - 1, frameon=False, labelcolor="linecolor", handlelength=1)
    write_figure(figure, config.out / "backup_workers.png", dpi=120, pil_kwargs={"optimize": True})
