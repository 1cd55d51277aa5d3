"""Compiles the step of ``jdml train`` for described H100s.

python -m benchmarks.maxtext.own RESULT.json NUM_GPUS OPTION ...
"""

import dataclasses
import os
import sys
import tempfile
from pathlib import Path

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import jax.numpy as jnp
from flax import nnx

from benchmarks.maxtext.programs import save
from jdml.cli.train import with_model
from jdml.models import Transformer
from jdml.recipes.options import parse
from jdml.recipes.preflight.memory import lower_step
from jdml.recipes.pretrain import PretrainOptions
from jdml.recipes.pretrain.defaults import PretrainDefaults
from jdml.sharding import compiling_without_gpus, gpu_devices


def lower(devices: list[jax.Device], options: list[str]) -> jax.stages.Lowered:
    given = parse(PretrainOptions, options, amend=with_model)
    (job,) = PretrainDefaults(given, devices, print).resolve()
    shape, layout = dataclasses.replace(job.model_config, **job.layout.changes), job.layout
    tokens = jax.ShapeDtypeStruct((layout.batch, layout.seq_len), jnp.int32)
    batch = {"inputs": tokens, "targets": tokens}
    return lower_step(layout, lambda: Transformer(shape, rngs=nnx.Rngs(0)), job.optimizer(), batch)[
        0
    ]


if __name__ == "__main__":
    result, num_gpus, *options = sys.argv[1:]
    with compiling_without_gpus(), tempfile.TemporaryDirectory() as out:
        save(lower(gpu_devices("h100", int(num_gpus)), [*options, "--out", out]), Path(result))
