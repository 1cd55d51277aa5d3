"""Memory and bytes sent of one layer of experts with a capacity limit, on 8 and on 64 GPUs.

    python -m benchmarks.memory.capacity --forms one_hot scattered

Each GPU has 8,192 tokens of width 2,048. The step is compiled for H100s, which needs no GPU.
"""

import os

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import jax.numpy as jnp
import optax
import tyro
from rich.console import Console

import jdml
from benchmarks.zoo.capacity import FORMS, weight_shapes
from jdml.sharding import (
    WITHOUT_GPUS,
    bytes_per_axis,
    collectives,
    compiling_without_gpus,
    gpu_devices,
)
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from jdml.sharding.programs.memory import peak_bytes

WIDTH, SEQUENCES_PER_GPU, LENGTH = 2048, 4, 2048


def measure(form: str, experts: int, hidden: int, num_gpus: int) -> tuple[int, int]:
    """Returns the memory of a GPU and the bytes that it sends, with FSDP alone."""
    shapes = weight_shapes(experts, WIDTH, hidden)
    trainer = jdml.Trainer(
        lambda: jax.tree.map(jnp.zeros_like, shapes),
        FORMS[form],
        optax.adamw(1e-3),
        jax.ShapeDtypeStruct((num_gpus * SEQUENCES_PER_GPU, LENGTH, WIDTH), "float32"),
        mesh={"fsdp": num_gpus},
        precision="bfloat16",
        memory=1e13,  # so that nothing is recomputed
        devices=gpu_devices("h100", num_gpus),
        console=Console(quiet=True),
    )
    compiled = trainer.lower().compile(WITHOUT_GPUS | FAST_COMPILE_OPTIONS)
    return peak_bytes(compiled), sum(bytes_per_axis(collectives(compiled)).values())


def main(forms: tuple[str, ...] = tuple(FORMS), experts: int = 8, hidden: int = 8192) -> None:
    """Prints a line for each form and number of GPUs.

    Args:
      forms: Names of functions in ``benchmarks/zoo/capacity.py``.
      experts: The number of experts.
      hidden: The hidden units of each expert.
    """
    if unknown := [name for name in forms if name not in FORMS]:
        raise SystemExit(f"--forms: expected {', '.join(FORMS)}, got {', '.join(unknown)}")
    with compiling_without_gpus():
        for form in forms:
            for num_gpus in (8, 64):
                memory, sent = measure(form, experts, hidden, num_gpus)
                figures = f"{memory / 1e9:.2f} GB of memory, {sent / 1e9:.2f} GB sent"
                print(f"{form} on {num_gpus} GPUs: {figures}", flush=True)


if __name__ == "__main__":
    tyro.cli(main)
