"""The time before XLA starts to compile a step, for layers of Llama 3 8B in a Python loop.

    python -m benchmarks.planning_time

It needs JAX's CUDA plugin, but no GPU. Each contender runs in a new process. The clock covers the
abstract state, the planning, and tracing and lowering the first program. ``nnx.jit`` shards
nothing, so it is the floor.
"""

import contextlib
import functools
import multiprocessing
import statistics
import time
from concurrent.futures import ProcessPoolExecutor
from typing import Any
from unittest import mock

import jax
import optax
import tyro
from flax import nnx
from rich.console import Console

from benchmarks.harness.machine import machine
from benchmarks.memory.models import Llama, cross_entropy
from jdml import Trainer, jit, value_and_grad
from jdml.sharding import gpu_devices

LENGTH = 4096
CONTENDERS = ("nnx.jit", "jdml.jit", "jdml.jit after init", "Trainer")


class _ReachedXla(BaseException):
    """Ends a contender."""


def lower(name: str, layers: int, devices: Any, batch: Any) -> None:
    """Plans and lowers a contender's step."""
    tx = optax.adamw(1e-3)
    create_model = functools.partial(Llama, layers, "loop")
    differentiate = nnx.value_and_grad if name == "nnx.jit" else value_and_grad

    def create() -> tuple[Llama, nnx.Optimizer]:
        model = create_model()
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    def train_step(model: Llama, optimizer: nnx.Optimizer, batch: Any) -> jax.Array:
        loss, gradients = differentiate(cross_entropy)(model, batch)
        optimizer.update(model, gradients)
        return loss

    options = {"devices": devices, "console": Console(quiet=True)}
    if name == "Trainer":
        Trainer(create_model, cross_entropy, tx, batch, **options).lower()
    elif name == "nnx.jit":
        nnx.jit(train_step, donate_argnums=(0, 1)).lower(*nnx.eval_shape(create), batch)
    else:
        step = jit(train_step, donate_argnums=(0, 1), **options)
        state = nnx.eval_shape(create) if name == "jdml.jit" else step.abstract_state(create, batch)
        step.lower(*state, batch)


def time_contender(name: str, layers: int, gpus: int, rows: int) -> float:
    """Returns the processor seconds until the first program for all GPUs is to be compiled."""
    jax.config.update("jax_platforms", "cpu")
    tokens = jax.ShapeDtypeStruct((rows * gpus, LENGTH), "int32")
    devices = gpu_devices("h100", gpus)

    def lower_and_stop(lower_step: Any, *args: Any, **kwargs: Any) -> None:
        lower_step()
        raise _ReachedXla

    stop = mock.patch("jdml.compiler.planning.loop.measure.compile_for_mesh", lower_and_stop)
    with stop, contextlib.suppress(_ReachedXla):
        start = time.process_time()
        lower(name, layers, devices, {"inputs": tokens, "targets": tokens})
    return time.process_time() - start


def main(layers: int = 32, gpus: int = 8, rows: int = 1, rounds: int = 3) -> None:
    """Times the contenders in turns.

    Args:
      layers: The depth of the model.
      gpus: The number of H100s.
      rows: The sequences in the batch for each GPU.
      rounds: How often each contender is timed.
    """
    console, context = Console(), multiprocessing.get_context("spawn")
    console.print(machine("jax"))
    seconds: dict[str, list[float]] = {name: [] for name in CONTENDERS}
    for name in CONTENDERS * rounds:
        with ProcessPoolExecutor(1, context) as process:
            seconds[name].append(process.submit(time_contender, name, layers, gpus, rows).result())
        console.print(f"{name}: {seconds[name][-1]:.1f} processor seconds")
    floor = statistics.median(seconds["nnx.jit"])
    for name in CONTENDERS:
        median = statistics.median(seconds[name])
        console.print(f"median of {name}: {median:.1f}, or {median / floor:.2f} times nnx.jit")


if __name__ == "__main__":
    tyro.cli(main)
