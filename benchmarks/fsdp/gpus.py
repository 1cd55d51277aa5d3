"""Bytes and memory of quantized FSDP on eight H100s, from the compiled steps; needs no GPU.

    make install-gpu
    .venv-3.14-gpu/bin/python -m benchmarks.fsdp.gpus --model llama --mesh-model 2

The models are those of ``benchmarks.memory``: bfloat16 matmuls, whose weights
and gradients the exact step sends in bfloat16, float32 parameters, and AdamW with clipping.
"""

import functools
import time
from typing import Literal

import jax
import optax
import tyro
from rich.table import Table

import jdml
from benchmarks.harness.machine import console_of_tables
from benchmarks.memory.models import Form, Llama, VisionTransformer, cross_entropy
from jdml._typing import Remat
from jdml.communicate.codecs import int8
from jdml.sharding import (
    ASYNCHRONOUS_ON_GPU,
    WITHOUT_GPUS,
    bytes_per_axis,
    collectives,
    compiling_without_gpus,
    gpu_devices,
)
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from jdml.sharding.programs.memory import peak_bytes

NUM_GPUS = 8
TOKENS = jax.ShapeDtypeStruct((NUM_GPUS, 4096), "int32")
IMAGES = jax.ShapeDtypeStruct((NUM_GPUS * 256, 224, 224, 3), "bfloat16")
MODELS = {
    "llama": (Llama, 32, {"inputs": TOKENS, "targets": TOKENS}),
    "vit": (
        VisionTransformer,
        24,
        {"inputs": IMAGES, "targets": jax.ShapeDtypeStruct(IMAGES.shape[:1], "int32")},
    ),
}


def main(
    model: Literal["llama", "vit"] = "llama",
    form: Form = "scan",
    layers: int | None = None,
    mesh_model: int = 1,
    remat: Remat = "full",
) -> None:
    """Prints what a GPU sends over ``fsdp`` in a step, and its memory.

    Args:
      model: Llama 3 8B, or ViT-L.
      form: How the layers are called.
      layers: The number of layers; by default 32 and 24.
      mesh_model: The size of the axis ``model``; ``fsdp`` has the remaining GPUs.
      remat: That of the ``Trainer``.
    """
    jax.config.update("jax_platforms", "cpu")
    create, depth, batch = MODELS[model]
    table = Table("wire", "MB sent", "GB a GPU", "compiling, s")
    for name, codec in {"bfloat16": None, "int8": int8()}.items():
        with compiling_without_gpus():
            trainer = jdml.Trainer(
                functools.partial(create, layers or depth, form),
                cross_entropy,
                optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(3e-4)),
                batch,
                mesh={"fsdp": -1, "model": mesh_model},
                devices=gpu_devices("h100", NUM_GPUS),
                remat=remat,
                accumulate=1,
                fsdp_codec=codec,
            )
            lowered, start = trainer.lower(), time.process_time()
            compiled = lowered.compile(WITHOUT_GPUS | FAST_COMPILE_OPTIONS | ASYNCHRONOUS_ON_GPU)
        seconds = time.process_time() - start
        over_fsdp = [x for x in collectives(compiled, trainer.mesh) if x.axes != ("model",)]
        sent, memory = sum(bytes_per_axis(over_fsdp).values()), peak_bytes(compiled)
        table.add_row(name, f"{sent / 1e6:,.0f}", f"{memory / 1e9:.2f}", f"{seconds:.0f}")
    console_of_tables().print(table)


if __name__ == "__main__":
    tyro.cli(main)
