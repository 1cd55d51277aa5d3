"""How long a ``Trainer`` takes to choose its mesh, for layers of Llama 3 8B in a Python loop.

    JAX_PLATFORMS=cpu python -m benchmarks.planning_time

It needs JAX's CUDA plugin, but no GPU. Each constructor runs in a new process, and is timed from
after the imports. It also traces the model and the optimizer, so a second one gets the chosen mesh.
"""

import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor

import jax
import optax
import tyro
from rich.console import Console

from benchmarks.harness.machine import machine
from benchmarks.memory.models import Llama, cross_entropy
from jdml import Trainer
from jdml.sharding import gpu_devices

LENGTH = 4096

Sizes = dict[str, int]


def construct(layers: int, gpus: int, rows: int, mesh: Sizes | None) -> tuple[float, Sizes]:
    """The processor seconds of the constructor, and its mesh."""
    tokens = jax.ShapeDtypeStruct((rows * gpus, LENGTH), "int32")
    devices = gpu_devices("h100", gpus)
    start = time.process_time()
    trainer = Trainer(
        lambda: Llama(layers, "loop"),
        cross_entropy,
        optax.adamw(1e-3),
        {"inputs": tokens, "targets": tokens},
        mesh=mesh,
        devices=devices,
        console=Console(quiet=True),
    )
    return time.process_time() - start, dict(trainer.mesh.shape)


def main(layers: int = 40, gpus: int = 512, rows: int = 2) -> None:
    """Times the constructor without a mesh, and with the one that it has chosen.

    Args:
      layers: The depth of the model.
      gpus: The number of H100s.
      rows: The sequences in the batch for each GPU.
    """
    console, context = Console(), multiprocessing.get_context("spawn")
    console.print(machine("jax"))
    mesh = None
    for name in ("planned", "given"):
        with ProcessPoolExecutor(1, context) as process:
            seconds, mesh = process.submit(construct, layers, gpus, rows, mesh).result()
        console.print(f"{name}: {mesh} in {seconds:.1f} processor seconds")


if __name__ == "__main__":
    tyro.cli(main)
