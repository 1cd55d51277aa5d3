"""Batches that fit only in micro-batches, in a ``Trainer`` without options; needs no GPU.

    make install-gpu
    .venv-3.14-gpu/bin/python -m benchmarks.memory.batches --rows gpt2 llama clip

Each step is compiled for GPUs, with AdamW. Operations are those of its matmuls and convolutions,
apart from cuDNN's attention. ``--beside`` also compiles the step on the same mesh with the
micro-batches averaged (``loss_per_part=True``), or undivided and without recomputation.
"""

import os
import time
from typing import Any, Literal

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import jax.numpy as jnp
import optax
import tyro

import jdml
from benchmarks.memory.models import Clip, Form, Gpt2, Llama, contrastive, cross_entropy
from jdml.compiler.costs.compiled.program import compile_for_mesh
from jdml.compiler.costs.schedule.estimate import estimate_step_time
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.sharding import collectives, gpu_devices
from jdml.sharding.programs.memory import peak_bytes


def tokens(*shape: int) -> dict[str, Any]:
    return dict.fromkeys(("inputs", "targets"), jax.ShapeDtypeStruct(shape, jnp.int32))


PAIRS = {
    "images": jax.ShapeDtypeStruct((32768, 224, 224, 3), jnp.uint8),
    "texts": jax.ShapeDtypeStruct((32768, 77), jnp.int32),
}
ROWS = {
    "gpt2": (Gpt2, 12, cross_entropy, tokens(64, 1024), ("t4", 1)),
    "llama": (Llama, 32, cross_entropy, tokens(256, 4096), ("h100", 8)),
    "clip": (Clip, 12, contrastive, PAIRS, ("h100", 8)),
}


def measure(row: str, form: Form, **options: Any) -> jdml.Trainer:
    model, depth, loss_fn, batch, gpus = ROWS[row]
    start, optimizer = time.process_time(), optax.adamw(3e-4)
    trainer = jdml.Trainer(
        lambda: model(depth, form), loss_fn, optimizer, batch, devices=gpu_devices(*gpus), **options
    )
    compiled = compile_for_mesh(trainer.lower, trainer.mesh, is_attached=False)
    flops = estimate_step_time(compiled).flops
    print(
        f"{row} {options or ''}: a GPU holds {peak_bytes(compiled) / 1e9:.1f} GB, computes "
        f"{flops / 1e12:.1f} TFLOP and sends {total_bytes(collectives(compiled)) / 1e9:.1f} GB "
        f"({time.process_time() - start:.0f} processor seconds)",
        flush=True,
    )
    return trainer


def main(
    rows: tuple[Literal["gpt2", "llama", "clip"], ...] = ("gpt2", "llama", "clip"),
    beside: Literal["averaged", "undivided"] | None = None,
    form: Form = "scan",
) -> None:
    """Prints what the Trainer chooses, and the costs of a step.

    Args:
      rows: The models.
      beside: A further step for each.
      form: How the models call their layers.
    """
    for row in rows:
        trainer = measure(row, form)
        mesh = dict(trainer.mesh.shape)
        if beside == "undivided":
            measure(row, form, mesh=mesh, accumulate=1, remat="none")
        elif beside == "averaged":
            count = trainer._state.planned_step.loss.plan.accumulate.value
            measure(row, form, mesh=mesh, accumulate=count, loss_per_part=True)


if __name__ == "__main__":
    tyro.cli(main)
