"""The pipeline that a ``Trainer`` finds in an unchanged model, beside one that is written by hand.

    make install-gpu
    .venv-3.14-gpu/bin/python -m benchmarks.stages.unchanged

Both steps are compiled for H100s, which needs no GPU. Each model has 24 layers in a Python loop,
bfloat16 matmuls and AdamW with clipping; it runs on four stages with 16 micro-batches, and every
layer is recomputed. By hand, it is cut into three functions, and its layers are stacked. Neither
step fuses attention.
"""

import os
from typing import Any

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import jax.numpy as jnp
import optax
import tyro
from flax import nnx
from jax.sharding import Mesh
from rich.console import Console
from rich.table import Table

import jdml
from benchmarks.harness.machine import console_of_tables
from benchmarks.memory.models import EncoderLayer, LlamaLayer, LlamaShape
from jdml.partition.pipeline import pipeline
from jdml.sharding import (
    WITHOUT_GPUS,
    bytes_per_axis,
    collectives,
    compiling_without_gpus,
    gpu_devices,
)
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from jdml.sharding.programs.memory import peak_bytes
from jdml.train import make_step

DEPTH, STAGES, MICRO_BATCHES, WIDTH = 24, 4, 16, 1024
OPTIMIZER = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(3e-4))
HALF = jnp.bfloat16
Shape = jax.ShapeDtypeStruct


class Gpt(nnx.Module):
    """The ends of a model; this one has a tied embedding table."""

    batch = Shape((32, 1025), "int32")

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.embed = nnx.Embed(32768, WIDTH, dtype=HALF, rngs=rngs)
        self.norm = nnx.RMSNorm(WIDTH, dtype=HALF, rngs=rngs)

    @staticmethod
    def layer(rngs: nnx.Rngs) -> nnx.Module:
        return LlamaLayer(LlamaShape(WIDTH, 4 * WIDTH, 16, 16), rngs)

    def first(self, tokens: jax.Array) -> jax.Array:
        return self.embed(tokens[:, :-1])

    def last(self, x: jax.Array, tokens: jax.Array) -> jax.Array:
        logits = self.embed.attend(self.norm(x)).astype(jnp.float32)
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


class Vit(nnx.Module):
    batch = (Shape((256, 224, 224, 3), HALF), Shape((256,), "int32"))

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.patches = nnx.Conv(3, WIDTH, (16, 16), strides=16, dtype=HALF, rngs=rngs)
        self.head = nnx.Linear(WIDTH, 1000, rngs=rngs)

    @staticmethod
    def layer(rngs: nnx.Rngs) -> nnx.Module:
        return EncoderLayer(WIDTH, rngs)

    def first(self, batch: Any) -> jax.Array:
        return self.patches(batch[0]).reshape(len(batch[0]), -1, WIDTH)

    def last(self, x: jax.Array, batch: Any) -> jax.Array:
        logits = self.head(x.mean(axis=1))
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1]).mean()


class ConditionedLayer(nnx.Module):
    def __init__(self, rngs: nnx.Rngs) -> None:
        self.modulation = nnx.Linear(WIDTH, 3 * WIDTH, dtype=HALF, rngs=rngs)
        self.inner = EncoderLayer(WIDTH, rngs)

    def __call__(self, pair: Any) -> Any:
        x, condition = pair
        scale, shift, gate = jnp.split(self.modulation(nnx.silu(condition))[:, None], 3, -1)
        return x + gate * self.inner(x * (1 + scale) + shift), condition


class Dit(nnx.Module):
    """Its batch has noisy patches, their noise, and the embedded time."""

    batch = (Shape((256, 256, 16), HALF), Shape((256, 256, 16), HALF), Shape((256, 256), HALF))
    layer = ConditionedLayer

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.patches = nnx.Linear(16, WIDTH, dtype=HALF, rngs=rngs)
        self.time = nnx.Linear(256, WIDTH, dtype=HALF, rngs=rngs)
        self.head = nnx.Linear(WIDTH, 16, rngs=rngs)

    def first(self, batch: Any) -> Any:
        return self.patches(batch[0]), self.time(batch[2])

    def last(self, pair: Any, batch: Any) -> jax.Array:
        return jnp.mean((self.head(pair[0] + pair[1][:, None]) - batch[1]) ** 2)


MODELS = {"gpt": Gpt, "vit": Vit, "dit": Dit}


def trainer_of(kind: Any) -> jdml.Trainer:
    """The model as one function; its trace does not show where the methods begin and end."""

    def create() -> nnx.Module:
        rngs = nnx.Rngs(0)
        return nnx.List([kind(rngs), nnx.Sequential(*(kind.layer(rngs) for _ in range(DEPTH)))])

    def loss_fn(model: Any, batch: Any) -> jax.Array:
        ends, stack = model
        x = ends.first(batch)
        for layer in stack.layers:
            x = layer(x)
        return ends.last(x, batch)

    return jdml.Trainer(
        create,
        loss_fn,
        OPTIMIZER,
        kind.batch,
        mesh={"stage": STAGES},
        devices=gpu_devices("h100", STAGES),
        micro_batches=MICRO_BATCHES,
        remat="full",
        fuse_attention=False,
        console=Console(quiet=True),
    )


def by_hand(kind: Any, mesh: Mesh) -> jax.stages.Lowered:
    """The step of the same model in three parts."""
    of_ends, ends = nnx.split(nnx.eval_shape(lambda: kind(nnx.Rngs(0))))
    of_layer, layer = nnx.split(nnx.eval_shape(lambda: kind.layer(nnx.Rngs(0))))
    parts = (
        lambda others, batch, key: nnx.merge(of_ends, others["ends"]).first(batch),
        jax.checkpoint(lambda weights, x, batch, key: nnx.merge(of_layer, weights)(x)),
        lambda others, x, batch, key: (nnx.merge(of_ends, others["ends"]).last(x, batch), {}),
    )
    return lower_parts(parts, ends, layer, kind.batch, mesh)


def lower_parts(parts: Any, ends: Any, layer: Any, batch: Any, mesh: Mesh) -> jax.stages.Lowered:
    """The step of ``(first, block, last)``, for the shapes of the ends and of one layer."""
    pipe = pipeline(*parts, mesh, num_layers=DEPTH, micro_batches=MICRO_BATCHES)
    layers = jax.tree.map(lambda x: Shape((DEPTH, *x.shape), x.dtype), layer)
    params = {"ends": ends, "layers": layers}
    specs = pipe.specs(jax.tree.map(lambda _: jax.P(), params))
    init_state, step = make_step(pipe, OPTIMIZER, mesh, None, specs)
    return step.lower(init_state.abstract(jax.eval_shape(pipe.arrange, params)), batch)


def measure(lowered: jax.stages.Lowered, mesh: Mesh) -> tuple[str, str]:
    """The gigabytes on a GPU, and the megabytes that it sends in a step."""
    compiled = lowered.compile(WITHOUT_GPUS | FAST_COMPILE_OPTIONS)
    sent = sum(bytes_per_axis(collectives(compiled, mesh)).values())
    return f"{peak_bytes(compiled) / 1e9:.2f}", f"{sent / 1e6:.0f}"


def main(models: tuple[str, ...] = tuple(MODELS)) -> None:
    """Prints the memory and the traffic of both pipelines.

    Args:
      models: Some of ``gpt``, ``vit`` and ``dit``.
    """
    if unknown := sorted(set(models) - set(MODELS)):
        raise SystemExit(f"--models: got {', '.join(unknown)}; expected {', '.join(MODELS)}")
    console = console_of_tables()
    table = Table("model", "GB a GPU", "MB sent", "by hand: GB", "by hand: MB")
    for name in models:
        with compiling_without_gpus():
            trainer = trainer_of(MODELS[name])
            found = measure(trainer.lower(), trainer.mesh)
            written = measure(by_hand(MODELS[name], trainer.mesh), trainer.mesh)
        console.print(f"{name}: {found[0]} GB, by hand {written[0]} GB")
        table.add_row(name, *found, *written)
    console.print(table)


if __name__ == "__main__":
    tyro.cli(main)
