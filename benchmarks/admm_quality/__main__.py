"""The validation loss of ``consensus_admm`` with its defaults, compared with local SGD.

    python -m benchmarks.admm_quality [--models MLP] [--optimizers AdamW] [--workers 2] [--seeds 0]

Both methods get the same first weights, batches, inner optimizer and period. The workers are
simulated by ``jax.vmap`` on one device. Seed 0 has served to choose the constants of the penalty.
The classifiers need Debian's package ``dataset-fashion-mnist``. The model ``noise-free`` learns the
outputs of a smaller network, so its loss falls towards 0, and any delay shows as a large ratio.

Local SGD's learning rate is not tuned for the workers with non-IID data, so ADMM's lower losses
there prove nothing.
"""

import dataclasses
import functools
import itertools
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from flax import linen as nn
from rich.table import Table

from benchmarks.admm_quality.models import MODELS, NOISE_FREE, Regressor
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.time_to_loss.images import _read
from benchmarks.time_to_loss.task import Batch
from jdml.aggregate import average_params, consensus_admm

OPTIMIZERS = {
    "SGD": (optax.sgd, 0.2),
    "SGD, momentum": (functools.partial(optax.sgd, momentum=0.9), 0.05),
    "AdamW": (optax.adamw, 0.01),
    "Adafactor": (optax.adafactor, 0.03),
    "schedule-free": (
        lambda rate: optax.contrib.schedule_free(optax.adamw(rate, b1=0), rate),
        0.02,
    ),
}
"""Each with its peak learning rate.

Schedule-free AdamW is evaluated at the weights that it trains, which a ``Trainer`` returns.
"""


@dataclasses.dataclass(frozen=True)
class Options:
    """Trains each model with each optimizer and number of workers, by both methods."""

    data: Path = Path("/usr/share/datasets/fashion-mnist")
    models: tuple[str, ...] = tuple(MODELS)
    optimizers: tuple[str, ...] = tuple(OPTIMIZERS)
    workers: tuple[int, ...] = (2, 8)
    seeds: tuple[int, ...] = (1, 2)
    steps: int = 480
    period: int = 8
    batch: int = 16
    """Samples per worker and step."""
    over_relaxation: float = 1.0
    """That of ``consensus_admm``."""


class Case(NamedTuple):
    """A column of the table. A constant rate is a quarter of the peak; both have a warm-up."""

    decays: bool
    by_class: bool


CASES = {
    "decaying rate": Case(True, False),
    "constant rate": Case(False, False),
    "unlike data": Case(True, True),
}


def read(folder: Path, part: str, count: int | None = None) -> Batch:
    """Images of 14 × 14 pixels, and their labels."""
    images, labels = (x[:count] for x in _read(folder, part))
    small = images.reshape(-1, 14, 2, 14, 2).mean((2, 4), dtype=np.float32)
    return (small - 73) / 90, labels.astype(np.int32)


def draw_noise_free() -> tuple[Batch, Batch]:
    """Training and validation data: normal inputs, and the outputs of a fixed random network."""
    inputs, teacher = np.random.default_rng(0).standard_normal((20480, 8), np.float32), Regressor(4)
    targets = np.asarray(teacher.apply(teacher.init(jax.random.key(100), inputs[:1]), inputs))
    return (inputs[4096:], targets[4096:]), (inputs[:4096], targets[:4096])


def draw_rows(options: Options, labels: np.ndarray, workers: int, case: Case, seed: int) -> Any:
    """``[workers, steps, batch]``: each worker draws from its own part of the samples."""
    random = np.random.default_rng(seed)
    order = np.argsort(labels, kind="stable") if case.by_class else random.permutation(len(labels))
    parts = np.array_split(order, workers)
    return np.stack([random.choice(own, (options.steps, options.batch)) for own in parts])


@functools.partial(jax.jit, static_argnums=0)
def first_weights(model: nn.Module, seed: int, inputs: jax.Array) -> Any:
    """Flax's initialization."""
    return model.init(jax.random.key(seed), inputs[:1])


@functools.partial(jax.jit, static_argnums=(0, 1, 2, 3))
def final_loss(
    options: Options,
    model: nn.Module,
    optimizer: str,
    is_admm: bool,
    data: tuple[Batch, Batch],
    rows: jax.Array,
    decays: bool,
    first: Any,
) -> jax.Array:
    """The validation loss after the last round, in which all workers get the same model."""
    (make, peak), (train, valid), warmup = OPTIMIZERS[optimizer], data, options.steps // 20

    def rate(step: jax.Array) -> jax.Array:
        later = jnp.where(decays, (options.steps - step) / (options.steps - warmup), 1 / 4)
        return peak * jnp.minimum(step / warmup, later)

    def loss(params: Any, inputs: Any, labels: Any) -> jax.Array:
        outputs = model.apply(params, inputs)
        if isinstance(model, Regressor):
            return optax.l2_loss(outputs, labels).mean()
        return optax.softmax_cross_entropy_with_integer_labels(outputs, labels).mean()

    if is_admm:
        tx = consensus_admm(
            make(rate), "data", every=options.period, over_relaxation=options.over_relaxation
        )
    else:
        tx = optax.chain(make(rate), average_params("data", every=options.period))

    def step(carry: Any, chosen: jax.Array) -> tuple[Any, None]:
        params, state = carry
        gradients = jax.grad(loss)(params, *(x[chosen] for x in train))
        updates, state = tx.update(gradients, state, params)
        return (optax.apply_updates(params, updates), state), None

    def on_worker(own: jax.Array) -> Any:
        return jax.lax.scan(step, (first, tx.init(first)), own)[0][0]

    trained = jax.vmap(on_worker, axis_name="data")(rows)
    return loss(jax.tree.map(lambda x: x[0], trained), *valid)


def main(options: Options) -> None:
    """Prints the table."""
    if options.steps % options.period or options.steps < 20:
        raise SystemExit("--steps must be a multiple of --period, and at least 20.")

    @functools.cache
    def get_data(is_noise_free: bool) -> tuple[Batch, Batch]:
        if is_noise_free:
            return jax.device_put(draw_noise_free())
        return jax.device_put((read(options.data, "train"), read(options.data, "t10k", 4096)))

    caption = "local SGD's loss, and what ADMM adds to it: the mean of the seeds (the worst seed)"
    table = Table("model", "optimizer", "workers", *CASES, caption=caption)
    console = console_of_tables()
    runs = itertools.product(options.models, options.optimizers, options.workers)
    for name, optimizer, workers in runs:
        data = get_data(name == NOISE_FREE)
        inputs, labels = data[0][0], np.asarray(data[0][1])
        run, cells = functools.partial(final_loss, options, MODELS[name], optimizer), []
        for case in CASES.values():
            losses = []
            for seed in options.seeds:
                rows = draw_rows(options, labels, workers, case, seed)
                first = first_weights(MODELS[name], seed, inputs)
                losses.append([run(x, data, rows, case.decays, first) for x in (False, True)])
            local, admm = np.array(losses).T
            more, worst = admm.mean() / local.mean() - 1, (admm / local).max() - 1
            cells.append(f"{local.mean():.3g} {more:+.1%} ({worst:+.1%})")
        console.print(name, optimizer, workers, *cells, sep=" | ")
        table.add_row(name, optimizer, str(workers), *cells)
    console.print(table, machine("jax"), sep="\n")


if __name__ == "__main__":
    main(tyro.cli(Options))
