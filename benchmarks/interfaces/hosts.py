"""The comparisons in two processes of one device each; ``jdml launch`` runs this file."""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils
from safetensors.numpy import load_file, save_file

import jdml
from benchmarks.interfaces import calls, files
from benchmarks.interfaces.comparison import QUIET, Comparison, Pair, make_mesh, measure, repeated

ROWS = "rows.json"


def make_sharding(*spec: str | None) -> jax.NamedSharding:
    return jax.NamedSharding(make_mesh("data", 2), jax.P(*spec))


def make_local_batch(num_columns: int) -> calls.Batch:
    return jax.tree.map(lambda x: x + jax.process_index(), calls.make_columns(num_columns))


def make_weights(num_columns: int) -> jax.Array:
    return jax.device_put(np.ones(num_columns, np.float32), make_sharding())


def make_plain_call(function: Callable[..., jax.Array], num_columns: int) -> Callable[[], Any]:
    """Returns a call of ``jax.jit`` that first makes global arrays of the local batch."""
    step = jax.jit(function)
    weights = make_weights(num_columns)
    batch = make_local_batch(num_columns)
    sharded = make_sharding("data")
    return lambda: step(weights, jax.make_array_from_process_local_data(sharded, batch))


def jit(num_columns: int, folder: Path) -> Pair:
    mesh = make_mesh("data", 2)
    step = jdml.jit(calls.make_descent(jdml.grad), mesh, host_batch="local", console=QUIET)
    weights = make_weights(num_columns)
    batch = make_local_batch(num_columns)
    peer = make_plain_call(calls.make_descent(jax.grad), num_columns)
    return Pair(repeated(lambda: step(weights, batch)), repeated(peer))


def trainer_step(num_columns: int, folder: Path) -> Pair:
    batch = make_local_batch(num_columns)
    trainer = calls.make_column_trainer(batch, make_mesh("data", 2), host_batch="local")
    peer = make_plain_call(calls.make_descent(jax.grad), num_columns)
    return Pair(repeated(lambda: trainer.step(batch)), repeated(peer))


def evaluate(num_columns: int, folder: Path) -> Pair:
    batches = [make_local_batch(num_columns)] * calls.NUM_BATCHES
    trainer = calls.make_column_trainer(batches[0], make_mesh("data", 2), host_batch="local")
    peer = make_plain_call(calls.loss_of_columns, num_columns)
    return Pair(lambda: trainer.evaluate(batches), repeated(peer, len(batches)))


def place_by_columns(tensors: files.Tensors) -> dict[str, jax.Array]:
    sharded = make_sharding(None, "data")
    return jax.tree.map(
        lambda x: jax.make_array_from_callback(x.shape, sharded, x.__getitem__), tensors
    )


def export(megabytes: int, folder: Path) -> Pair:
    model = place_by_columns(files.make_large(megabytes))

    def peer() -> None:
        on_host = multihost_utils.process_allgather(model, tiled=True)
        if jax.process_index() == 0:
            save_file(on_host, folder / "peer.safetensors")

    return Pair(lambda: jdml.export(model, folder / "ours.safetensors", console=QUIET), peer)


def load(megabytes: int, folder: Path) -> Pair:
    model = place_by_columns(files.make_large(megabytes))
    file = jdml.export(model, folder, console=QUIET)
    return Pair(
        lambda: jdml.load(model, file, console=QUIET), lambda: place_by_columns(load_file(file))
    )


_BATCHES = (2, 40), "arrays per batch"
_MEGABYTES = (2, 100), "MB in 8 tensors"

COMPARISONS = [
    Comparison("2-processes/jit", "`jax.jit`", jit, *_BATCHES),
    Comparison("2-processes/step", "`jax.jit`", trainer_step, *_BATCHES),
    Comparison("2-processes/evaluate", "`jax.jit`", evaluate, *_BATCHES),
    Comparison("2-processes/export", "an all-gather and `safetensors`", export, *_MEGABYTES),
    Comparison("2-processes/load", "`safetensors`", load, *_MEGABYTES),
]


def main(folder: Path, names: list[str]) -> None:
    """Writes the rows of process 0 to the folder."""
    jax.config.update("jax_enable_compilation_cache", False)
    rank, _ = jdml.initialize()
    rows = []
    for comparison in COMPARISONS:
        if comparison.name in names:
            rows += [measure(comparison, size, folder) for size in comparison.sizes]
    if rank == 0:
        (folder / ROWS).write_text(json.dumps(rows))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
