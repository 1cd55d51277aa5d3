"""Compares EC-DNN with model averaging, with an uneven distribution of digits.

python experiments/ensemble/run.py --help
"""

import runpy
from collections.abc import Callable, Iterator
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
from rich.progress import Progress

from experiments.digits import Digits, divide, read_digits
from experiments.ensemble.config import Config
from experiments.results import write_rows
from jdml.aggregate import DistillEnsemble, average_params, distill_ensemble, ensemble
from jdml.models import ConvNet
from jdml.runtime.pictures import FONT, Named, make_panels, name_lines, write_figure
from jdml.runtime.storage import replace_text
from jdml.sharding import collectives, make_mesh
from jdml.train import make_step
from jdml.train.monitor.progress import format_bytes

METHODS = ("averaging", "EC-DNN", "EC-DNN, inputs shared")
Row = dict[str, Any]


def main(config: Config) -> None:
    """Runs every method with every distribution; writes a table and a picture."""
    images, labels = read_digits()
    jax.config.update("jax_num_cpu_devices", config.workers)
    mesh = make_mesh({"data": config.workers}, devices=jax.devices()[: config.workers])
    print(
        f"digits: {len(images):,} images, {config.test_images} of them for testing; "
        f"{config.model.num_params:,} parameters; {config.workers} workers"
    )
    rows: list[Row] = []
    with Progress(transient=True) as bar:
        task = bar.add_task("", total=len(METHODS) * len(config.alphas) * len(config.seeds))
        for name in METHODS:
            trainer = make_trainer(config, name, mesh)
            for alpha in config.alphas:
                bar.update(task, description=f"{name}, alpha {alpha:g}")
                for seed in config.seeds:
                    digits = divide(
                        images, labels, alpha, seed, mesh, batch=config.batch,
                        test_images=config.test_images,
                    )  # fmt: skip
                    mine = {"method": name, "alpha": alpha, "seed": seed}
                    rows += ({**mine, **row} for row in trainer(digits, seed))
                    bar.advance(task)
                sent = format_bytes(rows[-1]["bytes_sent"])
                bar.console.print(
                    f"{name}, alpha {alpha}: each device sent {sent} in {config.rounds} rounds",
                    highlight=False,
                )
    write_report(config, rows)


def cross_entropy(logits: jax.Array, targets: jax.Array) -> jax.Array:
    """Mean over samples, in nats; targets are probabilities."""
    return jnp.mean(optax.softmax_cross_entropy(logits, targets))


def make_trainer(config: Config, name: str, mesh: Mesh) -> Callable[[Digits, int], Iterator[Row]]:
    """``(digits, seed) -> one row per round``; compiled once for all distributions."""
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
    averaging = name == "averaging"
    if averaging:
        tx = optax.chain(tx, average_params("data", every=config.steps_per_round))
    init_state, step = make_step(distil.loss_fn, tx, mesh)
    weights = jax.jit(
        lambda key: nnx.to_pure_dict(nnx.state(ConvNet(config.model, rngs=nnx.Rngs(key))))
    )

    def train(digits: Digits, seed: int) -> Iterator[Row]:
        state = init_state(weights(jax.random.key(seed)), seed)
        batch = next(digits.batches)
        if averaging:  # branches run once per round; the loss is summed in every step
            compiled = step.lower(state, batch).compile()
            sent = sum(c.sent_bytes for c in collectives(compiled, mesh) if c.conditional)
        else:
            sent = distil.exchange(state.params, batch).sent
        yield {"round": 0, "bytes_sent": 0, **score(distil, state.params, digits)}
        for number in range(1, config.rounds + 1):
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

    return train


def score(distil: DistillEnsemble, params: Any, digits: Digits, prefix: str = "") -> Row:
    """Test accuracy of the workers' models, individually and as an ensemble."""
    logits = distil.outputs(params, digits.test_images)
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
    short: str = ""


SHARED = "EC-DNN, inputs shared"
LINES = (
    Line("averaging", "averaging", "one_model", "-", "C0", "averaging"),
    Line("  before it: one model", "averaging", "before_one_model"),
    Line("  before it: their ensemble", "averaging", "before_ensemble"),
    Line("EC-DNN: ensemble", "EC-DNN", "ensemble", "-", "C1", "EC-DNN, all\nmodels"),
    Line("EC-DNN: one model", "EC-DNN", "one_model", ":", "C1", "one model"),
    Line(f"{SHARED}: ensemble", SHARED, "ensemble", "-", "C2", "inputs shared,\nall models"),
    Line(f"{SHARED}: one model", SHARED, "one_model", ":", "C2", "one model"),
)


def curve(rows: list[Row], method: str, alpha: float, column: str) -> np.ndarray:
    """``[seed, round]``, from round 1."""
    mine = [r for r in rows if (r["method"], r["alpha"]) == (method, alpha)]
    seeds = list(dict.fromkeys(r["seed"] for r in mine))
    return np.array(
        [[r[column] for r in mine if r["seed"] == seed and r["round"]] for seed in seeds]
    )


def write_report(config: Config, rows: list[Row]) -> None:
    """Writes ``metrics.jsonl``, ``summary.txt`` (also printed) and ``ensemble.png``."""
    config.out.mkdir(parents=True, exist_ok=True)
    write_rows(config.out / "metrics.jsonl", rows)
    shown = sorted({n for n in (1, 2, 3, 5, config.rounds) if n <= config.rounds})
    text = []
    for alpha in config.alphas:
        text.append(
            f"Test accuracy in %, alpha {alpha}: mean of {len(config.seeds)} runs ± deviation"
        )
        text.append(f"{'':32}" + "".join(f"{f'round {n}':>14}" for n in shown))
        for line in LINES:
            values = 100 * curve(rows, line.method, alpha, line.column)
            cells = [f"{values[:, n - 1].mean():.1f} ± {values[:, n - 1].std():.1f}" for n in shown]
            text.append(f"{line.label:32}" + "".join(f"{c:>14}" for c in cells))
        text.append("")
    replace_text(config.out / "summary.txt", "\n".join(text))
    print("\n".join(text))
    plot(config, rows)


def plot(config: Config, rows: list[Row]) -> None:
    """Error against rounds and against bytes, with a row of panels for each distribution."""
    from matplotlib.ticker import FixedLocator, NullLocator

    figure, panels = make_panels(len(config.alphas), 2, 3.0, sharey="row")
    for alpha, (by_round, by_bytes) in zip(config.alphas, panels, strict=True):
        lines = []
        for line in LINES:
            if not line.style:
                continue
            values = 100 * (1 - curve(rows, line.method, alpha, line.column))
            sent = curve(rows, line.method, alpha, "bytes_sent")[0]
            for panel, xs in ((by_round, np.arange(1, config.rounds + 1)), (by_bytes, sent / 1e6)):
                panel.plot(xs, values.mean(0), line.style, color=line.colour, marker=".", lw=1.6)
            lines.append(Named(line.short, line.colour, float(values.mean(0)[-1])))
        by_round.set_title(f"digits shared with alpha {alpha:g}", fontsize=FONT, loc="left")
        by_round.set_yscale("log")
        by_round.yaxis.set_major_locator(FixedLocator([1, 2, 3, 5, 10, 20, 30, 50]))
        by_round.yaxis.set_major_formatter(lambda y, _: f"{y:g}")
        by_round.yaxis.set_minor_locator(NullLocator())
        by_bytes.set_xlim(left=0)
        name_lines(by_bytes, lines)
    panels[-1][0].set_xlabel("rounds", fontsize=FONT - 1)
    panels[-1][1].set_xlabel("MB that a device sent", fontsize=FONT - 1)
    figure.supylabel("test error, %", fontsize=FONT)
    write_figure(figure, config.out / "ensemble.png", dpi=120, pil_kwargs={"optimize": True})
