"""Consensus ADMM for convex models and a network, compared with exact solvers and local SGD.

python experiments/admm/run.py --help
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
from rich.console import Console
from rich.table import Table

import jdml
from experiments.admm import beside_local_sgd, picture
from experiments.admm.config import VARIANTS, Config
from experiments.admm.convex import Problem, lasso, logistic, non_negative
from experiments.admm_start import choose_from_consensus
from experiments.digits import divide, read_digits
from experiments.hosts import make_worker_mesh
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.tables import make_table, spread, spread_of
from experiments.trainings import Progress, Trainings, open_trainings
from jdml.aggregate import average_params, consensus_admm, mean_gradients
from jdml.models import ConvNet
from jdml.sharding import collectives, shard, to_host
from jdml.train import make_step
from jdml.train.monitor.progress import format_bytes

Row = dict[str, Any]

AGREE = 1e-6
"""Maximum relative difference between the objective and that of the exact solver."""
METHODS = ("ADMM", "averaging", "synchronous SGD")


def main(config: Config) -> None:
    """Runs the three parts; writes tables and pictures."""
    mesh = make_worker_mesh(config.workers)
    console = make_console()
    console.print(f"Consensus ADMM on {config.workers} workers: convex problems, then a network")
    tables: list[Table] = []

    def finish(table: Table) -> None:
        tables.append(table)
        show(console, table)
        console.print()

    rows: list[Row] = []
    with open_trainings(config, console, selectors=["seeds", "variants"]) as trainings:
        from_consensus = choose_from_consensus(trainings.folder, console)
        unlike_rows = compare_with_local_sgd(config, mesh, trainings)
        finish(beside_local_sgd.table(config.unlike, unlike_rows))
        with jax.enable_x64(True):
            for problem in (
                logistic(config.workers, config.ridge, config.seeds[0]),
                lasso(config.workers, config.sparsity, config.seeds[0]),
            ):
                of_problem = compare_variants(config, problem, mesh, trainings)
                finish(convex_table(config, problem, of_problem))
                rows += of_problem
        network_rows = compare_on_network(config, from_consensus, mesh, trainings)
    tables.append(network_table(config, network_rows))
    show(console, tables[-1])
    files = {
        "metrics.jsonl": partial(write_rows, unlike_rows + rows + network_rows),
        "unlike.png": partial(picture.unlike, unlike_rows),
        "residuals.png": partial(picture.residuals, rows, AGREE),
        "network.png": partial(picture.network, network_rows, METHODS),
    }
    write_results(config.out, tables, files, console)


def compare_with_local_sgd(config: Config, mesh: Mesh, trainings: Trainings) -> list[Row]:
    """The rows of every contender on every problem with unlike data."""
    problems = (
        lasso(config.workers, config.sparsity, None),
        non_negative(config.workers, None),
        logistic(config.workers, config.ridge, None),
    )
    runs = itertools.product(problems, beside_local_sgd.CONTENDERS)
    rows: list[Row] = []
    for problem, contender in track(
        runs, "non-IID data", trainings.console, lambda x: f"{x[0].name}: {x[1]}"
    ):
        training = partial(beside_local_sgd.train, config.unlike, problem, contender, mesh)
        rows += trainings.run(f"non-IID {problem.name}, {contender}", training)
    return rows


def compare_variants(
    config: Config, problem: Problem, mesh: Mesh, trainings: Trainings
) -> list[Row]:
    """The rows of every variant of ADMM on one convex problem."""
    rows: list[Row] = []
    for variant in track(config.variants, problem.name, trainings.console):
        name = f"{problem.name}, {variant}, seed {config.seeds[0]}"
        for row in trainings.run(name, partial(solve, config, problem, variant, mesh)):
            rows.append({"problem": problem.name, "variant": variant, **row})
    return rows


def compare_on_network(
    config: Config, from_consensus: bool | None, mesh: Mesh, trainings: Trainings
) -> list[Row]:
    """The rows of every method and seed on the digits."""
    images, labels = read_digits()
    runs = itertools.product(METHODS, config.seeds)
    rows: list[Row] = []
    for method, seed in track(runs, "network", trainings.console, lambda x: f"{x[0]}, seed {x[1]}"):
        training = partial(train, config, from_consensus, method, images, labels, seed, mesh)
        for row in trainings.run(f"network, {method}, seed {seed}", training):
            rows.append({"method": method, "seed": seed, **row})
    return rows


def solve(
    config: Config, problem: Problem, variant: str, mesh: Mesh, progress: Progress
) -> Iterator[Row]:
    """One row per round: the residuals, and the distance of z from the exact solution."""
    tx = consensus_admm(
        # Full batches and a warm start: whole steps are short enough without a line search. Every
        # round is a new problem, for which the old curvature pairs are not valid.
        optax.lbfgs(1.0, memory_size=20, linesearch=None),
        "data",
        every=config.local_steps,
        prox=problem.prox,
        restart_inner=True,
        **VARIANTS[variant],
    )
    init_state, step = make_step(problem.loss_fn, tx, mesh)
    state, done = progress.restore(init_state(jax.tree.map(jnp.asarray, problem.start), 0))
    batch = shard(problem.batch, mesh, P("data"))

    @jax.jit
    def round_(state: Any, batch: Any) -> Any:
        return jax.lax.scan(lambda s, _: step(s, batch), state, None, length=config.local_steps)

    compiled = round_.lower(state, batch).compile()
    # The exchange is in a branch that runs in one step per round.
    sent = sum(c.sent_bytes for c in collectives(compiled, mesh) if c.conditional)
    for number in range(done + 1, config.rounds + 1):
        state, metrics = compiled(state, batch)
        z, metrics = to_host((state.opt_state.z, metrics))
        told = {k: float(v[-1]) for k, v in metrics.items() if k.startswith("admm_")}
        gap = problem.objective(z) / problem.best - 1
        yield {"round": number, "gap": gap, "bytes_sent": number * sent, **told}
        progress.save_if_due(number, state)


def convex_table(config: Config, problem: Problem, rows: list[Row]) -> Table:
    """When each variant stopped, when it reached the exact objective, and its final accuracy."""
    table = make_table(
        f"{problem.name.capitalize()}: {config.rounds} rounds, in each of which a device sends "
        f"{format_bytes(rows[0]['bytes_sent'])}",
        ["ADMM with"],
        [
            "stopping\ntest met\nin round",
            "error\nin that\nround",
            f"error\n≤ {AGREE:.0e}\nfrom round",
            "final\nerror",
            "final\nrho",
        ],
        f"Error: relative distance of the objective from the minimum, which {problem.solver} "
        f"finds. –: not within {config.rounds} rounds.",
    )
    for variant in config.variants:
        mine = [r for r in rows if r["variant"] == variant]
        stopped = next((r for r in mine if r["admm_converged"] == 1), None)
        agreed = agrees_from(mine)
        table.add_row(
            variant,
            str(stopped["round"]) if stopped else "–",
            f"{abs(stopped['gap']):.0e}" if stopped else "–",
            str(agreed) if agreed else "–",
            f"{abs(mine[-1]['gap']):.0e}" if mine[-1]["gap"] else "0",
            f"{mine[-1]['admm_rho']:.3g}",
        )
    return table


def agrees_from(rows: list[Row]) -> int | None:
    """First round from which on the objective equals the exact solver's."""
    apart = [r["round"] for r in rows if not abs(r["gap"]) <= AGREE]
    first = max(apart, default=0) + 1
    return first if first <= rows[-1]["round"] else None


def train(
    config: Config,
    from_consensus: bool | None,
    method: str,
    images: np.ndarray,
    labels: np.ndarray,
    seed: int,
    mesh: Mesh,
    progress: Progress,
) -> Iterator[Row]:
    """One row per round: test accuracy of the model that the workers share."""
    c = config.network

    def loss_fn(model: ConvNet, batch: dict[str, jax.Array]) -> jax.Array:
        return optax.softmax_cross_entropy(model(batch["inputs"] / 16), batch["targets"]).mean()

    sgd = optax.sgd(c.learning_rate, momentum=c.momentum)
    admm = consensus_admm(sgd, "data", c.rho, c.local_steps, from_consensus=from_consensus)
    tx, local_steps = {
        "ADMM": (admm, c.local_steps),
        "averaging": (
            optax.chain(sgd, average_params("data", every=c.local_steps)),
            c.local_steps,
        ),
        "synchronous SGD": (optax.chain(mean_gradients("data"), sgd), 1),
    }[method]
    digits = divide(images, labels, c.alpha, seed, mesh, batch=c.batch, test_images=c.test_images)
    model, batch = ConvNet(c.model, rngs=nnx.Rngs(seed)), next(digits.batches)
    trainer = jdml.Trainer(model, loss_fn, tx, batch, mesh=mesh, console=Console(quiet=True))
    done = progress.restore_trainer(trainer)
    digits.batches.position = done
    # Synchronous SGD takes the same number of steps, and so more rounds.
    for number in range(done // local_steps + 1, c.rounds * c.local_steps // local_steps + 1):
        for _ in range(local_steps):
            metrics = trainer.step(next(digits.batches))
        right = trainer.predict(digits.test_images / 16).argmax(-1) == digits.test_labels
        row = {"round": number, "steps": number * local_steps, "accuracy": float(right.mean())}
        told = {k: float(v) for k, v in metrics.items() if k.startswith("admm_")}
        yield {**row, "loss": float(metrics["loss"]), **told}
        progress.save_trainer_if_due(trainer)


def network_table(config: Config, rows: list[Row]) -> Table:
    """Accuracy after the same number of rounds; for synchronous SGD also after the same steps."""
    c = config.network
    early = (n for n in (1, 2, 5, 10, 20) if n < c.rounds)
    shown = sorted({*early, c.rounds, c.rounds * c.local_steps})
    table = make_table(
        f"A network on digits: test accuracy in %, {spread_of(len(config.seeds))}",
        [],
        ["after round", *METHODS],
        f"A round has {c.local_steps} steps, but only one with synchronous SGD. Each method takes "
        f"{shown[-1]} steps in all.",
    )
    for number in shown:
        cells = []
        for method in METHODS:
            values = [
                100 * r["accuracy"] for r in rows if (r["method"], r["round"]) == (method, number)
            ]
            cells.append(spread(values, 1) if values else "")
        table.add_row(str(number), *cells)
    return table
