"""A process that fine-tunes as an island, in a network namespace, on request."""

from __future__ import annotations

import json
import math
import tempfile
import time
from pathlib import Path
from typing import Any

import jax
import numpy as np
import tyro
from flax import nnx
from rich.console import Console

from benchmarks.crew import serve
from benchmarks.fine_tune import worker_jdml
from benchmarks.fine_tune.contender import method_and_interval
from benchmarks.namespaces import sent_bytes
from benchmarks.s3_server import BUCKET
from benchmarks.time_to_loss.worker_jdml import ALONE, Job
from jdml import islands
from jdml.islands.job import Job as StoredJob
from jdml.sharding.paths import path_str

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


class FirstStep:
    """A tracker that notes the wall time at which the first step began."""

    began = math.inf

    def begin(self, rows: Any) -> None: ...
    def close(self) -> None: ...

    def append(self, row: Any) -> None:
        self.began = min(self.began, time.time() - row["seconds"])


class Worker(worker_jdml.Worker):
    """One island with one device."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.job = job
        self.compile(ALONE)

    def run(self, name: str, steps: int) -> dict[str, Any]:
        """Trains to the end of the job; returns wall times, steps of each round, and costs."""
        codec: Any
        codec, every = method_and_interval(name)
        island = islands.Island(
            STORE,
            f"island{self.job.worker}",
            every,
            min=self.job.num_workers,
            rule=islands.sparse() if codec == "sparse" else islands.dense(codec),
            keep_all=True,
        )
        first = FirstStep()
        with tempfile.TemporaryDirectory() as folder:
            result = islands.run(
                self.made_step,
                nnx.state(self.load()),
                Rows(self.problem.train),
                folder,
                steps,
                island=island,
                save_every=steps,
                trackers=[first],
                console=Console(stderr=True),
            )
            lines = (Path(folder) / "rounds.jsonl").read_text().splitlines()
        self.stored = StoredJob.open(STORE)
        records, (early, *_, last) = self.stored.records(), result.rows
        return {
            "began": first.began,
            "obtained": [json.loads(line)["time"] for line in lines],
            "steps": [sum(change.steps for change in record.changes) for record in records],
            "idle": last["island_waited"] + last["island_copied"] - early["island_copied"],
            "sent": sent_bytes(),
        }

    def validate_round(self, round: int) -> list[tuple[float, int]]:
        """Mean loss and number of tokens of each held-out batch, with the anchor after a round."""
        anchor = self.stored.load(0)
        for record in self.stored.records()[:round]:
            anchor = self.stored.replay(anchor, record)
        arrays = self.stored.arrays(anchor)
        params = jax.tree.map_with_path(
            lambda path, x: jax.device_put(arrays.get(path_str(path), x), x.sharding),
            nnx.state(self.load()),
        )
        return [
            (self.evaluate(params, [self._place(rows)])["val_loss"], int(rows[:, 1:, 1].sum()))
            for rows in self.problem.valid
        ]


if __name__ == "__main__":
    jax.config.update("jax_platforms", "cpu")
    worker = Worker(tyro.cli(Job))
    serve({"ready": dict, "run": worker.run, "validate": worker.validate_round})
