"""Large images, volumes and grids: jdml without options beside ``jax.jit`` sharded by hand.

    python -m benchmarks.spatial
    python -m benchmarks.spatial --programs weather --ways jit trainer

Each step of AdamW is compiled for eight H100s, which needs JAX's CUDA plugin (``make install-gpu``)
but no GPU; the times are estimates. The steps by hand replicate the state, shard the batch as far
as it goes, and constrain one spatial dim of every convolution's result. Each dim is tried, and the
ratios are to the fastest.
"""

import math
import sys
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import tyro
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from rich.console import Console
from rich.table import Table

from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.plain.__main__ import (
    NUM_GPUS,
    Figures,
    Way,
    get_state,
    lower_with_jdml,
    make_step,
    measure,
)
from benchmarks.spatial.models import PROGRAMS, Program
from benchmarks.zoo import Model
from jdml._typing import PyTree
from jdml.sharding import WITHOUT_GPUS, compiling_without_gpus, gpu_devices, make_mesh
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS


def make_model(program: Program, **fields: Callable[..., Any]) -> Model:
    def create() -> PyTree:
        return program.make().init(jax.random.key(0), jax.tree.map(jnp.zeros_like, program.batch))

    def loss_fn(params: PyTree, batch: PyTree, key: jax.Array) -> Any:
        return program.make(**fields).apply(params, batch), {}

    return Model(loss_fn, jax.eval_shape(create), program.batch, create)


def lower_by_hand(program: Program, dim: int, num_gpus: int = NUM_GPUS) -> jax.stages.Lowered:
    """Lowers the step with this dim of the images sharded."""
    shape = max((x.shape for x in jax.tree.leaves(program.batch)), key=len)
    sizes = {"data": math.gcd(shape[0], num_gpus), "rows": -1}
    mesh = make_mesh(sizes, devices=gpu_devices("h100", num_gpus))
    by_rows = NamedSharding(mesh, P("data", *[None] * (dim - 1), "rows"))
    model = make_model(program, pin=lambda x: jax.lax.with_sharding_constraint(x, by_rows))
    # JAX shards an argument only if the devices divide it.
    batch = NamedSharding(mesh, P("data")) if shape[dim] % mesh.shape["rows"] else by_rows
    replicated = NamedSharding(mesh, P())
    step = jax.jit(
        make_step(model, jax.value_and_grad),
        in_shardings=(replicated, batch),
        out_shardings=replicated,
        donate_argnums=0,
        compiler_options=WITHOUT_GPUS | FAST_COMPILE_OPTIONS,
    )
    return step.lower(get_state(model), model.batch)


def compare(program: Program, ways: tuple[Way, ...], plans: bool) -> Iterator[tuple[str, ...]]:
    """Yields the table's rows for one program."""

    def format_figures(figures: Figures) -> list[str]:
        return [f"{figure:,.2f}" for figure in figures]

    yield "one GPU", *format_figures(measure(lower_by_hand(program, dim=1, num_gpus=1), num_gpus=1))
    rank = max(x.ndim for x in jax.tree.leaves(program.batch))
    by_hand = {dim: measure(lower_by_hand(program, dim)) for dim in range(1, rank - 1)}
    for dim, figures in by_hand.items():
        yield f"by hand, dim {dim}", *format_figures(figures)
    best = min(by_hand.values())
    for way in ways:
        own = measure(lower_with_jdml(make_model(program), way, console=Console(quiet=not plans)))
        ratios = own.milliseconds / best.milliseconds, own.sent_gigabytes / best.sent_gigabytes
        yield way, *format_figures(own), *(f"{ratio:.2f}" for ratio in ratios)


def main(
    programs: tuple[str, ...] = tuple(PROGRAMS),
    ways: tuple[Way, ...] = ("jit",),
    plans: bool = False,
) -> None:
    """Prints the figures of each step, and jdml's ratios to the fastest step by hand.

    Args:
      programs: Names from ``models.py``.
      ways: The entry points, ``jdml.jit`` and ``jdml.Trainer``.
      plans: Whether jdml prints what it chooses.
    """
    if unknown := sorted(set(programs) - set(PROGRAMS)):
        sys.exit(f"--programs: got {', '.join(unknown)}; expected some of {', '.join(PROGRAMS)}")
    table = Table(
        "program", "way", "estimated time, ms", "memory, GB", "GB sent", "time ratio", "bytes ratio"
    )
    with compiling_without_gpus():
        for name in programs:
            for row in compare(PROGRAMS[name], ways, plans):
                table.add_row(name, *row)
    console_of_tables().print(table, machine("jax"))


if __name__ == "__main__":
    jax.config.update("jax_platforms", "cpu")
    tyro.cli(main)
