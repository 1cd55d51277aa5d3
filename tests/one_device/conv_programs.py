"""Draws convolutional programs without annotations, whose rows ``jdml.jit`` shards over ``seq``.

Unlike a chain, such a program also tests the analysis that finds the rows. It prints as the Python
expression that builds it, so a line of the sweep pastes into a test.
"""

import dataclasses
import math
import random
import warnings

import jax
import jax.numpy as jnp
import numpy as np
from rich.console import Console

import jdml
from tests.one_device.chains import TOLERANCE
from tests.one_device.layers import Conv, Dims, Resize, draw_layer, short_repr

DIMS = Dims(channel=3, spatial=(1, 2), sharded=1)
CHANNELS = 4
SAME = Conv(3, (1, 1), CHANNELS)
MESHES = [{"seq": 8}, {"seq": 8}, {"seq": 4}, {"seq": 3}, {"seq": 6}, {"data": 2, "seq": 4}]
LAYER_KINDS = ["conv", "conv", "pad", "pad", "crop", "pool", "pool", "resize", "move"]


@dataclasses.dataclass(frozen=True, repr=False)
class Skip:
    """Adds the result of ``layers`` to their input, after upsampling it and fitting its size."""

    layers: tuple
    upsampling: str = "repeat"

    __repr__ = short_repr

    def merge(self, x, branch):
        branch = Resize(self.upsampling, 2)(DIMS, branch)[:, : x.shape[1], : x.shape[2]]
        missing = np.subtract(x.shape, branch.shape).tolist()
        return x + jnp.pad(branch, [(n // 2, n - n // 2) for n in missing])


@dataclasses.dataclass(frozen=True, repr=False)
class ConvProgram:
    """A convolution followed by ``layers``, on images with ``shape`` rows and columns."""

    mesh: dict[str, int]
    shape: tuple[int, int]
    layers: tuple

    __repr__ = short_repr

    @property
    def batch_shape(self):
        return self.mesh.get("data", 1), *self.shape, CHANNELS

    def apply(self, get_kernel, x):
        """Runs the layers. Each convolution calls ``get_kernel(shape)`` once."""

        def run(layers, x):
            for layer in layers:
                if isinstance(layer, Skip):
                    x = layer.merge(x, run(layer.layers, x))
                elif isinstance(layer, Conv):
                    x = jnp.tanh(layer(DIMS, x, get_kernel(layer.kernel_shape(DIMS, x.shape))))
                else:
                    x = layer(DIMS, x)
            return x

        return run((SAME, *self.layers), x)

    def initialize(self):
        """Returns random kernels, and the shape of the result."""
        draws = np.random.default_rng(0)
        kernels = []

        def add_kernel(shape):
            scale = np.float32(math.prod(shape[:-1]) ** -0.5)
            kernels.append(scale * draws.standard_normal(shape, np.float32))
            return kernels[-1]

        images = jax.ShapeDtypeStruct(self.batch_shape, np.float32)
        return kernels, jax.eval_shape(lambda x: self.apply(add_kernel, x), images).shape

    def loss(self, kernels, images):
        remaining = iter(kernels)
        return jnp.sum(jnp.sin(self.apply(lambda _: next(remaining), images)))

    def list_wrong_results(self):
        """Names the results of ``jdml.jit`` that differ from one device's."""
        kernels, _ = self.initialize()
        images = np.random.default_rng(1).standard_normal(self.batch_shape, np.float32)
        expected = jax.jit(jax.value_and_grad(self.loss))(kernels, images)
        step = jdml.jit(
            lambda kernels, images: jdml.value_and_grad(self.loss)(kernels, images),
            mesh=self.mesh,
            devices=jax.devices()[: math.prod(self.mesh.values())],
            console=Console(quiet=True),
        )
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", jdml.PerformanceWarning)
            found = step(kernels, images)
        names = ["loss", *(f"kernel gradient {i}" for i in range(len(kernels)))]
        compared = zip(names, jax.tree.leaves(found), jax.tree.leaves(expected), strict=True)
        return [name for name, x, wanted in compared if _differs(x, np.asarray(wanted))]


def _differs(x, expected):
    return not np.allclose(x, expected, rtol=0, atol=TOLERANCE * max(np.abs(expected).max(), 1))


def draw_program(seed):
    """Draws a program whose result has elements. A branch of it may have none."""
    draws = random.Random(seed)
    while True:
        mesh = draws.choice(MESHES)
        shape = draws.randint(mesh["seq"], 5 * mesh["seq"]), draws.choice([2, 3, 4])
        if draws.random() < 0.25:  # The columns are sharded, and a branch may crop all rows.
            shape = shape[::-1]
        program = ConvProgram(mesh, shape, _draw_layers(draws, depth=2))
        try:
            _, result_shape = program.initialize()
        except TypeError, ValueError, ZeroDivisionError:  # The layers do not fit the shape.
            continue
        if 0 < math.prod(result_shape) < 50_000:
            return program


def _draw_layers(draws, depth):
    return tuple(_draw_layer(draws, depth) for _ in range(draws.randint(1, 2 + depth)))


def _draw_layer(draws, depth):
    if depth and draws.random() < 0.3:
        return Skip(_draw_layers(draws, depth - 1), draws.choice(["repeat", "repeat", "nearest"]))
    layer = draw_layer(draws.choice(LAYER_KINDS), draws)
    if not isinstance(layer, Conv):
        return layer
    return dataclasses.replace(layer, features=CHANNELS)
