"""One of two processes that train with ``fit``, which logs every step; runs on request."""

import functools
import time
from typing import Any

import jax
import optax
from flax import nnx
from jax.sharding import NamedSharding, PartitionSpec
from rich.console import Console

from benchmarks.decoder.worker_jdml import loss_of
from benchmarks.harness import worker
from benchmarks.local_steps.task import RATE, SHAPE, tokens
from jdml.aggregate import average_params
from jdml.models import Transformer, TransformerConfig
from jdml.runtime import initialize
from jdml.sharding import make_mesh, no_mesh, presets
from jdml.train import Step, fit, make_step


class Batches:
    """Notes the time at which each step asks for its batch."""

    def __init__(self, sharding: NamedSharding) -> None:
        self._sharding = sharding
        self.times: list[float] = []

    def __next__(self) -> jax.Array:
        self.times.append(time.perf_counter())
        own = tokens(jax.process_index(), len(self.times))
        return jax.make_array_from_process_local_data(self._sharding, own)

    def state(self) -> dict[str, Any]:
        return {}


@functools.cache
def built(every: int, local_steps: bool) -> tuple[Step, Any]:
    """The step, and the first parameters."""
    with no_mesh():
        model = Transformer(TransformerConfig(**vars(SHAPE)), rngs=nnx.Rngs(0))
    tx = optax.chain(optax.adamw(RATE), average_params("data", every))
    mesh, rules = make_mesh({"data": 2}), presets.data_parallel()
    made = make_step(loss_of(SHAPE), tx, mesh, rules=rules, local_steps=local_steps)
    return made, jax.device_get(nnx.to_pure_dict(nnx.state(model)))


class Worker(worker.Worker):
    """Joins the other process as jdml's commands do."""

    def __init__(self, job: worker.Job) -> None:
        super().__init__(job)
        initialize(job.coordinator, num_processes=job.num_workers, process_id=job.worker)

    def train(self, steps: int, every: int, local_steps: bool) -> list[float]:
        """The times at which the steps began."""
        (init_state, step), params = built(every, local_steps)
        batches = Batches(NamedSharding(step.mesh, PartitionSpec("data")))
        fit(step, init_state(params), batches, steps, mesh=step.mesh, console=Console(quiet=True))
        return batches.times


if __name__ == "__main__":
    Worker.main()
