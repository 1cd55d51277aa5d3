"""What ``jdml.Trainer`` adds to the time of a step, and to the time until the first step.

    python -m benchmarks.trainer

A step is compared with the same step from ``make_step`` and its parts. Both alternate in one
process, so that a busy machine affects both.

``benchmarks.start`` describes the comparison of starts.
"""

from typing import Any, Literal

import jax
import numpy as np
import optax
import tyro
from flax import nnx
from rich.console import Console

from benchmarks.harness.machine import machine
from benchmarks.start.__main__ import main as compare_starts
from benchmarks.start.model import VOCABULARY, Decoder, loss_fn
from benchmarks.step_time.step import NUM_DEVICES, in_turns, show, stateful
from jdml import Trainer
from jdml.sharding import infer_specs, init, make_mesh
from jdml.train import make_step


def steps(sizes: dict[str, int], width: int, shape: tuple[int, int]) -> dict[str, Any]:
    """Both steps of a decoder of this width, for a batch of this shape."""
    tokens = np.random.default_rng(0).integers(VOCABULARY, size=shape, dtype=np.int32)
    optimizer, quiet = optax.adamw(1e-3), Console(quiet=True)
    trainer = Trainer(lambda: Decoder(width), loss_fn, optimizer, tokens, mesh=sizes, console=quiet)
    graphdef, shapes = nnx.split(nnx.eval_shape(lambda: Decoder(width)))

    def of_params(params: Any, tokens: jax.Array, key: jax.Array) -> Any:
        return loss_fn(nnx.merge(graphdef, params), tokens), {}

    mesh = make_mesh(dict(trainer.mesh.shape), devices=list(trainer.mesh.devices.flat))
    model = init(lambda: Decoder(width), mesh, infer_specs(of_params, shapes, tokens, mesh))
    init_state, step = make_step(of_params, optimizer, mesh, None, batch_axes=("data", "fsdp"))
    return {
        "make_step": stateful(step, init_state(nnx.state(model)), tokens),
        "Trainer.step": lambda: trainer.step(tokens),
    }


def compare_steps(console: Console) -> None:
    jax.config.update("jax_num_cpu_devices", NUM_DEVICES)
    times = in_turns(steps({"data": 2, "fsdp": 2, "model": 2}, 256, (16, 65)), rounds=40)
    show(console, "Width 256, 16 × 64 tokens, data=2 × fsdp=2 × model=2", times)
    times = in_turns(steps({"data": 1}, 64, (8, 33)), rounds=300)
    show(console, "Width 64, 8 × 32 tokens, one device", times)


def main(
    only: Literal["step", "start"] | None = None,
    layers: tuple[int, ...] = (8, 80),
    devices: int = 2,
) -> None:
    """Runs both comparisons.

    Args:
      only: Runs only this one.
      layers: The depths of the model whose start is timed.
      devices: The simulated devices on which it starts.
    """
    console = Console()
    if only != "step":
        compare_starts(layers, devices)
    if only != "start":
        console.print(machine("jax"))
        compare_steps(console)


if __name__ == "__main__":
    tyro.cli(main)
