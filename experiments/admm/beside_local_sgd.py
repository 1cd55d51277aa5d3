"""ADMM with its defaults, proximal local SGD and the all-reduce, on workers with non-IID data.

Local SGD can take the proximal step after each average, or after every step. It settles at a wrong
point whose error grows with the learning rate, so it may also let that rate decay. Each contender
first searches for the rate that ends at the lowest objective, among equally many. ADMM and local
SGD search in one program, and then run in a ``Trainer``.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh
from rich.console import Console
from rich.table import Table

import jdml
from experiments.admm.all_reduce import descend
from experiments.admm.config import UnlikeConfig
from experiments.admm.convex import Params, Problem
from experiments.tables import make_table
from experiments.trainings import Progress
from jdml.aggregate import average_params, consensus_admm
from jdml.aggregate.proximal import Proximal
from jdml.runtime.messages import run_on_rank0
from jdml.sharding import to_host

Row = dict[str, Any]


ALL_REDUCE = ("all-reduce", "all-reduce, accelerated")
CONTENDERS = ("ADMM", "local SGD, prox each round", "local SGD, prox each step", *ALL_REDUCE)
LARGER = 20
"""The all-reduce needs no decay, and tries each rate times this factor instead."""


class Rate(NamedTuple):
    """A learning rate that falls linearly over the run, or stays constant."""

    first: Any
    last: Any

    def __str__(self) -> str:
        return f"{self.first:g}" if self.last else f"{self.first:g} to 0"


def proximal_step(
    prox: Proximal, rate: optax.Schedule, every: int, num_workers: int
) -> optax.GradientTransformation:
    """Last in a chain: after ``every`` steps, applies ``prox`` for the sum of their rates."""

    def update(updates: Any, count: jax.Array, params: Any) -> tuple[Any, jax.Array]:
        # The objective is sum_k f_k + g, so a step on one f_k comes with a step on g / K.
        size = sum(rate(count - i) for i in range(every)) / num_workers
        moved = optax.tree.sub(prox(optax.apply_updates(params, updates), size), params)
        return optax.tree.where((count + 1) % every == 0, moved, updates), count + 1

    return optax.GradientTransformation(lambda _: jnp.zeros((), jnp.int32), update)


def optimizer_of(
    c: UnlikeConfig, contender: str, rate: Rate, prox: Proximal, num_workers: int
) -> optax.GradientTransformation:
    """Gradient descent on each worker, with an exchange after ``c.local_steps``."""

    def schedule(step: Any) -> Any:
        return rate.first + (rate.last - rate.first) * step / (c.rounds * c.local_steps)

    if contender == "ADMM":
        return consensus_admm(optax.sgd(schedule), "data", every=c.local_steps, prox=prox)
    every = c.local_steps if contender.endswith("round") else 1
    return optax.chain(
        optax.sgd(schedule),
        average_params("data", every=c.local_steps),
        proximal_step(prox, schedule, every, num_workers),
    )


def objective_or_inf(problem: Problem, model: Params) -> float:
    """The objective, or infinity for a model that has diverged."""
    is_finite = all(np.isfinite(x).all() for x in model.values())
    return problem.objective(model) if is_finite else np.inf


def best_rate(c: UnlikeConfig, problem: Problem, contender: str, num_workers: int) -> Rate:
    """Tries all rates, constant and decaying; ``jax.vmap`` simulates the workers."""
    start, batch = jax.tree.map(jnp.float32, (problem.start, problem.batch))
    parts = jax.tree.map(lambda x: x.reshape(num_workers, -1, *x.shape[1:]), batch)

    def on_worker(rate: Rate, part: Any) -> Any:
        tx = optimizer_of(c, contender, rate, problem.prox, num_workers)

        def step(_: jax.Array, carry: Any) -> Any:
            gradients, _ = jax.grad(problem.loss_fn, has_aux=True)(carry[0], part, None)
            updates, state = tx.update(gradients, carry[1], carry[0])
            return optax.apply_updates(carry[0], updates), state

        return jax.lax.fori_loop(0, c.rounds * c.local_steps, step, (start, tx.init(start)))[0]

    run = jax.jit(jax.vmap(on_worker, (None, 0), axis_name="data"))

    def objective(rate: Rate) -> float:
        model = jax.tree.map(lambda x: np.asarray(x, np.float64)[0], run(rate, parts))
        return objective_or_inf(problem, model)

    return min((Rate(x, last) for x in c.rates for last in (x, 0.0)), key=objective)


def train(
    c: UnlikeConfig, problem: Problem, contender: str, mesh: Mesh, progress: Progress
) -> Iterator[Row]:
    """One row per round, which compares ``trainer.model`` with the exact solution."""
    start, batch = jax.tree.map(np.float32, (problem.start, problem.batch))
    # One host searches, so that all take the same rate.
    rate = Rate(*run_on_rank0(lambda: best_rate(c, problem, contender, mesh.shape["data"])))
    optimizer = optimizer_of(c, contender, rate, problem.prox, mesh.shape["data"])
    quiet = Console(quiet=True)
    trainer = jdml.Trainer(start, problem.loss_fn, optimizer, batch, mesh=mesh, console=quiet)
    done = progress.restore_trainer(trainer) // c.local_steps
    for number in range(done + 1, c.rounds + 1):
        for _ in range(c.local_steps):
            trainer.step(batch)
        model = jax.tree.map(lambda x: np.asarray(x, np.float64), to_host(trainer.model))
        yield row_of(problem, contender, rate, number, model)
        progress.save_trainer_if_due(trainer)


def train_by_all_reduce(
    c: UnlikeConfig, problem: Problem, contender: str, progress: Progress
) -> Iterator[Row]:
    """One row per round, which is a single step with the mean gradient."""
    del progress  # too short for a checkpoint
    rates = [*c.rates, *(LARGER * rate for rate in c.rates)]
    paths = descend(problem, rates, c.rounds, is_accelerated=contender.endswith("accelerated"))
    rate = min(rates, key=lambda rate: objective_or_inf(problem, paths[rate][-1]))
    for number, model in enumerate(paths[rate], 1):
        yield row_of(problem, contender, Rate(rate, rate), number, model)


def row_of(problem: Problem, contender: str, rate: Rate, number: int, model: Params) -> Row:
    """Compares the model after a round with the exact solution."""
    w, exact = model["w"], problem.weights
    return {
        "unlike": problem.name,
        "contender": contender,
        "rate": str(rate),
        "round": number,
        "gap": float(problem.objective(model) / problem.best - 1),
        "error": float(np.linalg.norm(w - exact) / np.linalg.norm(exact)),
        "zeros": int(np.sum(w == 0)),
        "exact_zeros": int(np.sum(exact == 0)),
    }


def table(c: UnlikeConfig, rows: list[Row]) -> Table:
    """How far the runs end from the exact solutions."""
    result = make_table(
        f"Non-IID data: errors after {c.rounds} rounds",
        ["problem", "method"],
        [
            "best\nlearning\nrate",
            "error of\nthe\nobjective",
            "error of\nthe\nweights",
            "zeros\nfound",
        ],
        f"A round has {c.local_steps} steps, but only one with the all-reduce. Errors are relative "
        "to the exact solution, whose zero weights the last column counts.",
    )
    for r in (r for r in rows if r["round"] == c.rounds):
        zeros = f"{r['zeros']} of {r['exact_zeros']}" if r["zeros"] + r["exact_zeros"] else ""
        errors = f"{abs(r['gap']):.0e}", f"{r['error']:.0e}"
        result.add_row(r["unlike"], r["contender"], r["rate"], *errors, zeros)
    return result
