"""Compares a network that is partitioned by layer, by tensor and at random: bytes sent, and loss.

python experiments/random_partition/run.py --help
"""

import itertools
import runpy
import statistics
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P
from rich.table import Table

from experiments.digits import CLASSES, read_digits
from experiments.hosts import choose_devices, mesh_of
from experiments.progress import track
from experiments.random_partition import network
from experiments.random_partition.config import Config
from experiments.results import make_console, show, write_results, write_rows
from experiments.tables import make_table
from experiments.trainings import Progress, open_trainings
from jdml.aggregate import independent_subnets
from jdml.partition.pipeline import one_f_one_b, pipeline
from jdml.partition.samples import permutation
from jdml.partition.subnets import num_kept
from jdml.runtime.pictures import (
    FONT,
    Named,
    colour_of,
    make_panels,
    name_lines,
    plain_log_scale,
    write_figure,
)
from jdml.sharding import bytes_per_axis, collectives, shard, to_host
from jdml.train import make_step
from jdml.train.monitor.progress import format_bytes

PyTree = Any
Row = dict[str, Any]
Devices = Sequence[Any]
Advance = Callable[[PyTree, PyTree, jax.Array], PyTree]
"""``(state, batches [local_steps, ...], key) -> state``"""


def main(config: Config) -> None:
    """Runs every partitioning with every learning rate and seed; writes a table and a picture."""
    images, labels = read_digits()
    devices = choose_devices(config.workers)
    console = make_console()
    rows: list[Row] = []
    divisions = divisions_of(config, devices)
    console.print(
        f"A network of {config.blocks + 1} hidden layers on digits; {config.workers} devices"
    )
    runs = itertools.product(divisions, config.learning_rates)
    name_of = "{0[0]}, learning rate {0[1]:g}".format
    selectors = ["learning_rates", "seeds"]
    with open_trainings(config, console, selectors=selectors) as trainings:
        for run in track(runs, "training", console, name_of):
            name, rate = run
            division = divisions[name](rate)  # compiled once for all seeds
            for seed in config.seeds:
                training = partial(train, config, division, images, labels, seed)
                for row in trainings.run(f"{name_of(run)}, seed {seed}", training):
                    rows.append({"division": name, "learning_rate": rate, "seed": seed, **row})
    show(console, summary := table(config, rows))
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "random_partition.png": partial(plot, config, rows),
    }
    write_results(config.out, [summary], files, console)


class Scheme:
    """One way to partition the network: functions to start, train and evaluate; bytes sent."""

    def __init__(
        self,
        mesh: Mesh,
        start: Callable[[PyTree], PyTree],
        advance: Advance,
        whole: Callable[[PyTree], PyTree],
        batch: int,
        sent: Callable[[PyTree, PyTree], float],
    ) -> None:
        self.mesh, self.start, self.advance, self.whole = mesh, start, advance, whole
        self.batch, self._sent = batch, sent
        self._known: float | None = None

    def sent(self, state: PyTree, batches: PyTree) -> float:
        """Bytes that a device sends per step, read from the compiled program once."""
        if self._known is None:
            self._known = self._sent(state, batches)
        return self._known


def descent(config: Config, rate: float) -> optax.GradientTransformation:
    """The same optimizer for all; without clipping, large steps on narrow subnets overflow."""
    return optax.chain(
        optax.clip_by_global_norm(config.clip), optax.sgd(rate, momentum=config.momentum)
    )


def divisions_of(config: Config, devices: Devices) -> dict[str, Callable[[float], Scheme]]:
    """``learning rate -> Scheme`` for each name."""
    found: dict[str, Callable[[float], Scheme]] = {
        # Each host trains this baseline by itself.
        "one device": lambda rate: by_tensor(config, rate, jax.local_devices()[:1]),
        "by tensor": lambda rate: by_tensor(config, rate, devices),
        "by layer": lambda rate: by_layer(config, rate, devices),
    }
    for share in config.backbones:
        found[f"at random, backbone {share:.0%}"] = lambda rate, share=share: at_random(  # type: ignore[misc]
            config, rate, share, devices
        )
    return found


def by_tensor(config: Config, rate: float, devices: Devices) -> Scheme:
    """Tensor parallelism: columns of one layer, rows of the next."""
    mesh = mesh_of({"data": 1, "model": len(devices)}, devices)

    def loss_fn(params: PyTree, batch: PyTree, key: Any) -> Any:
        del key
        return network.loss(params, {}, batch), {}

    specs = network.tensor_specs(config.blocks)
    return step_by_step(config, rate, mesh, loss_fn, specs, lambda p: p, lambda p: p)


def by_layer(config: Config, rate: float, devices: Devices) -> Scheme:
    """A 1F1B pipeline with one stage per device."""
    mesh = mesh_of({"data": 1, "stage": config.workers}, devices)
    pipe = pipeline(
        lambda others, batch, key: network.first_part(others["first"], batch["inputs"]),
        lambda layer, x, batch, key: network.hidden_layer(layer, x),
        lambda others, x, batch, key: (
            network.last_part(others["last"], x, batch["targets"]),
            {},
        ),
        mesh,
        num_layers=config.blocks,
        micro_batches=config.workers,
        schedule=one_f_one_b(),
    )
    names = [f"layer{i}" for i in range(config.blocks)]

    def stacked(params: PyTree) -> PyTree:
        layers = jax.tree.map(lambda *x: jnp.stack(x), *(params[name] for name in names))
        return pipe.arrange({"first": params["first"], "last": params["last"], "layers": layers})

    def unstacked(params: PyTree) -> PyTree:
        plain = pipe.restore(params)
        layers = plain.pop("layers")
        parts = {name: jax.tree.map(lambda x, i=i: x[i], layers) for i, name in enumerate(names)}
        return {"first": plain["first"], **parts, "last": plain["last"]}

    dense = {"kernel": P(), "bias": P()}
    specs = pipe.specs({"first": dense, "last": dense, "layers": dense})
    return step_by_step(config, rate, mesh, pipe, specs, stacked, unstacked)


def step_by_step(
    config: Config,
    rate: float,
    mesh: Mesh,
    loss_fn: Callable[..., Any],
    specs: PyTree,
    start: Callable[[PyTree], PyTree],
    whole: Callable[[PyTree], PyTree],
) -> Scheme:
    """A partitioning with which all devices take each step together."""
    init_state, step = make_step(
        loss_fn,
        descent(config, rate),
        mesh,
        specs=specs,
        steps_per_call=config.local_steps,
    )

    def sent(state: PyTree, batches: PyTree) -> float:
        return traffic(step.lower(state, batches).compile(), mesh) / config.local_steps

    return Scheme(
        mesh,
        lambda params: init_state(start(params), 0),
        lambda state, batches, key: step(state, batches)[0],
        lambda state: whole(to_host(step.consensus(state)[0])),
        config.batch,
        sent,
    )


def at_random(config: Config, rate: float, backbone: float, devices: Devices) -> Scheme:
    """Independent subnets with a shared backbone."""
    mesh = mesh_of({"data": config.workers}, devices)
    sizes = {f"hidden{i}": config.width for i in range(config.blocks + 1)}
    take = jax.jit(
        independent_subnets(
            lambda params, scales, batch, key: network.loss(params, scales, batch),
            descent(config, rate),
            mesh,
            network.names_of(config.blocks),
            sizes,
            backbone=backbone,
        )
    )
    key = shard(jax.random.key(0), mesh, P())

    def sent(params: PyTree, batches: PyTree) -> float:
        return traffic(take.lower(params, batches, key).compile(), mesh) / config.local_steps

    return Scheme(
        mesh,
        lambda params: shard(params, mesh, P()),
        lambda params, batches, key: take(params, batches, shard(key, mesh, P()))[0],
        to_host,
        config.batch * config.workers,
        sent,
    )


def traffic(compiled: Any, mesh: Mesh) -> float:
    """Bytes that a device sends in one call."""
    return sum(bytes_per_axis(collectives(compiled, mesh)).values())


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


def best(rows: list[Row], division: str) -> list[Row]:
    """The rows with the learning rate that has the lowest mean loss at the end."""
    mine = [r for r in rows if r["division"] == division]
    end = max(r["step"] for r in mine)

    def mean_loss(rate: float) -> float:
        losses = [r["loss"] for r in mine if (r["learning_rate"], r["step"]) == (rate, end)]
        return float(np.nan_to_num(np.mean(losses), nan=np.inf))

    rate = min({r["learning_rate"] for r in mine}, key=mean_loss)
    return [r for r in mine if r["learning_rate"] == rate]


def share_of_edges(config: Config, division: str) -> float:
    """Fraction of the connections between hidden layers that one device has."""
    if division == "one device":
        return 1.0
    if "backbone" not in division:
        return 1 / config.workers
    share = float(division.rpartition(" ")[2].rstrip("%")) / 100
    return (sum(num_kept(config.width, config.workers, share)) / config.width) ** 2


def table(config: Config, rows: list[Row]) -> Table:
    """Test loss, error and bytes of each partitioning with its best learning rate."""
    several = len(config.seeds) > 1
    found = make_table(
        f"After {config.steps} steps, "
        + (f"mean (and range) of {len(config.seeds)} runs" if several else "one run"),
        ["division"],
        [
            "best\nlearning\nrate",
            "hidden\nweights on\na device",
            "sent per\nstep and\ndevice",
            "test loss",
            "test\nerror",
        ],
    )
    for name in dict.fromkeys(r["division"] for r in rows):
        last = [r for r in best(rows, name) if r["step"] == config.steps]
        losses = [r["loss"] for r in last]
        found.add_row(
            name,
            f"{last[0]['learning_rate']:g}",
            f"{share_of_edges(config, name):.1%}",
            format_bytes(round(last[0]["bytes_sent"] / config.steps)),
            f"{statistics.mean(losses):.3f}"
            + f" ({min(losses):.3f} to {max(losses):.3f})" * several,
            f"{statistics.mean(r['error'] for r in last):.1%}",
        )
    return found


def plot(config: Config, rows: list[Row], path: Path) -> None:
    """Loss against steps, and final loss against bytes per step."""
    from matplotlib import colormaps

    figure, panels = make_panels(2, 1, 3.0)
    by_step, by_bytes = panels[:, 0]
    names = list(dict.fromkeys(r["division"] for r in rows))
    shares = [n for n in names if "backbone" in n]
    colours = {
        n: colormaps["viridis"](0.7 * k / max(len(shares) - 1, 1)) for k, n in enumerate(shares)
    }
    lines, ends = [], []
    for name in names:
        by_end: dict[int, list[Row]] = {}
        for row in best(rows, name):
            by_end.setdefault(row["step"], []).append(row)
        losses = [statistics.mean(r["loss"] for r in mine) for mine in by_end.values()]
        colour = colours.get(name, colour_of(1))
        by_step.plot(
            list(by_end), losses, color=colour, lw=1.8, marker=".", zorder=2 + (name in shares)
        )
        short = name.replace("at random, ", "")
        if name in shares:
            lines.append(Named(short, colour, losses[-1]))
        kilobytes = by_end[config.steps][0]["bytes_sent"] / config.steps / 1e3
        if kilobytes:
            by_bytes.plot(kilobytes, losses[-1], "o", color=colour, ms=7)
            # If two points are close to each other, the name of one is below it.
            lift = -15 if short in ("backbone 25%", "backbone 100%") else 7
            by_bytes.annotate(
                short, (kilobytes, losses[-1]), (0, lift), textcoords="offset points",
                color=colour, fontsize=FONT - 1, ha="center",
            )  # fmt: skip
        else:
            ends.append(losses[-1])
    for panel in (by_step, by_bytes):
        plain_log_scale(panel)
        panel.margins(y=0.15)
    by_step.set_ylabel("test loss")
    by_bytes.set_ylabel(f"test loss after {config.steps} steps")
    by_step.set_xlabel("steps", fontsize=FONT - 1)
    by_bytes.set_xlabel("kB sent per step and device", fontsize=FONT - 1)
    by_bytes.margins(x=0.16)
    if ends:
        lines.append(Named("one device,\nby tensor,\nby layer", colour_of(1), ends[0]))
    name_lines(by_step, lines)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
