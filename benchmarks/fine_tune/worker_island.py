"""A process that fine-tunes Pythia with jdml, alone or as an island, on request."""

import functools
import sys
import tempfile
import time
from typing import Any

import jax
import numpy as np
from rich.console import Console

from benchmarks.fine_tune import pythia
from benchmarks.fine_tune.task import Reading, Share, learning_rates
from benchmarks.harness import worker
from benchmarks.harness.jax_worker import adam
from benchmarks.harness.s3_server import BUCKET
from jdml import islands
from jdml.sharding import make_mesh
from jdml.train import make_step

STORE = f"{BUCKET}/run"


class Rows:
    """The batches of an array, in order; each after a pause of ``seconds``."""

    def __init__(self, batches: np.ndarray, seconds: float = 0.0) -> None:
        self.batches, self.seconds, self.position = batches, seconds, 0

    def __iter__(self) -> Rows:
        return self

    def __next__(self) -> np.ndarray:
        time.sleep(self.seconds)
        self.position += 1
        return self.batches[(self.position - 1) % len(self.batches)]

    def state(self) -> dict[str, int]:
        return {"position": self.position}

    def restore(self, state: dict[str, int]) -> None:
        self.position = state["position"]


class Stopwatch:
    """A tracker that reads the counters at the first step, and when the result is evaluated."""

    began: Reading | None = None

    def append(self, row: Any) -> None:
        if self.began is None:
            now = Reading.now()
            self.began = now._replace(seconds=now.seconds - row["seconds"])

    def stop(self, params: Any) -> dict[str, float]:
        self.params = jax.block_until_ready(params)
        self.ended = Reading.now()
        return {}

    def begin(self, rows: Any) -> None: ...
    def close(self) -> None: ...


class Worker(worker.Worker):
    """One machine with one device."""

    def __init__(self, job: worker.Job) -> None:
        super().__init__(job)
        self.share = Share(job)
        config, self.first = pythia.load(self.share.model)
        self.loss = jax.jit(functools.partial(pythia.loss, config))

    def prepare(
        self, run: str, steps: int, peak: float, every: int | str = "auto", **dense: Any
    ) -> None:
        """Compiles, in steps that are discarded; ``dense`` replaces the islands' default rule."""
        tx, mesh = adam(learning_rates(peak, steps)), make_mesh({"data": 1})
        self.made = make_step(lambda params, rows, _: (self.loss(params, rows), {}), tx, mesh)
        self.steps = steps
        if self.share.num_workers == 1:
            self._train_alone(2)
        else:
            with tempfile.TemporaryDirectory() as store:  # compiles the copies of the weights
                self._train_as(islands.Island(store, "rehearsal", 2, delay=1), 4)
            self.island = islands.Island(
                f"{BUCKET}/{run}",
                f"island{self.share.worker}",
                every,
                min=self.share.num_workers,
                rule=islands.dense(**dense) if dense else islands.auto(),
            )

    def run(self) -> tuple[Reading, Reading]:
        """Trains to the end; returns the counters at the first step and with the last model."""
        if self.share.num_workers == 1:
            return self._train_alone(self.steps)
        return self._train_as(self.island, self.steps)

    def _train_as(self, island: islands.Island, steps: int) -> tuple[Reading, Reading]:
        watch = Stopwatch()
        with tempfile.TemporaryDirectory() as folder:
            result = islands.run(
                self.made,
                self.first,
                Rows(self.share.train()),
                folder,
                steps,
                island=island,
                evaluate=watch.stop,
                save_every=0,
                trackers=[watch],
                console=Console(stderr=True),
            )
        self.params = watch.params
        costs = {k: round(x, 1) for k, x in result.rows[-1].items() if k.startswith("island_")}
        print(island.name, costs, file=sys.stderr)
        return watch.began, watch.ended

    def _train_alone(self, steps: int) -> tuple[Reading, Reading]:
        init, step = self.made
        state, batches = jax.block_until_ready(init(self.first, 0)), self.share.train()
        began = Reading.now()
        for batch in batches[:steps]:
            state, _ = step(state, batch)
        self.params = jax.block_until_ready(step.consensus(state)[0])
        return began, Reading.now()

    def validate(self) -> list[float]:
        """The last model's loss on each of this worker's held-out rows."""
        return [float(self.loss(self.params, rows)) for rows in self.share.valid()]


if __name__ == "__main__":
    jax.config.update("jax_platforms", "cpu")
    Worker.main()
