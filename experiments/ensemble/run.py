"""Compares EC-DNN with model averaging, with an uneven distribution of digits.

python experiments/ensemble/run.py --help
"""

import itertools
import runpy
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from jax.sharding import Mesh
from rich.table import Table

from experiments.digits import Digits, divide, read_digits
from experiments.ensemble.config import Config
from experiments.hosts import make_worker_mesh
from experiments.legends import legend_below
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.tables import make_table, spread, spread_of
from experiments.trainings import Progress, open_trainings
from jdml.aggregate import DistillEnsemble, average_params, distill_ensemble, ensemble
from jdml.communicate.codecs import int8
from jdml.models import ConvNet
from jdml.runtime.pictures import FONT, colour_of, make_panels, plain_log_scale, write_figure
from jdml.sharding import collectives, to_host
from jdml.train import make_step
from jdml.train.monitor.progress import format_bytes

INT8 = "averaging, int8"
SHARED = "EC-DNN, inputs shared"
METHODS = ("averaging", INT8, "EC-DNN", SHARED)
Row = dict[str, Any]


def main(config: Config) -> None:
    """Runs every method with every distribution; writes a table and a picture."""
    images, labels = read_digits()
    mesh = make_worker_mesh(config.workers)
    console = make_console()
    console.print(
        f"A network of {config.model.num_params:,} parameters on digits; {config.workers} workers"
    )
    trainers = {name: make_trainer(config, name, mesh) for name in METHODS}
    runs = itertools.product(METHODS, config.alphas, config.seeds)
    rows: list[Row] = []
    name_of = "{0[0]}, alpha {0[1]:g}, seed {0[2]}".format
    with open_trainings(config, console, selectors=["alphas", "seeds"]) as trainings:
        for run in track(runs, "training", console, name_of):
            name, alpha, seed = run
            digits = divide(
                images,
                labels,
                alpha,
                seed,
                mesh,
                batch=config.batch,
                test_images=config.test_images,
            )
            for row in trainings.run(name_of(run), partial(trainers[name], digits, seed)):
                rows.append({"method": name, "alpha": alpha, "seed": seed, **row})
    tables = [table_of(config, rows, alpha) for alpha in config.alphas]
    show(console, *tables)
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "ensemble.png": partial(plot, config, rows),
    }
    write_results(config.out, tables, files, console)


def cross_entropy(logits: jax.Array, targets: jax.Array) -> jax.Array:
    """Mean over samples, in nats; targets are probabilities."""
    return jnp.mean(optax.softmax_cross_entropy(logits, targets))


def make_trainer(
    config: Config, name: str, mesh: Mesh
) -> Callable[[Digits, int, Progress], Iterator[Row]]:
    """``(digits, seed, progress) -> one row per round``; compiled once for all distributions."""
    graphdef = nnx.graphdef(nnx.eval_shape(lambda: ConvNet(config.model, rngs=nnx.Rngs(0))))

    def apply_fn(params: Any, inputs: jax.Array, key: jax.Array | None) -> jax.Array:
        del key
        return nnx.merge(graphdef, params)(inputs.astype(jnp.float32) / 16)

    distil = distill_ensemble(
        apply_fn,
        cross_entropy,
        mesh,
        local_steps=config.local_steps,
        distill_steps=config.distill_steps,
        num_batches=config.num_batches,
        weight=config.weight,
        of="probabilities",
        share="inputs" if "shared" in name else "own",
    )
    tx = optax.sgd(config.learning_rate, momentum=config.momentum)
    averaging = name.startswith("averaging")
    if averaging:
        codec = int8() if name == INT8 else None
        tx = optax.chain(tx, average_params("data", config.steps_per_round, codec=codec))
    init_state, step = make_step(distil.loss_fn, tx, mesh)
    weights = jax.jit(
        lambda key: nnx.to_pure_dict(nnx.state(ConvNet(config.model, rngs=nnx.Rngs(key))))
    )

    def train(digits: Digits, seed: int, progress: Progress) -> Iterator[Row]:
        state, done = progress.restore(init_state(weights(jax.random.key(seed)), seed))
        batch = next(digits.batches)
        if averaging:  # branches run once per round; the loss is summed in every step
            compiled = step.lower(state, batch).compile()
            sent = sum(c.sent_bytes for c in collectives(compiled, mesh) if c.conditional)
        else:
            sent = distil.exchange(state.params, batch).sent
        if not done:
            yield {"round": 0, "bytes_sent": 0, **score(distil, state.params, digits)}
        batches_per_round = config.steps_per_round if averaging else distil.batches_per_round
        digits.batches.position += done * batches_per_round
        for number in range(done + 1, config.rounds + 1):
            if averaging:
                before = {}
                for i in range(config.steps_per_round):
                    if i == config.steps_per_round - 1:  # one step before the average
                        before = score(distil, state.params, digits, "before_")
                    state, _ = step(state, next(digits.batches))
                    jax.block_until_ready(state)
            else:
                state, _ = distil.round(step, state, digits.batches)
                before = {}
            after = score(distil, state.params, digits)
            yield {"round": number, "bytes_sent": number * sent, **after, **before}
            progress.save_if_due(number, state)

    return train


def score(distil: DistillEnsemble, params: Any, digits: Digits, prefix: str = "") -> Row:
    """Test accuracy of the workers' models, individually and as an ensemble."""
    logits = to_host(distil.outputs(params, digits.test_images))
    together = ensemble(logits, 0, of="probabilities")
    right = np.asarray(jnp.argmax(logits, -1) == digits.test_labels).mean(axis=1)
    together_right = np.asarray(jnp.argmax(together, -1) == digits.test_labels).mean()
    return {f"{prefix}one_model": right.mean().item(), f"{prefix}ensemble": together_right.item()}


class Line(NamedTuple):
    """One line of the table; with a style it is also in the picture."""

    label: str
    method: str
    column: str
    style: str = ""
    colour: str = ""


LINES = (
    Line("averaging", "averaging", "one_model", "-", colour_of(0)),
    Line(INT8, INT8, "one_model", "--", colour_of(3)),
    Line("before averaging: one model", "averaging", "before_one_model"),
    Line("before averaging: ensemble", "averaging", "before_ensemble"),
    Line("EC-DNN: ensemble", "EC-DNN", "ensemble", "-", colour_of(1)),
    Line("EC-DNN: one model", "EC-DNN", "one_model", ":", colour_of(1)),
    Line(f"{SHARED}: ensemble", SHARED, "ensemble", "-", colour_of(2)),
    Line(f"{SHARED}: one model", SHARED, "one_model", ":", colour_of(2)),
)


def curve(rows: list[Row], method: str, alpha: float, column: str) -> np.ndarray:
    """``[seed, round]``, from round 1."""
    mine = [r for r in rows if (r["method"], r["alpha"]) == (method, alpha)]
    seeds = list(dict.fromkeys(r["seed"] for r in mine))
    return np.array(
        [[r[column] for r in mine if r["seed"] == seed and r["round"]] for seed in seeds]
    )


def table_of(config: Config, rows: list[Row], alpha: float) -> Table:
    """Accuracy after some of the rounds, for one distribution of the digits."""
    shown = sorted({n for n in (1, 2, 3, 5, config.rounds) if n <= config.rounds})
    sent = [f"{format_bytes(curve(rows, m, alpha, 'bytes_sent')[0, 0])} ({m})" for m in METHODS]
    table = make_table(
        f"Test accuracy in % with Dirichlet alpha {alpha:g}, {spread_of(len(config.seeds))}",
        ["after round"],
        [str(n) for n in shown],
        f"In a round, a device sends {', '.join(sent)}.",
    )
    for line in LINES:
        values = 100 * curve(rows, line.method, alpha, line.column)
        table.add_row(line.label, *(spread(values[:, n - 1], 1) for n in shown))
    return table


def plot(config: Config, rows: list[Row], path: Path) -> None:
    """Error against rounds and against bytes, with a row of panels for each distribution."""
    from matplotlib.ticker import MaxNLocator

    figure, panels = make_panels(len(config.alphas), 2, 3.2, sharey="row")
    for alpha, (by_round, by_bytes) in zip(config.alphas, panels, strict=True):
        for line in LINES:
            if not line.style:
                continue
            errors = 100 * (1 - curve(rows, line.method, alpha, line.column)).mean(0)
            sent = curve(rows, line.method, alpha, "bytes_sent")[0]
            for panel, xs in ((by_round, np.arange(1, config.rounds + 1)), (by_bytes, sent / 1e6)):
                panel.plot(xs, errors, line.style, color=line.colour, marker=".", label=line.label)
        by_round.set_title(f"Dirichlet alpha {alpha:g}", fontsize=FONT, loc="left")
        by_round.set_ylabel("test error, %")
        by_round.xaxis.set_major_locator(MaxNLocator(5, integer=True))
        plain_log_scale(by_round)
        by_bytes.set_xlim(left=0)
    panels[-1, 0].set_xlabel("rounds")
    panels[-1, 1].set_xlabel("MB sent per device")
    legend_below(figure, panels[0, 0].lines, 2)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
