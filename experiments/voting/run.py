"""Compares majority votes with means, of gradients and of predictions, with some faulty workers.

python experiments/voting/run.py --help
"""

import itertools
import runpy
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P
from rich.table import Table

from experiments.digits import divide, read_digits
from experiments.hosts import make_worker_mesh
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.tables import make_table
from experiments.trainings import Progress, open_trainings
from experiments.voting.config import Config
from jdml.aggregate import ensemble, mean_gradients, vote
from jdml.models import ConvNet
from jdml.runtime.pictures import FONT, Named, colour_of, make_panels, name_lines, write_figure
from jdml.sharding import shard, to_host
from jdml.train import make_step

Row = dict[str, Any]
EVEN = 100.0
"""Concentration of each digit's distribution; all workers have nearly the same mixture."""


def vote_on_signs(axis: str) -> optax.GradientTransformation:
    """Replaces each element of the gradients by the sign of the majority, or by 0."""

    def elected(x: jax.Array) -> jax.Array:
        ballots = jnp.where(x == 0, -1, x > 0).astype(jnp.int32)  # -1 abstains
        winner = vote(ballots, axis, num_classes=2)
        return jnp.where(winner < 0, 0, 2 * winner - 1).astype(x.dtype)

    return optax.stateless(lambda gradients, params: jax.tree.map(elected, gradients))


def methods_of(config: Config) -> dict[str, optax.GradientTransformation]:
    """The methods for training; ``alone`` exchanges nothing."""
    return {
        "mean": optax.chain(mean_gradients("data"), optax.sgd(config.learning_rate)),
        "vote": optax.chain(vote_on_signs("data"), optax.sgd(config.sign_rate)),
        "alone": optax.sgd(config.learning_rate),
    }


def main(config: Config) -> None:
    """Trains with faulty workers, then combines predictions; writes a table and a picture."""
    mesh = make_worker_mesh(config.workers)
    console = make_console()
    images, labels = read_digits()
    rows: list[Row] = []
    console.print(
        f"A network on digits; {config.workers} workers. A faulty one sends {-config.fault:g} "
        "times its gradients or outputs."
    )
    trainers = {
        name: Trainer(config, tx, images, labels, mesh) for name, tx in methods_of(config).items()
    }
    runs = [*itertools.product(("mean", "vote"), config.faulty), ("alone", 0)]
    name_of = "{0[0]}, {0[1]} faulty".format
    with open_trainings(config, console, selectors=["faulty"]) as trainings:
        for run in track(runs, "training", console, name_of):
            name, faulty = run
            if name == "alone":
                rows += trainings.run(name, partial(answers, config, trainers[name]))
                continue
            for row in trainings.run(name_of(run), partial(trainers[name].train, faulty)):
                rows.append({"part": "gradients", "by": name, "faulty": faulty, **row})
    show(console, table := table_of(config, rows))
    files = {"metrics.jsonl": partial(write_rows, rows), "voting.png": partial(plot, config, rows)}
    write_results(config.out, [table], files, console)


class Trainer:
    """Trains with one method, which is compiled once for any number of faulty workers."""

    def __init__(
        self,
        config: Config,
        tx: optax.GradientTransformation,
        images: np.ndarray,
        labels: np.ndarray,
        mesh: Mesh,
    ) -> None:
        self.config = config
        self.mesh = mesh
        self.images, self.labels = images, labels
        graphdef = nnx.graphdef(nnx.eval_shape(lambda: ConvNet(config.model, rngs=nnx.Rngs(0))))

        def apply(params: Any, inputs: jax.Array) -> jax.Array:
            return nnx.merge(graphdef, params)(inputs.astype(jnp.float32) / 16)

        def loss_fn(params: Any, batch: Any, key: Any) -> Any:
            del key
            logits = apply(params, batch["inputs"])
            losses = optax.softmax_cross_entropy(logits, batch["targets"])
            # A worker with a scaled loss sends a scaled gradient.
            return jnp.mean(batch["scale"] * losses), {}

        self.outputs = jax.jit(
            lambda params, inputs: jax.lax.map(lambda p: apply(p, inputs), params)
        )
        self.init_state, self.step = make_step(
            loss_fn, tx, self.mesh, steps_per_call=config.eval_every, separate_models=True
        )
        self.state: Any = None

    def train(self, faulty: int, progress: Progress) -> Iterator[Row]:
        """Test error of the workers' mean model, every few steps."""
        config = self.config
        digits = divide(
            self.images, self.labels, EVEN, config.seed, self.mesh, batch=config.batch,
            test_images=config.test_images,
        )  # fmt: skip
        self.test_images, self.test_labels = digits.test_images, digits.test_labels
        params = nnx.to_pure_dict(nnx.state(ConvNet(config.model, rngs=nnx.Rngs(config.seed))))
        self.state, done = progress.restore(self.init_state(params, config.seed))
        digits.batches.position = done
        of_worker = np.where(np.arange(config.workers) < faulty, -config.fault, 1.0)
        scale = np.tile(np.repeat(of_worker, config.batch), (config.eval_every, 1))
        scale = shard(scale.astype(np.float32), self.mesh, P(None, "data"))
        if not done:
            yield {"step": 0, "error": self.error_of_mean_model()}
        for step in range(done + config.eval_every, config.steps + 1, config.eval_every):
            batches = digits.batches.take(config.eval_every)
            self.state, _ = self.step(self.state, batches | {"scale": scale})
            yield {"step": step, "error": self.error_of_mean_model()}
            progress.save_if_due(step, self.state)

    def error_of_mean_model(self) -> float:
        """Test error of the mean of the workers' models."""
        mean = to_host(self.step.consensus(self.state)[0])
        (logits,) = self.outputs(jax.tree.map(lambda x: x[None], mean), self.test_images)
        return self.error(jnp.argmax(logits, -1))

    def error(self, answers: jax.Array) -> float:
        """Fraction of the test images with a wrong prediction."""
        return float(np.mean(np.asarray(answers) != self.test_labels))


def answers(config: Config, trainer: Trainer, progress: Progress) -> Iterator[Row]:
    """Test error of independently trained models, combined in three ways, with some faulty ones."""
    for _ in trainer.train(0, progress):
        pass
    logits = trainer.outputs(to_host(trainer.state.params), trainer.test_images)
    for faulty in range(config.workers + 1):
        broken = jnp.arange(config.workers)[:, None, None] < faulty
        given = jnp.where(broken, -config.fault * logits, logits)
        for by, combined in {
            "mean of outputs": jnp.argmax(ensemble(given, 0), -1),
            "mean of probabilities": jnp.argmax(ensemble(given, 0, of="probabilities"), -1),
            "vote": vote(given, 0),
        }.items():
            yield {"part": "answers", "by": by, "faulty": faulty, "error": trainer.error(combined)}


def last_errors(config: Config, rows: list[Row]) -> dict[tuple[str, str], dict[int, float]]:
    """``(part, by) -> number of faulty workers -> test error at the end``."""
    found: dict[tuple[str, str], dict[int, float]] = {}
    for row in rows:
        if row.get("step", config.steps) == config.steps:
            found.setdefault((row["part"], row["by"]), {})[row["faulty"]] = row["error"]
    return found


def table_of(config: Config, rows: list[Row]) -> Table:
    """Test error against the number of faulty workers."""
    numbers = sorted({row["faulty"] for row in rows})
    table = make_table(
        f"Test error in % after {config.steps} steps",
        ["faulty workers"],
        [str(number) for number in numbers],
        "Gradients are combined in each step; predictions are those of models trained without "
        "any exchange. An empty cell was not run.",
    )
    for (part, by), errors in last_errors(config, rows).items():
        cells = [f"{100 * errors[n]:.0f}" if n in errors else "" for n in numbers]
        table.add_row(f"{'predictions' if part == 'answers' else part}: {by}", *cells)
    return table


def plot(config: Config, rows: list[Row], path: Path) -> None:
    """Error against steps with zero and one faulty worker, and final error against their number."""
    from matplotlib.ticker import MaxNLocator

    figure, panels = make_panels(3, 1, 2.5)
    by_step, of_gradients, of_answers = panels[:, 0]
    numbers = {"vote": 0, "mean": 1, "mean of outputs": 1, "mean of probabilities": 2}
    colours = {name: colour_of(number) for name, number in numbers.items()}
    lines = []
    shown = [n for n in config.faulty if n <= 1] or [config.faulty[0]]
    for by in ("mean", "vote"):
        for faulty in shown:
            mine = [
                r
                for r in rows
                if (r.get("part"), r["by"], r["faulty"]) == ("gradients", by, faulty)
            ]
            errors = [100 * r["error"] for r in mine]
            style = "-" if faulty else ":"
            by_step.plot([r["step"] for r in mine], errors, style, color=colours[by], lw=1.8)
            lines.append(Named(f"{by}, {faulty or 'none'} faulty", colours[by], errors[-1]))
    by_step.set_title("gradients: mean, or vote on signs", fontsize=FONT, loc="left")
    by_step.set_xlabel("steps", fontsize=FONT - 1)
    name_lines(by_step, lines)
    last = last_errors(config, rows)
    for panel, part in ((of_gradients, "gradients"), (of_answers, "answers")):
        lines = []
        for (of_part, by), errors in last.items():
            if of_part == part:
                values = [100 * error for error in errors.values()]
                panel.plot(list(errors), values, "o-", color=colours[by], lw=1.8, ms=4)
                lines.append(Named(by, colours[by], values[-1]))
        panel.set_xlabel(f"faulty workers, of {config.workers}", fontsize=FONT - 1)
        panel.xaxis.set_major_locator(MaxNLocator(integer=True))
        name_lines(panel, lines)
    of_gradients.set_title(f"gradients, after {config.steps} steps", fontsize=FONT, loc="left")
    of_answers.set_title("predictions of models trained alone", fontsize=FONT, loc="left")
    figure.supylabel("test error, %", fontsize=FONT)
    write_figure(figure, path, dpi=120, pil_kwargs={"optimize": True})
