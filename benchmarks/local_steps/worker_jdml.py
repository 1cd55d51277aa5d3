"""One of two processes that train with ``Trainer.fit``, which logs every step; runs on request."""

import functools
import tempfile
import time
from typing import Literal

import jax
import numpy as np
import optax
from flax import nnx
from rich.console import Console

import jdml
from benchmarks.harness import worker
from benchmarks.harness.jax_worker import JaxTrainer
from benchmarks.local_steps.task import RATE, SHAPE, tokens
from jdml.aggregate import average_params, consensus_admm
from jdml.models import Transformer, TransformerConfig, next_token_loss
from jdml.runtime.messages import all_gather

Choice = bool | Literal["auto"]
Method = Literal["local SGD", "admm"]


def create() -> Transformer:
    return Transformer(TransformerConfig(**vars(SHAPE)), rngs=nnx.Rngs(0))


def loss_fn(model: Transformer, batch: jax.Array) -> jax.Array:
    return next_token_loss(model, batch[:, :-1], batch[:, 1:])


@functools.cache
def built(method: Method, every: int, local_steps: Choice) -> jdml.Trainer:
    """A trainer that is kept, so that only its first run compiles."""
    if method == "admm":
        optimizer = consensus_admm(optax.adamw(RATE), "data", every=every)
    else:
        optimizer = optax.chain(optax.adamw(RATE), average_params("data", every))
    batch, console = tokens(jax.process_index(), 0), Console(quiet=True)
    return jdml.Trainer(create, loss_fn, optimizer, batch, local_steps=local_steps, console=console)


class PrefetchingLoader(map):
    """An iterator that the Trainer may read ahead, like a ``DataLoader`` with worker processes."""

    num_workers = 1


class Worker(worker.Worker):
    """A process with one CPU device."""

    connected = staticmethod(JaxTrainer.connected)

    def train(
        self,
        steps: int,
        every: int,
        method: Method = "local SGD",
        local_steps: Choice = "auto",
        prefetches: bool = False,
    ) -> list[float]:
        """The times at which the steps asked for their batches."""
        times: dict[int, float] = {}

        def batch_of(step: int) -> np.ndarray:
            times[step] = time.perf_counter()
            return tokens(jax.process_index(), step)

        batches = PrefetchingLoader(batch_of, range(steps)) if prefetches else batch_of
        with tempfile.TemporaryDirectory() as own:
            folder = all_gather(own, "the run's folder")[0]
            built(method, every, local_steps).fit(batches, folder, steps, plot=False)
            all_gather(None, "the end of the run")
        return [times[step] for step in sorted(times)]


if __name__ == "__main__":
    Worker.main()
