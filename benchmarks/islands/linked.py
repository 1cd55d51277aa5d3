"""Real islands that train through MinIO behind shaped links; it needs root on Linux.

    python -m benchmarks.islands.linked --measure sooner
    python -m benchmarks.islands.linked --measure partners
    python -m benchmarks.islands.linked --measure merge --workers 4 8
    python -m benchmarks.islands.linked --measure traffic --steps 38 --step-seconds 3 --megabits 10

The task is that of ``benchmarks.islands.sooner``, and the islands have the commands' defaults.
Steps sleep, as if a device were computing, so that one small machine can run all islands.
"""

import dataclasses
import functools
import os
import pickle
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import numpy as np
from flax import nnx

from benchmarks.harness.machine import machine
from benchmarks.harness.namespaces import shape
from benchmarks.islands import linked_island, sooner
from benchmarks.islands.fleet import Runner, call_in, preload, run_all
from benchmarks.islands.linked_island import Outcome, Plan
from benchmarks.islands.stores import Kind, store_of
from jdml.islands.job.records import Record
from jdml.models import Transformer
from jdml.recipes.options import Count, Folder, Options, Positive, run
from jdml.sharding import no_mesh

LARGER = dataclasses.replace(sooner.SHAPE, embed_dim=256, head_dim=128, mlp_dim=1024)
"""Two million weights, whose changes have several parts."""

BURST = 3200
"""Bytes that an idle link may send at once; a small change would fit into the usual burst."""


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Measures real islands."""

    measure: Literal["sooner", "partners", "merge", "traffic"] = "sooner"
    """sooner: than one machine; partners: pairs with a weak partner; merge: the loss of sharded
    merges; traffic: the bytes and requests of a sweep."""
    workers: tuple[Count, ...] = (4,)
    steps: Count = 900
    step_seconds: Positive = 0.3
    megabits: Positive = 0.8
    """Rate of each link, in Mbit/s; a change of the small model has 181 kB."""
    rate: Positive | None = None
    """The islands' peak learning rate; by default that of the simulated ones."""
    seeds: tuple[int, ...] = (0,)
    out: Folder = Path("runs/islands_linked")
    """Each job gets a new folder in it, with the islands' logs."""
    alone: Folder = sooner.Config.out
    """The folder in which benchmarks.islands.sooner keeps the losses of one machine."""


class Machine(NamedTuple):
    """An island's step, link and batch."""

    step_seconds: float
    megabits: float
    rows: int = sooner.ROWS


class Ended(NamedTuple):
    """A finished job."""

    outcomes: list[Outcome]
    change_bytes: int
    records: list[Record]

    def __str__(self) -> str:
        first = self.outcomes[0]
        return (
            f"{sooner.describe(self.records)}; the first "
            f"island waits {first.waited / first.seconds:.1%} of {first.seconds:.0f} s"
        )


@dataclasses.dataclass(frozen=True)
class Trial:
    """The measurements for one seed; each yields lines."""

    config: Config
    task: sooner.Task
    first: np.ndarray
    seed: int

    def measure_sooner(self) -> Iterator[str]:
        """One machine has its best learning rate, and the mean step of the fastest island."""
        steps = self.config.steps
        alone = sooner.Config(steps, out=self.config.alone)
        for count in self.config.workers:
            job = self.train([self.usual] * count)
            loss, seconds = self.loss(job), max(x.seconds for x in job.outcomes)
            speed = steps * min(x.step_seconds for x in job.outcomes) / seconds
            ratio = sooner.steps_alone(alone, self.task, self.seed, loss) / steps
            yield (
                f"{count}: loss {loss:.4f}, {speed * ratio:.2f} × sooner "
                f"({ratio:.2f} in steps); {job}"
            )

    def measure_partners(self) -> Iterator[str]:
        """The first island has the same batches as when it is alone."""
        usual = self.usual
        yield f"alone: loss {self.task.alone(self.config.steps, self.rate, self.seed):.4f}"
        slow = usual._replace(step_seconds=10 * usual.step_seconds)
        for name, partner in {
            "a tenth of the speed": slow,
            "that and ten times the batch": slow._replace(rows=10 * usual.rows),
            "a twentieth of the link": usual._replace(megabits=usual.megabits / 20),
        }.items():
            job = self.train([usual, partner])
            steps = sum(x.steps for r in job.records for x in r.changes if x.name == "i1")
            yield f"{name}: loss {self.loss(job):.4f}, with {steps} steps of the partner; {job}"

    def measure_merge(self) -> Iterator[str]:
        """In lockstep on a folder, so that nothing but the merge differs."""
        for count in self.config.workers:
            machines, options = [Machine(0, 0)] * count, {"every": 10, "delay": 0, "min": count}
            sharded, direct = (
                self.loss(self.train(machines, "folder", may_shard=x, grace=300, **options))
                for x in (True, False)
            )
            yield f"{count}: loss {direct:.4f}, and {sharded / direct - 1:+.2%} when sharded"

    def measure_traffic(self) -> Iterator[str]:
        """The first two rounds and the last, in which islands come and go, are left out."""
        model = Transformer(LARGER, rngs=nnx.Rngs(self.seed))
        for count in self.config.workers:
            job = self.train([self.usual] * count, model=model)
            begin, *rounds = [x.time for x in job.records[1:-1]]
            requests = [x for one in job.outcomes for x in one.requests]
            requests = [x for x in requests if begin < x.time <= rounds[-1]]
            down, up = (
                sum(x.size for x in requests if x.action == action) / job.change_bytes
                for action in ("reading", "writing")
            )
            parts, each = (
                sum(x.size > 0 and "/part-" in x.key for x in requests),
                count * (job.records[-2].sweeps - job.records[1].sweeps),
            )
            yield (
                f"{count}: {down / each:.2f} changes down, {up / each:.2f} up, {parts / each:.1f} "
                f"transfers and {(len(requests) - parts) / each:.1f} other requests for an island "
                f"and sweep; {job}"
            )

    @property
    def usual(self) -> Machine:
        return Machine(self.config.step_seconds, self.config.megabits)

    @property
    def rate(self) -> float:
        return self.config.rate or self.task.rate

    def loss(self, job: Ended) -> float:
        return float(self.task.validation_loss(job.outcomes[0].weights))

    def train(
        self,
        machines: Sequence[Machine],
        kind: Kind = "s3",
        model: Transformer | None = None,
        may_shard: bool = True,
        **options: Any,
    ) -> Ended:
        """Runs a job to its end."""
        config, task, named = self.config, self.task, {f"i{k}": x for k, x in enumerate(machines)}
        model = model or task.model_of(self.first)
        starts, batches = np.ravel(task.starts(sooner.MOST_STEPS, self.seed)), {}
        for name, x in named.items():
            own, starts = np.split(starts, [config.steps * x.rows])
            places = own.reshape(config.steps, x.rows, 1) + np.arange(sooner.SEQ_LEN + 1)
            batches[name] = np.asarray(task.text)[places]
        plan = Plan(
            model.config,
            jax.device_get(nnx.state(model)),
            task.rates(config.steps, self.rate)[: config.steps],
            batches,
            {name: x.step_seconds for name, x in named.items()},
            options,
            may_shard,
        )
        folder = Path(tempfile.mkdtemp(prefix=f"{config.measure}-", dir=config.out.absolute()))
        with store_of(kind, list(named), folder, None) as store:
            for name, link in store.links.items():
                shape([link], named[name].megabits, both_ways=True, burst=BURST)
            program = functools.partial(linked_island.train, plan)
            run_all([Runner(program, name, x, folder) for name, x in store.places.items()])
            read = call_in(store.beside, linked_island.read_job, store.beside.store)
        outcomes = [pickle.loads((folder / name / "outcome").read_bytes()) for name in named]
        return Ended(outcomes, *read)


def main(config: Config) -> None:
    """Prints a line for each job."""
    preload(linked_island.__name__)
    config.out.mkdir(parents=True, exist_ok=True)
    os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", str(config.out.absolute() / "programs"))
    with no_mesh():
        task = sooner.Task()
        for seed in config.seeds:
            trial = Trial(config, task, task.first_weights(seed), seed)
            for line in getattr(trial, f"measure_{config.measure}")():
                print(f"seed {seed}, {line}", flush=True)
    print(machine("jax", "s3fs"))


if __name__ == "__main__":
    run(main, Config, prog="python -m benchmarks.islands.linked")
