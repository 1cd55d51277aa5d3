"""Unchanged models on 8 to 8,192 H100s, beside hand-written parallelism; needs no GPU.

    make install-gpu
    .venv-3.14-gpu/bin/python -m benchmarks.scaling --rows tensor-trainer tensor-hand

All figures are per GPU and step, and are read from the compiled program. The time is that of
``jdml.plan.estimate_step_time``. A row compiles for up to a minute, so ``results.json`` keeps the
last results, and only the named rows are compiled again.

All steps use cuBLAS. Triton's matmuls absorb casts, yet would be priced at cuBLAS's speed, which
flatters whichever side has them.
"""

import json
import os
import tempfile
import time
from pathlib import Path
from typing import Any

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import numpy as np
import tyro
from flax import nnx
from rich.table import Table

import jdml
from benchmarks.harness.machine import console_of_tables
from benchmarks.scaling.by_hand import AXES, list_option_sets, lower_by_hand
from benchmarks.scaling.decoder import lower_decoder
from benchmarks.scaling.flax_fp8 import lower_with_flax_fp8
from benchmarks.scaling.jobs import JOBS, Job
from jdml.compiler.costs.schedule.estimate import estimate_step_time
from jdml.sharding import compiling_without_gpus, gpu_devices
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from jdml.sharding.programs.memory import peak_bytes

RESULTS = Path(__file__).with_name("results.json")
ROWS = {f"{name}-{way}": (job, way) for name, job in JOBS.items() for way in job.ways}
COLUMNS = {
    "gigabytes": "memory, GB",
    "estimate": "estimated time, ms",
    "waiting": "of it waiting, ms",
    "within": "GB within nodes",
    "between": "GB between nodes",
    "options": "XLA options",
}


def lower(job: Job, way: str) -> jax.stages.Lowered:
    """Lowers a job's step; jdml prints what it chooses."""

    def train_step(model: nnx.Module, optimizer: nnx.Optimizer, batch: Any) -> jax.Array:
        loss, grads = jdml.value_and_grad(job.loss_fn)(model, batch)
        optimizer.update(model, grads)
        return loss

    devices, tx = gpu_devices("h100", job.num_gpus), job.make_optimizer()
    options: dict[str, Any] = {"mesh": job.sizes or None, "devices": devices}
    options["precision"] = job.precision
    options["compiler_options"] = FAST_COMPILE_OPTIONS
    if way == "trainer":
        return jdml.Trainer(job.create_model, job.loss_fn, tx, job.batch, **options).lower()
    if way == "jit":
        model = nnx.eval_shape(job.create_model)
        optimizer = nnx.eval_shape(lambda: nnx.Optimizer(job.create_model(), tx, wrt=nnx.Param))
        step = jdml.jit(train_step, donate_argnums=(0, 1), **options)
        return step.lower(model, optimizer, job.batch)
    if way == "decoder":
        with tempfile.TemporaryDirectory() as out:
            return lower_decoder(job, devices, out)
    grid = np.reshape(devices, [job.sizes.get(axis, 1) for axis in AXES])
    if job.precision == "float8":
        return lower_with_flax_fp8(job, jax.sharding.Mesh(grid, AXES))
    return lower_by_hand(job, jax.sharding.Mesh(grid, AXES))


def compile_row(job: Job, way: str) -> tuple[jax.stages.Compiled, str]:
    """Returns the compiled step and the name of its XLA options; by hand, the fastest ones."""
    lowered = lower(job, way)
    if way == "decoder":
        return lowered.compile(FAST_COMPILE_OPTIONS), "jdml"
    if way != "hand":
        return lowered.compile(), "jdml"
    candidates = {}
    for name, options in list_option_sets(job).items():
        candidates[name] = lowered.compile(FAST_COMPILE_OPTIONS | options)
    seconds = {name: estimate_step_time(compiled).seconds for name, compiled in candidates.items()}
    seconds["jdml"] *= 0.99  # The others need more memory, which a smaller gain is not worth.
    fastest = min(seconds, key=seconds.__getitem__)
    return candidates[fastest], fastest


def measure(compiled: jax.stages.Compiled) -> dict[str, Any]:
    """Returns the numbers of ``COLUMNS``."""
    estimate = estimate_step_time(compiled)
    return {
        "gigabytes": round(peak_bytes(compiled) / 1e9, 1),
        "estimate": round(1e3 * estimate.seconds),
        "waiting": round(1e3 * estimate.waiting_seconds),
        "within": round(estimate.bytes_within_nodes / 1e9, 1),
        "between": round(estimate.bytes_between_nodes / 1e9, 1),
    }


def main(rows: tuple[str, ...] = (), hlo: Path | None = None) -> None:
    """Prints the memory, the estimated time and the traffic of each row.

    Args:
      rows: What to compile, as ``JOB-WAY``; ``jobs.py`` lists the jobs. The ways ``trainer`` and
        ``jit`` give only the mesh to ``jdml.Trainer`` and ``jdml.jit``, ``hand`` uses no jdml
        and gets the fastest of several XLA options, and ``decoder`` is the step of ``jdml train``.
      hlo: A folder for the text of the compiled programs.
    """
    if unknown := sorted(set(rows) - set(ROWS)):
        raise SystemExit(f"--rows: got {', '.join(unknown)}; expected some of {', '.join(ROWS)}")
    console = console_of_tables()
    for row in rows:
        start = time.process_time()
        with compiling_without_gpus():
            compiled, options = compile_row(*ROWS[row])
        console.print(f"{row} took {time.process_time() - start:.0f} processor seconds")
        if hlo is not None:
            hlo.mkdir(parents=True, exist_ok=True)
            (hlo / f"{row}.txt").write_text(compiled.as_text(), "utf-8")
        figures = measure(compiled) | {"options": options}
        results = json.loads(RESULTS.read_text("utf-8")) | {row: figures}
        RESULTS.write_text(json.dumps(results, indent=2, sort_keys=True) + "\n", "utf-8")
    results = json.loads(RESULTS.read_text("utf-8"))
    table = Table("row", *COLUMNS.values(), "compiled")
    for row in filter(results.__contains__, ROWS):
        when = "now" if row in rows else "earlier"
        table.add_row(row, *(str(results[row].get(x, "")) for x in COLUMNS), when)
    console.print(table)


if __name__ == "__main__":
    tyro.cli(main)
