"""jdml without options beside plain ``jax.jit``, by the estimated step time; nothing runs.

    python -m benchmarks.plain
    python -m benchmarks.plain --programs odd_nodes --ways jit trainer

Each step of AdamW is compiled for eight H100s, which needs JAX's CUDA plugin (``make install-gpu``)
but no GPU. The plain step has XLA's default options. It replicates the state, and shards the first
dim of each array of the batch that the devices divide. All matmuls go to cuBLAS, which compiles
faster.
"""

import sys
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import optax
import tyro
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from rich.console import Console
from rich.table import Table

import jdml
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.plain.programs import PROGRAMS
from benchmarks.zoo import Model
from jdml._typing import PyTree
from jdml.compiler.costs.schedule.estimate import estimate_step_time
from jdml.sharding import WITHOUT_GPUS, compiling_without_gpus, gpu_devices, make_mesh
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from jdml.sharding.programs.memory import peak_bytes

Way = Literal["jit", "trainer"]

NUM_GPUS = 8
OPTIMIZER = optax.adamw(1e-3)


class Figures(NamedTuple):
    """The estimated time of a step, and what one GPU needs and sends."""

    milliseconds: float
    gigabytes: float
    sent_gigabytes: float


def make_step(model: Model, value_and_grad: Callable[..., Any]) -> Callable[..., Any]:
    def step(state: PyTree, batch: PyTree) -> tuple[PyTree, jax.Array]:
        params, opt_state = state
        (loss, _), grads = value_and_grad(model.loss_fn, has_aux=True)(params, batch, None)
        updates, opt_state = OPTIMIZER.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), loss

    return step


def get_state(model: Model) -> PyTree:
    return model.shapes, jax.eval_shape(OPTIMIZER.init, model.shapes)


def lower_plain(model: Model) -> jax.stages.Lowered:
    mesh = make_mesh({"data": NUM_GPUS}, devices=gpu_devices("h100", NUM_GPUS))
    replicated = NamedSharding(mesh, P())
    by_rows = NamedSharding(mesh, P("data"))
    batch = jax.tree.map(lambda x: replicated if x.shape[0] % NUM_GPUS else by_rows, model.batch)
    step = jax.jit(
        make_step(model, jax.value_and_grad),
        in_shardings=(replicated, batch),
        out_shardings=replicated,
        donate_argnums=0,
        compiler_options=WITHOUT_GPUS | FAST_COMPILE_OPTIONS,
    )
    return step.lower(get_state(model), model.batch)


def lower_with_jdml(model: Model, way: Way, **options: Any) -> jax.stages.Lowered:
    options["devices"] = gpu_devices("h100", NUM_GPUS)
    options["compiler_options"] = FAST_COMPILE_OPTIONS
    if way == "trainer":
        return jdml.Trainer(model.create, model.loss_fn, OPTIMIZER, model.batch, **options).lower()
    step = jdml.jit(make_step(model, jdml.value_and_grad), donate_argnums=0, **options)
    return step.lower(get_state(model), model.batch)


def measure(lowered: jax.stages.Lowered, num_gpus: int = NUM_GPUS) -> Figures:
    compiled = lowered.compile()
    time = estimate_step_time(compiled.as_text(), f"h100:{num_gpus}")
    return Figures(1e3 * time.seconds, peak_bytes(compiled) / 1e9, time.bytes_within_nodes / 1e9)


def main(
    programs: tuple[str, ...] = tuple(PROGRAMS),
    ways: tuple[Way, ...] = ("jit",),
    plans: bool = False,
) -> None:
    """Prints each figure as jdml / plain, and the ratio of the estimated times.

    Args:
      programs: Names from ``programs.py``.
      ways: The entry points, ``jdml.jit`` and ``jdml.Trainer``.
      plans: Whether jdml prints what it chooses.
    """
    if unknown := sorted(set(programs) - set(PROGRAMS)):
        sys.exit(f"--programs: got {', '.join(unknown)}; expected some of {', '.join(PROGRAMS)}")
    table = Table("program", "way", "estimated time, ms", "memory, GB", "GB sent", "ratio")
    with compiling_without_gpus():
        for name in programs:
            model = PROGRAMS[name]()
            plain = measure(lower_plain(model))
            for way in ways:
                own = measure(lower_with_jdml(model, way, console=Console(quiet=not plans)))
                cells = [
                    f"{ours:,.2f} / {theirs:,.2f}" for ours, theirs in zip(own, plain, strict=True)
                ]
                table.add_row(name, way, *cells, f"{own.milliseconds / plain.milliseconds:.2f}")
    console_of_tables().print(table, machine("jax"))


if __name__ == "__main__":
    jax.config.update("jax_platforms", "cpu")
    tyro.cli(main)
