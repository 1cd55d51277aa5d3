"""Shows how much of a step's exchange between two nodes of H100s overlaps the backward pass.

    python -m benchmarks.communication.trainer_overlap [--layers N] [--unordered] [fsdp:int8 ...]

It compiles a plain Flax decoder without annotations, with JAX's CUDA plugin but without a GPU, and
reads the schedule. ``--unordered`` leaves out the barriers, and lets XLA combine the all-reduces.
It compares the Trainer with ``jdml.jit``, unless ``--entries`` selects one.

*Overlapped* bytes are scheduled during a matmul. *Covered* counts only what the link carries while
those matmuls run at their peak. With ``data=16`` that is cautious, because it charges the network
for bytes that stay within a node.
"""

import argparse
import contextlib
import math
from typing import Any, NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import optax
from flax import nnx

import jdml
from benchmarks.harness.machine import machine
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.sharding import Overlap, gpu_devices, make_mesh, overlap
from jdml.sharding.programs import gpus

WIDTH, VOCABULARY, LENGTH, ROWS = 2048, 8192, 2048, 64
MESHES = {"fsdp": {"data": 2, "fsdp": 8}, "data": {"data": 16}}
ADAMW = optax.adamw(3e-4)
OPTIMIZERS = {
    "plain": ADAMW,
    "exact": optax.chain(mean_gradients("data"), ADAMW),
    "int8": optax.chain(mean_gradients("data", int8()), ADAMW),
}
ENTRIES = {"trainer": tuple(OPTIMIZERS), "jit": ("plain", "int8"), "workers": ("exact", "int8")}
"""The optimizers that each entry point can run. ``workers`` is ``jdml.jit(workers="data")``."""
BATCH = dict.fromkeys(("inputs", "targets"), jax.ShapeDtypeStruct((ROWS, LENGTH), jnp.int32))
FLOPS_PER_SECOND, BYTES_PER_SECOND = 989e12, 50e9
"""The peak of an H100's matmuls, and a network of 400 Gbit/s for each GPU."""


class Block(nnx.Module):
    def __init__(self, rngs: nnx.Rngs) -> None:
        self.norm1, self.norm2 = nnx.RMSNorm(WIDTH, rngs=rngs), nnx.RMSNorm(WIDTH, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(
            WIDTH // 128, WIDTH, use_bias=False, decode=False, rngs=rngs
        )
        self.up = nnx.Linear(WIDTH, 4 * WIDTH, use_bias=False, rngs=rngs)
        self.down = nnx.Linear(4 * WIDTH, WIDTH, use_bias=False, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        x = x + self.attention(self.norm1(x), mask=jnp.tril(jnp.ones((LENGTH, LENGTH), bool)))
        return x + self.down(nnx.gelu(self.up(self.norm2(x))))


def create(num_layers: int) -> nnx.Module:
    rngs = nnx.Rngs(0)
    return nnx.Sequential(
        nnx.Embed(VOCABULARY, WIDTH, rngs=rngs),
        *(Block(rngs) for _ in range(num_layers)),
        nnx.RMSNorm(WIDTH, rngs=rngs),
        nnx.Linear(WIDTH, VOCABULARY, use_bias=False, rngs=rngs),
    )


def loss_fn(model: Any, batch: dict[str, jax.Array]) -> jax.Array:
    logits = model(batch["inputs"]).astype(jnp.float32)
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"]).mean()


class Shares(NamedTuple):
    """What a GPU sends in some collectives, and how much of it overlaps.

    Attributes:
      sent: Bytes.
      beside: The share of the bytes with a matmul between the start and the done.
      covered: The share that the network would carry while these matmuls run at their peak.
    """

    sent: int
    beside: float
    covered: float


class Schedule(NamedTuple):
    """The collectives of a step by the mesh axes that they span, and the memory of a GPU."""

    by_axes: dict[tuple[str, ...], Shares]
    gigabytes: float


def shares(found: list[Overlap]) -> Shares:
    """The bytes of these collectives, none of which is in a loop."""
    sizes = [(x.collective.sent_bytes, x.flops) for x in found]
    sent = sum(size for size, _ in sizes)
    beside = sum(size for size, flops in sizes if flops)
    covered = sum(min(size, flops / FLOPS_PER_SECOND * BYTES_PER_SECOND) for size, flops in sizes)
    return Shares(sent, beside / max(sent, 1), covered / max(sent, 1))


def lower_custom_step(
    optimizer_name: str, num_layers: int, has_workers: bool, **options: Any
) -> jax.stages.Lowered:
    """The same step under ``jdml.jit``, with ``workers=`` or else with ``codec=``."""
    tx = ADAMW
    if has_workers:
        options["workers"] = "data"
        tx = OPTIMIZERS[optimizer_name]
    elif optimizer_name == "int8":
        options["codec"] = int8()

    def create_state() -> tuple[nnx.Module, nnx.Optimizer]:
        model = create(num_layers)
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    @jdml.jit(donate_argnums=(0, 1), **options)
    def train_step(model: nnx.Module, optimizer: nnx.Optimizer, batch: Any) -> jax.Array:
        loss, grads = jdml.value_and_grad(loss_fn)(model, batch)
        optimizer.update(model, grads)
        return loss

    return train_step.lower(*train_step.abstract_state(create_state, BATCH), BATCH)


def compile_step(
    mesh_name: str, optimizer_name: str, num_layers: int, unordered: bool, entry: str = "trainer"
) -> Schedule:
    """One step, for names from ``MESHES``, ``OPTIMIZERS`` and ``ENTRIES``."""
    mesh = make_mesh(MESHES[mesh_name], dcn={"data": 2}, devices=gpu_devices("h100", 16))
    combined = {"xla_gpu_all_reduce_combine_threshold_bytes": None} if unordered else {}
    options: dict[str, Any] = {
        "mesh": mesh,
        "precision": "bfloat16",
        "remat": "none",
        "memory": math.inf,
        "compiler_options": gpus.FAST_COMPILE_OPTIONS | combined,
    }
    builder = "jdml.train.step.function" if entry == "trainer" else "jdml.custom_step.function"
    without_barriers = mock.patch(f"{builder}.can_overlap", return_value=False)
    with without_barriers if unordered else contextlib.nullcontext():
        if entry == "trainer":
            tx = OPTIMIZERS[optimizer_name]
            lowered = jdml.Trainer(
                lambda: create(num_layers), loss_fn, tx, BATCH, **options
            ).lower()
        else:
            lowered = lower_custom_step(optimizer_name, num_layers, entry == "workers", **options)
        compiled = lowered.compile()
    found, memory = overlap(compiled, mesh), compiled.memory_analysis()
    gigabytes = (memory.argument_size_in_bytes + memory.temp_size_in_bytes) / 1e9
    groups = sorted({x.collective.axes or () for x in found})
    by_axes = {axes: shares([x for x in found if x.collective.axes == axes]) for axes in groups}
    return Schedule(by_axes, gigabytes)


def show(case: str, schedule: Schedule) -> None:
    print(f"{case}: {schedule.gigabytes:.2f} GB")
    for axes, (sent, beside, covered) in schedule.by_axes.items():
        line = f"  over {' and '.join(axes)}: {sent / 1e6:.0f} MB, {beside:.0%} beside a matmul"
        print(line + (f", {covered:.0%} covered" if "data" in axes else ""), flush=True)


def main() -> None:
    cases = [f"{mesh}:{optimizer}" for mesh in MESHES for optimizer in OPTIMIZERS]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.communication.trainer_overlap")
    parser.add_argument("cases", nargs="*", help=f"of {', '.join(cases)}; all if none is given")
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--unordered", action="store_true", help="leave the order to XLA")
    parser.add_argument("--entries", nargs="+", choices=ENTRIES, default=list(ENTRIES))
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - set(cases):
        parser.error(f"unknown case {min(unknown)!r}; expected one of {', '.join(cases)}")
    if not gpus.has_cuda_plugin():
        print(f"trainer_overlap: skipped, JAX's CUDA plugin is missing: {gpus.describe_install()}")
        return
    jax.config.update("jax_platforms", "cpu")
    for case in arguments.cases or cases:
        mesh_name, optimizer_name = case.split(":")
        for entry in arguments.entries:
            if optimizer_name in ENTRIES[entry]:
                schedule = compile_step(
                    mesh_name, optimizer_name, arguments.layers, arguments.unordered, entry
                )
                show(f"{case} ({entry})", schedule)
    print(machine("jax"))


if __name__ == "__main__":
    main()
