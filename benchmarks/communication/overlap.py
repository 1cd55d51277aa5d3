"""Shows what a program for TPUs or GPUs computes during an exchange.

    python -m benchmarks.overlap [--gpus]

It compiles training steps ahead of time for eight chips of v5e, with libtpu but without a TPU, and
reads the schedules. The first table is for dense layers, with and without a delay of one step. The
second is for a decoder that exchanges gradients after or inside the backward pass. A schedule shows
which operations the compiler allows to overlap, but not how long they take.

``--gpus`` compiles a larger decoder for eight A100 and H100 instead, with JAX's CUDA plugin.
"""

import argparse
import importlib.util
import os
import sys
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from rich.console import Console
from rich.table import Table

from benchmarks.harness.machine import console_of_tables, machine
from jdml.aggregate import mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.communicate.compression import Compression
from jdml.communicate.frequency import delayed
from jdml.models import Transformer, TransformerConfig, next_token_loss
from jdml.runtime.extras import install_command
from jdml.sharding import (
    ASYNCHRONOUS_ON_TPU,
    Overlap,
    make_mesh,
    no_mesh,
    overlap,
    overlap_options,
    presets,
)
from jdml.sharding.platforms import platform
from jdml.sharding.programs import gpus
from jdml.sharding.programs.flops import program_flops
from jdml.train import make_step

TOPOLOGY, NUM_STEPS, WIDTH, NUM_LAYERS = "v5e:2x4", 4, 1024, 4
LOSS_BYTES = 4
EXCHANGES: dict[str, dict[str, Any]] = {
    "exact, all-reduce": {"codec": None},
    "int8, two-phase": {"codec": int8()},
    "int8, ring": {"codec": int8(), "topology": "ring"},
    "int8, tree": {"codec": int8(), "topology": "tree"},
}
OPTIONS: dict[str, dict[str, str] | None] = {
    "default options": None,
    "asynchronous": ASYNCHRONOUS_ON_TPU,
}
"""Compiler options; permutes are asynchronous by default."""

DECODER = TransformerConfig(
    vocab_size=1024,
    num_layers=8,
    embed_dim=1024,
    num_heads=8,
    num_kv_heads=8,
    head_dim=128,
    mlp_dim=4096,
    max_seq_len=1024,
    dtype="bfloat16",
)
BILLION = TransformerConfig(
    vocab_size=32_768,
    num_layers=20,
    embed_dim=2048,
    num_heads=16,
    num_kv_heads=8,
    head_dim=128,
    mlp_dim=5632,
    max_seq_len=2048,
    dtype="bfloat16",
)
TOKENS = 8192
"""Tokens per worker."""
SGD = optax.sgd(0.1)
CODECS: dict[str, Compression] = {
    "exact": None,
    "int8": int8(),
    "int8, error feedback": error_feedback(int8()),
}


class Schedule(NamedTuple):
    """The data of a compiled program for the tables, per step.

    Attributes:
      exchanges: Its collectives, except for the mean of the loss.
      flops: FLOPs of a step's matrix products, on one device.
      num_steps: Steps in the program.
      temporary_bytes: Memory of a device beside arguments and results; only for the decoder.
    """

    exchanges: list[Overlap]
    flops: int
    num_steps: int = NUM_STEPS
    temporary_bytes: int = 0

    @property
    def hidden(self) -> int:
        """FLOPs of products that overlap with at least one exchange."""
        return sum({name: n for item in self.exchanges for name, n in item.between}.values())

    @property
    def sent(self) -> tuple[float, float]:
        """Bytes of exchanges that overlap with a product, and of all exchanges."""
        counted = [
            (i.collective.sent_bytes * (i.collective.count or 0) / self.num_steps, bool(i.flops))
            for i in self.exchanges
        ]
        return sum(size for size, yes in counted if yes), sum(size for size, _ in counted)

    @property
    def behind_products(self) -> str:
        """``sent`` in megabytes."""
        behind, total = self.sent
        return f"{behind / 1e6:.2f} of {total / 1e6:.2f}"


def tpu_mesh() -> Mesh:
    """A mesh of eight chips that need not be attached."""
    from jax.experimental import topologies

    return make_mesh(
        {"data": 8}, devices=topologies.get_topology_desc(TOPOLOGY, platform="tpu").devices
    )


def compile_steps(
    mesh: Mesh,
    exchange: dict[str, Any],
    delay: int,
    options: dict[str, str] | None,
    width: int = WIDTH,
    num_layers: int = NUM_LAYERS,
) -> Schedule:
    """``NUM_STEPS`` steps of a network of dense layers in one program."""
    mean = mean_gradients("data", **exchange)

    def loss_fn(params: Any, batch: Any, key: Any) -> Any:
        hidden = batch["x"]
        for kernel in params:
            hidden = jnp.tanh(hidden @ kernel)
        return jnp.mean((hidden - batch["y"]) ** 2), {}

    init, step = make_step(
        loss_fn,
        optax.chain(delayed(mean, delay), optax.sgd(0.1)),
        mesh,
        steps_per_call=NUM_STEPS,
        compiler_options=options,
    )
    state = init.abstract([jax.ShapeDtypeStruct((width, width), jnp.float32)] * num_layers)
    sharding = NamedSharding(mesh, P(None, "data"))
    rows = jax.ShapeDtypeStruct((NUM_STEPS, 8 * width, width), jnp.float32, sharding=sharding)
    compiled = step.lower(state, {"x": rows, "y": rows}).compile()
    found = [i for i in overlap(compiled, mesh) if i.collective.payload_bytes > LOSS_BYTES]
    return Schedule(found, program_flops(compiled) // NUM_STEPS)


def compile_decoder(
    mesh: Mesh,
    codec: Compression,
    in_backward: bool,
    config: TransformerConfig = DECODER,
    tx: optax.GradientTransformation = SGD,
) -> Schedule:
    """One step of a decoder that exchanges gradients inside the backward pass, or after it."""
    with no_mesh():
        model = nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0)))
    graphdef, params = nnx.split(model)

    def loss_fn(params: Any, batch: Any, key: Any) -> Any:
        return next_token_loss(nnx.merge(graphdef, params), batch["x"], batch["y"]), {}

    exchange = mean_gradients("data", codec)
    init, step = make_step(
        loss_fn,
        tx if in_backward else optax.chain(exchange, tx),
        mesh,
        rules=presets.data_parallel(),
        compiler_options=overlap_options(mesh),
        in_backward=exchange if in_backward else None,
    )
    shape = (mesh.size * TOKENS // config.max_seq_len, config.max_seq_len)
    sharding = NamedSharding(mesh, P("data"))
    tokens = jax.ShapeDtypeStruct(shape, jnp.int32, sharding=sharding)
    state = init.abstract(nnx.to_pure_dict(params))
    for_gpus = platform(mesh) == "gpu"
    lowered = step.lower(state, {"x": tokens, "y": tokens})
    compiled = lowered.compile(gpus.WITHOUT_GPUS | gpus.FAST_COMPILE_OPTIONS if for_gpus else None)
    found = [i for i in overlap(compiled, mesh) if i.collective.payload_bytes > LOSS_BYTES]
    temporary_bytes = compiled.memory_analysis().temp_size_in_bytes
    return Schedule(found, program_flops(compiled), 1, temporary_bytes)


def decoder_table(mesh: Mesh) -> Table:
    """Megabytes that overlap with products, for an exchange after and inside the backward pass."""
    table = Table(
        title=f"One step of a decoder with {DECODER.num_layers} layers and "
        f"{DECODER.num_params / 1e6:.0f} million parameters on {TOPOLOGY}: MB behind products"
    )
    table.add_column("exchange")
    for when in ("after the backward pass", "inside it"):
        table.add_column(when, justify="right")
        table.add_column("share", justify="right")
        table.add_column("temporaries, MB", justify="right")
    for name, codec in CODECS.items():
        cells = []
        for in_backward in (False, True):
            schedule = compile_decoder(mesh, codec, in_backward)
            behind, total = schedule.sent
            cells += [schedule.behind_products, f"{behind / total:.0%}"]
            cells.append(f"{schedule.temporary_bytes / 1e6:,.0f}")
        table.add_row(name, *cells)
    return table


def on_gpus(chip: str, codec: Compression) -> Schedule:
    """One step of AdamW for ``BILLION`` on eight GPUs, with exchanges inside the backward pass."""
    with gpus.compiling_without_gpus():
        mesh = make_mesh({"data": 8}, devices=gpus.gpu_devices(chip))
        return compile_decoder(mesh, codec, True, BILLION, optax.adamw(3e-4))


def show_gpus() -> None:
    """Prints the megabytes that overlap with products, for each chip and exchange."""
    if not gpus.has_cuda_plugin():
        print(
            f"benchmarks.overlap: skipped, JAX's CUDA plugin is missing: {gpus.describe_install()}"
        )
        return
    jax.config.update("jax_platforms", "cpu")
    print(f"{BILLION.num_params:,} parameters on eight GPUs: MB behind products")
    for chip in ("a100", "h100"):
        for name in ("exact", "int8, error feedback"):
            schedule = on_gpus(chip, CODECS[name])
            behind, total = schedule.sent
            print(f"{chip}, {name}: {schedule.behind_products} ({behind / total:.0%})", flush=True)
    print(machine("jax"))


def show_schedule(console: Console, title: str, schedule: Schedule) -> None:
    """Prints start, overlapping computation and done of each exchange, in the order of issue."""
    console.print(f"\n{title}: computation between start and end")
    for item in schedule.exchanges:
        if item.start == item.done:
            console.print(f"  {item.start}: not split, so nothing overlaps")
            continue
        products = [f"{name} ({n / 1e9:.2f} GFLOP)" for name, n in item.between if n]
        others = len(item.between) - len(products)
        work = ", ".join([*products, *([f"{others} without products"] if others else [])])
        console.print(
            f"  {item.start} … {work or 'nothing'} … {item.done}",
            highlight=False,
            soft_wrap=True,
        )


def main() -> None:
    jax.config.update("jax_platforms", "cpu")
    if importlib.util.find_spec("libtpu") is None:
        print(f"benchmarks.overlap: skipped, libtpu is not installed: {install_command('tpu')}")
        sys.exit(0)
    for name, value in {
        "TPU_SKIP_MDS_QUERY": "1",
        "TPU_WORKER_HOSTNAMES": "localhost",
        "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",
    }.items():
        os.environ.setdefault(name, value)
    mesh, console = tpu_mesh(), console_of_tables()
    table = Table(
        title=(
            f"One step of {NUM_LAYERS} dense layers of {WIDTH} × {WIDTH}, {WIDTH} samples per "
            f"worker, on {TOPOLOGY}: computation during the workers' exchange"
        )
    )
    for column in ("exchange", "compiler options"):
        table.add_column(column)
    for column in ("MB behind products", "MB that overlap with products"):
        for delay in (0, 1):
            table.add_column(f"{column}, delay {delay}", justify="right")
    shown = []
    for name, exchange in EXCHANGES.items():
        for label, options in OPTIONS.items():
            if options and "topology" in exchange:
                continue  # permutes need no options
            both = [compile_steps(mesh, exchange, delay, options) for delay in (0, 1)]
            table.add_row(
                name,
                label,
                *(s.behind_products for s in both),
                *(f"{s.hidden / s.flops:.0%}" for s in both),
            )
            if options:
                shown += [(f"{name}, delay {d}", s) for d, s in enumerate(both)]
    console.print(table)
    console.print(decoder_table(mesh))
    console.print(machine("jax", "libtpu"))
    for title, schedule in shown:
        show_schedule(console, title, schedule)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overlap")
    parser.add_argument("--gpus", action="store_true", help="compile for GPUs instead of TPUs")
    if parser.parse_args().gpus:
        show_gpus()
    else:
        main()
