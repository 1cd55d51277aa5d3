"""The memory of Llama 3 8B on eight H100s, with jdml and under ``jax.jit``; needs no GPU.

    make install-gpu
    .venv-3.14-gpu/bin/python -m benchmarks.memory --rows scan-default scan-hand_dots
    python -m benchmarks.memory --picture docs/images/memory.png

Each row has bfloat16 matmuls, float32 parameters, and AdamW with clipping. A GPU gets 4,096 tokens
with a padding mask. All rows have the options of XLA that a Trainer sets by default. The time is
that of ``jdml.plan.estimate_step_time``.

A Python loop of 32 layers takes minutes to compile. So ``results.json`` keeps each row's last
result, and only the rows that are named are compiled again.
"""

import functools
import json
import os
import time
from pathlib import Path
from typing import Any

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import optax
import tyro
from flax import nnx
from rich.console import Console
from rich.table import Table

import jdml
from benchmarks.harness.machine import console_of_tables
from benchmarks.memory.by_hand import edited_loss, lower_with_jit
from benchmarks.memory.models import Form, Llama, LlamaShape, padded_cross_entropy
from benchmarks.memory.picture import draw
from jdml.compiler.costs.schedule.estimate import estimate_step_time
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.sharding import collectives, compiling_without_gpus, gpu_devices
from jdml.sharding.programs.memory import peak_bytes

NUM_GPUS = 8
RESULTS = Path(__file__).with_name("results.json")
OPTIMIZER = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(3e-4))
TOKENS = jax.ShapeDtypeStruct((NUM_GPUS, 4096), "int32")
BATCH = {"inputs": TOKENS, "targets": TOKENS, "mask": jax.ShapeDtypeStruct(TOKENS.shape, bool)}
TRAINERS: dict[str, dict[str, Any]] = {
    "default": {},
    "full": {"remat": "full"},
    "float32": {"remat": "full", "mesh": {"fsdp": NUM_GPUS}},
    "mixed": {"remat": "full", "precision": "bfloat16"},
}
"""All options that the Trainer of each way gets, apart from its devices."""
CUSTOM_STEPS = {"custom": (0, 1), "custom_undonated": ()}
"""The ``donate_argnums`` of each way that uses ``jdml.jit``."""
WAYS = ("jit", "hand_none", "hand_dots", "hand_full", *TRAINERS, *CUSTOM_STEPS)
FORMS: tuple[Form, ...] = ("scan", "loop")
ROWS = {f"{form}-{way}": (form, way) for form in FORMS for way in WAYS}


def train_step(model: Llama, optimizer: nnx.Optimizer, batch: Any) -> jax.Array:
    loss, grads = jdml.value_and_grad(padded_cross_entropy)(model, batch)
    optimizer.update(model, grads)
    return loss


def lower(row: str, layers: int | None) -> jax.stages.Lowered:
    """The lowered step of a row; jdml prints what it chooses."""
    (form, way), devices = ROWS[row], gpu_devices("h100", NUM_GPUS)
    shape = LlamaShape(dtype="float32" if way in ("float32", "mixed") else "bfloat16")
    create = functools.partial(Llama, layers or 32, form, shape)
    if way in TRAINERS:
        return jdml.Trainer(
            create, padded_cross_entropy, OPTIMIZER, BATCH, devices=devices, **TRAINERS[way]
        ).lower()
    if way in CUSTOM_STEPS:
        model = nnx.eval_shape(create)
        optimizer = nnx.eval_shape(lambda: nnx.Optimizer(create(), OPTIMIZER, wrt=nnx.Param))
        step = jdml.jit(train_step, devices=devices, donate_argnums=CUSTOM_STEPS[way])
        return step.lower(model, optimizer, BATCH)
    mesh = jax.sharding.Mesh(devices, "fsdp")
    if way == "jit":
        return lower_with_jit(create, padded_cross_entropy, OPTIMIZER, BATCH, mesh)
    loss_fn = functools.partial(edited_loss, mesh=mesh, remat=way.removeprefix("hand_"))
    return lower_with_jit(create, loss_fn, OPTIMIZER, BATCH, mesh)


def measure(row: str, layers: int | None, console: Console) -> dict[str, float]:
    """Compiles a row; returns a GPU's gigabytes, held and sent, and the estimated milliseconds."""
    start = time.process_time()
    with compiling_without_gpus():
        compiled = lower(row, layers).compile()
    console.print(f"{row} took {time.process_time() - start:.0f} processor seconds")
    return {
        "gigabytes": round(peak_bytes(compiled) / 1e9, 1),
        "estimate": round(1e3 * estimate_step_time(compiled).seconds),
        "sent": round(total_bytes(collectives(compiled)) / 1e9, 1),
    }


def main(
    rows: tuple[str, ...] = (), layers: int | None = None, picture: Path | None = None
) -> None:
    """Prints the memory of a GPU and a step's estimated time.

    Args:
      rows: What to compile, as ``scan-WAY`` or ``loop-WAY``. The way ``jit`` is the unchanged model
        under ``jax.jit``. ``hand_none``, ``hand_dots`` and ``hand_full`` are edited by hand, and
        recompute nothing, all but matmuls, and everything. ``default`` is a Trainer without
        options, and ``full`` has ``remat="full"``. ``float32`` and ``mixed`` are ``full`` with a
        model in float32, without and with ``precision``. ``custom`` is a custom training step under
        ``jdml.jit`` that donates its state, and ``custom_undonated`` does not donate it.
      layers: The number of layers, for a quicker run that is not kept; by default 32.
      picture: Draws the scanned rows to this file (.png).
    """
    if unknown := sorted(set(rows) - set(ROWS)):
        raise SystemExit(f"--rows: got {', '.join(unknown)}; expected some of {', '.join(ROWS)}")
    if layers and (picture or not rows):
        raise SystemExit("--layers needs --rows, and no --picture, which shows the whole model")
    console = console_of_tables()
    results = {} if layers else json.loads(RESULTS.read_text("utf-8"))
    for row in rows:
        results[row] = measure(row, layers, console)
        if not layers:
            RESULTS.write_text(json.dumps(results, indent=2, sort_keys=True) + "\n", "utf-8")
    table = Table("row", "GB per GPU", "estimated time, ms", "GB sent", "compiled")
    for row in sorted(results, key=list(ROWS).index):
        when = "now" if row in rows else "earlier"
        figures = (results[row].get(x, "") for x in ("gigabytes", "estimate", "sent"))
        table.add_row(row, *map(str, figures), when)
    console.print(table)
    if picture is not None:
        draw({row: result["gigabytes"] for row, result in results.items()}, picture)


if __name__ == "__main__":
    tyro.cli(main)
