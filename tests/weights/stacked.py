"""A published decoder with a tensor for each layer, and what NumPy makes of it for a model."""

import zlib

import jax
import numpy as np
from safetensors.numpy import load_file

import jdml

WIDTH, HIDDEN, HEADS, GROUPS, HEAD_DIM, EXPERTS = 8, 24, 4, 2, 2, 4
SHAPES = {
    "q": (HEADS * HEAD_DIM, WIDTH),
    "k": (GROUPS * HEAD_DIM, WIDTH),
    "v": (GROUPS * HEAD_DIM, WIDTH),
    "gate": (HIDDEN, WIDTH),
    "up": (HIDDEN, WIDTH),
    "down": (WIDTH, HIDDEN),
}
TABLE = {"rename": {r"\.": "/", "weight": "kernel"}, "stack": "layers", "transpose": "kernel"}
SPLIT = {"qkv": ["q", "k", "v"], "gate_up": ["gate", "up"]}


def tensor(name, shape):
    return np.random.default_rng(zlib.crc32(name.encode())).normal(size=shape).astype(np.float32)


def published(numbers, modules=SHAPES):
    """PyTorch's tensors, in the order of their names, which puts layer 10 before layer 2."""
    shapes = {f"layers.{n}.{module}.weight": SHAPES[module] for n in numbers for module in modules}
    return {name: tensor(name, shapes[name]) for name in sorted(shapes)}


def fused(source, num_groups=1):
    """The source with ``qkv`` and ``gate_up``, whose parts alternate ``num_groups`` times."""
    result = dict(source)
    for name in source:
        for whole, parts in SPLIT.items():
            if f".{parts[0]}." in name:
                tensors = [result.pop(name.replace(f".{parts[0]}.", f".{x}.")) for x in parts]
                groups = [x.reshape(num_groups, -1, WIDTH) for x in tensors]
                joined = np.concatenate(groups, 1).reshape(-1, WIDTH)
                result[name.replace(f".{parts[0]}.", f".{whole}.")] = joined
    return result


def scanned(source, dim=0):
    """The model's arrays: each module's kernels, transposed and stacked along ``dim``."""
    layers = {}
    for name in sorted(source, key=lambda name: int(name.split(".")[1])):
        layers.setdefault(f"layers/{name.split('.')[2]}/kernel", []).append(source[name].T)
    return {name: np.stack(kernels, dim) for name, kernels in layers.items()}


def zeros_like(model):
    return {name: np.zeros_like(array) for name, array in model.items()}


def check_round_trip(source, expected, folder, table, **placement):
    """Asserts that loading gives ``expected``, and that exporting gives the source again."""
    model = jdml.load(zeros_like(expected), source, **table, **placement)
    np.testing.assert_equal({name: np.asarray(array) for name, array in model.items()}, expected)
    doubled = {name: 2 * np.asarray(array) for name, array in model.items()}
    doubled = jax.device_put(doubled, {name: array.sharding for name, array in model.items()})
    exported = load_file(jdml.export(doubled, folder, like=source, **table))
    np.testing.assert_equal(exported, {name: 2 * values for name, values in source.items()})
    return model
