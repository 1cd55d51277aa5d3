"""The memory of unchanged models on eight H100s, from their compiled steps; needs no GPU.

    make install-gpu
    .venv-3.13-gpu/bin/python -m benchmarks.memory --rows llama-full vit-full
    python -m benchmarks.memory --picture docs/memory.png

Each row has FSDP, bfloat16 matmuls, float32 parameters, and AdamW with clipping. A GPU gets 4,096
tokens or 256 images. The compiler's options and the bound on the time are those of
``benchmarks.maxtext``, whose program of jdml's own decoder is the row ``decoder``. The bound leaves
out collectives and the matmuls inside cuDNN's attention.

A Llama with a Python loop takes two minutes to compile, and twice that with ``auto``. So
``results.json`` keeps each row's last result, and only the rows that are named are compiled again.
"""

import functools
import json
import os
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import optax
import tyro
from flax import nnx
from rich.console import Console
from rich.table import Table

import jdml
from benchmarks.machine import console_of_tables
from benchmarks.maxtext import own
from benchmarks.maxtext.__main__ import NUM_GPUS, PROGRAMS, Program
from benchmarks.maxtext.roofline import kernels
from benchmarks.memory.models import Form, Llama, LlamaShape, VisionTransformer, cross_entropy
from benchmarks.memory.picture import draw
from jdml.sharding import ASYNCHRONOUS_ON_GPU, WITHOUT_GPUS, compiling_without_gpus, gpu_devices
from jdml.sharding.programs.gpus import QUICKLY
from jdml.sharding.programs.memory import peak_bytes

RESULTS = Path(__file__).with_name("results.json")
OPTIMIZER = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(3e-4))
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


class Way(NamedTuple):
    """How a model is written, and the arguments of its ``Trainer``."""

    form: Form
    remat: Any
    fuse_attention: bool


WAYS = {
    "plain": Way("loop", "none", False),
    "hand": Way("checkpoints", "none", False),
    "unfused": Way("loop", "full", False),
    "full": Way("loop", "full", True),
    "scan": Way("scan", "full", True),
    "scan_dots": Way("scan", "dots", True),
    "auto": Way("loop", "auto", True),
    "scan_auto": Way("scan", "auto", True),
}
IN_FLOAT32 = {"llama-float32": None, "llama-mixed": "bfloat16"}
"""The ``precision`` of the rows that are ``llama-scan`` with a model in float32."""
ROWS = (*(f"{model}-{way}" for model in MODELS for way in ("jit", *WAYS)), *IN_FLOAT32, "decoder")


def lower_with_jit(create: Any, batch: Any, devices: Any) -> jax.stages.Lowered:
    """The step without jdml: the batch is sharded, and each matrix along its longest dim."""
    mesh = jax.sharding.Mesh(devices, "fsdp")
    graphdef, params = nnx.split(nnx.eval_shape(create))

    def sharding(x: jax.ShapeDtypeStruct) -> jax.NamedSharding:
        spec = [*[None] * x.shape.index(max(x.shape)), "fsdp"] if x.ndim > 1 else []
        return jax.NamedSharding(mesh, jax.P(*spec))

    def loss_fn(params: Any, batch: Any) -> jax.Array:
        return cross_entropy(nnx.merge(graphdef, params), batch)

    def step(state: Any, batch: Any) -> tuple[Any, jax.Array]:
        params, opt_state = state
        loss, gradients = jax.value_and_grad(loss_fn)(params, batch)
        updates, opt_state = OPTIMIZER.update(gradients, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), loss

    state = params, jax.eval_shape(OPTIMIZER.init, params)
    shardings = jax.tree.map(sharding, state)
    return jax.jit(
        step,
        in_shardings=(shardings, jax.NamedSharding(mesh, jax.P("fsdp"))),
        out_shardings=(shardings, None),
        donate_argnums=0,
        compiler_options=ASYNCHRONOUS_ON_GPU,
    ).lower(state, batch)


def lower(row: str, layers: int | None) -> tuple[jax.stages.Lowered, str]:
    """The lowered step of a row, and what its ``Trainer`` has chosen with ``auto``."""
    devices = gpu_devices("h100", NUM_GPUS)
    if row == "decoder":
        options = PROGRAMS["jdml-dense-full"].split()
        options += ["--model.num-layers", str(layers)] if layers else []
        with tempfile.TemporaryDirectory() as folder:
            return own.lower(devices, [*options, "--out", folder]), ""
    name, way = row.split("-")
    model, depth, batch = MODELS[name]
    if row in IN_FLOAT32:
        model, way = functools.partial(Llama, shape=LlamaShape(dtype="float32")), "scan"
    if way == "jit":
        return lower_with_jit(lambda: model(layers or depth, "loop"), batch, devices), ""
    form, remat, fuse_attention = WAYS[way]
    trainer = jdml.Trainer(
        functools.partial(model, layers or depth, form),
        cross_entropy,
        OPTIMIZER,
        batch,
        mesh={"fsdp": NUM_GPUS},
        devices=devices,
        remat=remat,
        accumulate=1,
        precision=IN_FLOAT32.get(row),
        fuse_attention=fuse_attention,
        console=Console(quiet=True),
    )
    lowered = trainer.lower()
    return lowered, trainer.explain().lines[-1] if remat == "auto" else ""


def measure(row: str, layers: int | None, console: Console) -> dict[str, float]:
    """Compiles a row; returns the gigabytes of a GPU, and the bound in milliseconds."""
    # With the very options of the Trainer's search, JAX finds the program of "auto" again.
    options = WITHOUT_GPUS | QUICKLY | (ASYNCHRONOUS_ON_GPU if row == "decoder" else {})
    with compiling_without_gpus():
        start = time.process_time()
        lowered, choice = lower(row, layers)
        middle = time.process_time()
        compiled = lowered.compile(options)
    console.print(
        f"{row}: lowered in {middle - start:.1f} processor seconds, and compiled in "
        f"{time.process_time() - middle:.0f}. {choice}"
    )
    program = Program(kernels(compiled.as_text()), peak_bytes(compiled))
    return {"gigabytes": round(program.memory / 1e9, 1), "bound": round(1e3 * program.bound)}


def main(
    rows: tuple[str, ...] = (), layers: int | None = None, picture: Path | None = None
) -> None:
    """Prints the memory of a GPU and the bound on a step's time.

    Args:
      rows: What to compile: ``decoder``, or ``llama-WAY`` and ``vit-WAY``. The way ``jit`` has no
        jdml. The others are a ``Trainer``: ``plain`` (no rewrite), ``hand`` (checkpoints in the
        model), ``unfused`` (all blocks recomputed), ``full`` (also fused attention), ``auto``, and
        ``scan``, ``scan_dots`` and ``scan_auto`` for stacked layers. ``llama-float32`` and
        ``llama-mixed`` have a model in float32, without and with ``precision``.
      layers: The number of layers, for a quicker run that is not kept; by default 32 and 24.
      picture: Draws the Llama's rows to this file (.png).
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
    table = Table("row", "GB a GPU", "bound, ms", "compiled")
    for row in sorted(results, key=ROWS.index):
        when = "now" if row in rows else "earlier"
        table.add_row(row, str(results[row]["gigabytes"]), str(results[row]["bound"]), when)
    console.print(table)
    if picture is not None:
        draw({row: result["gigabytes"] for row, result in results.items()}, picture)


if __name__ == "__main__":
    tyro.cli(main)
