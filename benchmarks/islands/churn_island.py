"""The processes of ``churn`` inside the namespaces: an island, and one that reads the store."""

import contextlib
from pathlib import Path

import optax
import tyro

from benchmarks.decoder.problem import Problem
from benchmarks.decoder.worker_jdml import loss_of, tree_of
from benchmarks.fine_tune.worker_island import STORE, Rows
from benchmarks.harness.crew import serve
from benchmarks.islands.churn import SHAPE
from jdml import islands
from jdml.islands.job import Job
from jdml.islands.job.records import Record
from jdml.sharding import make_mesh, presets
from jdml.train import make_step


def train(
    problem: Path, number: int, count: int, step_s: float, every: int, grace: float, /
) -> None:
    """Trains as island ``number`` of ``count``, until it is killed."""
    own, mesh = Problem(str(problem), number, count), make_mesh({"data": 1})
    islands.run(
        make_step(loss_of(SHAPE), optax.adam(1e-3), mesh, rules=presets.data_parallel()),
        tree_of(own.weights),
        Rows(own.train, step_s),
        problem.with_name(f"island{number}"),
        every * 10**5,
        island=islands.Island(STORE, f"island{number}", every, grace=grace),
        tokens_per_step=own.train[0, :, 1:].size,
        save_every=5 * every,
    )


def watch() -> None:
    """Answers questions about the committed rounds."""
    records: list[Record] = []

    def rounds() -> list[tuple[float, int, int]]:
        with contextlib.suppress(ValueError):  # no island has created the job yet
            job = Job.open(STORE)
            while record := job.record(len(records) + 1):
                records.append(record)
        return [(x.time, sum(c.tokens for c in x.changes), len(x.changes)) for x in records]

    def back(number: int, after: float) -> float:
        changes = (c for x in records for c in x.changes if c.name == f"island{number}")
        return min(c.began for c in changes if c.began > after)

    serve({"rounds": rounds, "back": back})


if __name__ == "__main__":
    tyro.extras.subcommand_cli_from_dict({"train": train, "watch": watch})
