"""Exports, loads and checkpoints, in the operating system's cache of a local disk."""

import contextlib
import functools
import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from safetensors.numpy import load_file, save_file

import jdml
from benchmarks.checkpoints.save_restore import PlainOrbax
from benchmarks.interfaces.comparison import QUIET, Comparison, Pair, make_subfolder
from jdml.train import Checkpointer

Tensors = dict[str, np.ndarray]
NUM_LAYERS = 8
PARTS = ["q", "k", "v"]


def make_layers(num_layers: int, num_rows: int, num_columns: int) -> Tensors:
    values = np.random.default_rng(0).standard_normal((num_rows, num_columns), np.float32)
    return {f"layers/{n}/qkv": values + n for n in range(num_layers)}


def make_large(megabytes: int) -> Tensors:
    """Eight matrices, whose rows are a multiple of three."""
    num_columns = 1024
    num_rows = megabytes * 10**6 // (4 * NUM_LAYERS * num_columns)
    return make_layers(NUM_LAYERS, num_rows - num_rows % 3, num_columns)


def make_many(num_tensors: int) -> Tensors:
    return make_layers(num_tensors, 192, 192)


class Layout(NamedTuple):
    """How a model differs from its file: the arguments for jdml, and both conversions by hand."""

    arguments: dict[str, Any]
    to_model: Callable[[Tensors], Tensors]
    to_file: Callable[[Tensors], Tensors]


def transpose(tensors: Tensors) -> Tensors:
    return {name: np.ascontiguousarray(x.T) for name, x in tensors.items()}


def stack(tensors: Tensors) -> Tensors:
    return {"layers/qkv": np.stack([tensors[f"layers/{n}/qkv"] for n in range(NUM_LAYERS)])}


def unstack(tensors: Tensors) -> Tensors:
    return {f"layers/{n}/qkv": layer for n, layer in enumerate(tensors["layers/qkv"])}


def split(tensors: Tensors) -> Tensors:
    parts = {}
    for name, fused in tensors.items():
        for part, values in zip(PARTS, np.split(fused, len(PARTS)), strict=True):
            parts[name.replace("qkv", part)] = values
    return parts


def join(tensors: Tensors) -> Tensors:
    fused = {}
    for n in range(NUM_LAYERS):
        fused[f"layers/{n}/qkv"] = np.concatenate([tensors[f"layers/{n}/{x}"] for x in PARTS])
    return fused


SAME = Layout({}, dict, dict)
TRANSPOSED = Layout({"transpose": "qkv"}, transpose, transpose)
STACKED = Layout({"stack": "layers"}, stack, unstack)
SPLIT = Layout({"split": {"qkv": PARTS}}, split, join)


def export(make: Callable[[int], Tensors], layout: Layout, size: int, folder: Path) -> Pair:
    tensors = make(size)
    model = jax.device_put(layout.to_model(tensors))
    arguments: dict[str, Any] = {}
    if layout.arguments:
        arguments = layout.arguments | {"like": folder / "source.safetensors"}
        save_file(tensors, arguments["like"])

    def peer() -> None:
        on_host = {name: np.asarray(x) for name, x in model.items()}
        save_file(layout.to_file(on_host), folder / "peer.safetensors")

    path = folder / "ours.safetensors"
    return Pair(lambda: jdml.export(model, path, console=QUIET, **arguments), peer)


def load(make: Callable[[int], Tensors], layout: Layout, size: int, folder: Path) -> Pair:
    tensors = make(size)
    file = folder / "source.safetensors"
    save_file(tensors, file)
    shapes = jax.eval_shape(lambda model: model, layout.to_model(tensors))
    return Pair(
        lambda: jdml.load(shapes, file, console=QUIET, **layout.arguments),
        lambda: jax.device_put(layout.to_model(load_file(file))),
    )


def make_state(num_arrays: int) -> dict[str, jax.Array]:
    return {f"w{n}": jnp.full((64, 64), float(n)) for n in range(num_arrays)}


def save(num_arrays: int, folder: Path) -> Pair:
    state = make_state(num_arrays)

    def save_with(kind: Any) -> None:
        with contextlib.closing(kind(make_subfolder(folder), keep=1)) as checkpointer:
            checkpointer.save(0, state)
            checkpointer.wait()

    return Pair(lambda: save_with(Checkpointer), lambda: save_with(PlainOrbax))


def restore(num_arrays: int, folder: Path) -> Pair:
    state = make_state(num_arrays)
    shapes = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), state
    )

    def make_restore(kind: Any) -> Callable[[], Any]:
        own_folder = make_subfolder(folder)
        with contextlib.closing(kind(own_folder, keep=1)) as checkpointer:
            checkpointer.save(0, state)

        def restore_shapes() -> Any:
            with contextlib.closing(kind(own_folder, keep=1)) as checkpointer:
                return checkpointer.restore(shapes)

        return restore_shapes

    return Pair(make_restore(Checkpointer), make_restore(PlainOrbax))


_MEGABYTES = (2, 200), "MB in 8 tensors"
_CASES = {
    "plain": (make_large, SAME, *_MEGABYTES),
    "many": (make_many, SAME, (100, 2000), "tensors of 150 kB"),
    "transpose": (make_large, TRANSPOSED, *_MEGABYTES),
    "stack": (make_large, STACKED, *_MEGABYTES),
    "split": (make_large, SPLIT, *_MEGABYTES),
}

COMPARISONS = [
    Comparison("checkpoint/save", "Orbax", save, (10, 500), "arrays of 16 kB"),
    Comparison("checkpoint/restore", "Orbax", restore, (10, 500), "arrays of 16 kB"),
]
for function, case in itertools.product((export, load), _CASES):
    make, layout, sizes, unit = _CASES[case]
    prepare = functools.partial(function, make, layout)
    name = f"{function.__name__}/{case}"
    COMPARISONS.append(Comparison(name, "`safetensors`", prepare, sizes, unit))
