"""Draws short chains of a convolutional model's layers, with a spatial dim sharded over ``seq``.

A chain prints as the Python expression that builds it, so a line of the sweep pastes into a test.
"""

import dataclasses
import math
import random

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.drivers.activations import call_with_workarounds
from tests.one_device.layers import Conv, Dense, Dims, Layer, Resize, draw_layer, short_repr
from tests.one_device.layouts import mesh_of

MESHES = [
    {"seq": 8},
    {"seq": 4},
    {"seq": 2},
    {"data": 2, "seq": 4},
    {"data": 2, "seq": 3},
    {"fsdp": 2, "seq": 4},
    {"seq": 4, "model": 2},
    {"data": 2, "fsdp": 2, "seq": 2},
    {"data": 2, "seq": 2, "model": 2},
    {"fsdp": 2, "seq": 2, "model": 2},
]

TOLERANCE = 2e-4
"""Relative to an array's largest value. Sums in another order differ by far less."""


@dataclasses.dataclass(frozen=True, repr=False)
class Chain:
    """Layers that are applied in turn, and the sharding of their activations and kernels.

    Attributes:
      mesh: The size of each axis. ``data`` and ``fsdp`` shard the batch, ``model`` the channels.
      shape: The input's batch size, number of channels and spatial sizes, in this order.
      layers: The layers.
      sharded: Which of the spatial dims ``seq`` shards.
      channels_last: Whether the channels are the last dim of the activations, or the second.
      kernel_spec: The axes that shard the input and the output features of each kernel.
      pins_all: Whether each activation has a sharding constraint, or only the first and the last.
      resizes_by_channel: Whether ``seq`` shards the channels instead of the rows during a resize.
    """

    mesh: dict[str, int]
    shape: tuple[int, ...]
    layers: tuple[Layer, ...]
    sharded: int = 0
    channels_last: bool = True
    kernel_spec: tuple[str | None, str | None] = (None, None)
    pins_all: bool = True
    resizes_by_channel: bool = False

    __repr__ = short_repr

    @property
    def dims(self):
        rank = len(self.shape)
        channel = rank - 1 if self.channels_last else 1
        spatial = tuple(dim for dim in range(1, rank) if dim != channel)
        return Dims(channel, spatial, spatial[self.sharded])

    def list_shapes(self):
        """Returns the shapes of the activations, and those of the kernels by their layer."""
        batch, channels, *sizes = self.shape
        shapes = [(batch, *sizes, channels) if self.channels_last else self.shape]
        kernels = {}
        for i, layer in enumerate(self.layers):
            operands = [shapes[-1]]
            if isinstance(layer, Conv | Dense):
                kernels[i] = layer.kernel_shape(self.dims, shapes[-1])
                operands.append(kernels[i])
            structs = [jax.ShapeDtypeStruct(shape, np.float32) for shape in operands]
            shapes.append(jax.eval_shape(jax.tree_util.Partial(layer, self.dims), *structs).shape)
        return shapes, kernels

    def forward_and_backward(self, kernels, x, cotangent, pin=lambda x, by_channel=False: x):
        """Returns the result, the gradient of the input and the gradients of the kernels."""

        def forward(x, kernels):
            for i, layer in enumerate(self.layers):
                x = pin(x) if self.pins_all or i == 0 else x
                if i in kernels:
                    x = layer(self.dims, x, kernels[i])
                elif self.resizes_by_channel and isinstance(layer, Resize):
                    x = pin(layer(self.dims, pin(x, by_channel=True)), by_channel=True)
                else:
                    x = layer(self.dims, x)
            return pin(x)

        result, backward = jax.vjp(forward, x, kernels)
        return result, *backward(cotangent)


class ShardedChain:
    """A chain as a program on its mesh.

    The arguments and results of a program must be divisible, so their sharded dim is padded. The
    padding is NaN, which shows in the result if XLA reads beyond the end of an array.
    """

    def __init__(self, chain, is_guarded=True, mesh=None):
        self.chain, self.is_guarded = chain, is_guarded
        self.mesh = mesh or mesh_of(chain.mesh)
        self.batch_axes = tuple(axis for axis in ("data", "fsdp") if axis in chain.mesh)
        shapes, self.kernel_shapes = chain.list_shapes()
        self.shapes = (shapes[0], shapes[-1])
        self.kernel_shardings = {i: self._shard_kernel(x) for i, x in self.kernel_shapes.items()}

    def compile(self, **options):
        first, last = map(self._shard_activation, self.shapes)
        program = jax.jit(
            self._program,
            in_shardings=(self.kernel_shardings, (first, last)),
            out_shardings=(last, first, self.kernel_shardings),
        )
        kernels = {i: jax.ShapeDtypeStruct(x, np.float32) for i, x in self.kernel_shapes.items()}
        batch = [jax.eval_shape(self._pad, jax.ShapeDtypeStruct(x, "f4")) for x in self.shapes]
        return program.lower(kernels, tuple(batch)).compile(**options)

    def list_wrong_results(self):
        """Names the results that differ from one device's on any device."""
        draws = np.random.default_rng(0)
        kernels = {i: draws.standard_normal(x, np.float32) for i, x in self.kernel_shapes.items()}
        batch = [draws.standard_normal(shape, np.float32) for shape in self.shapes]
        expected = jax.jit(self.chain.forward_and_backward)(kernels, *batch)
        padded = tuple(np.pad(x, self._padding(x.shape), constant_values=np.nan) for x in batch)
        found = self.compile()(kernels, padded)
        names = ["result", "input gradient", *(f"kernel gradient {i}" for i in kernels)]
        pairs = zip(names, jax.tree.leaves(found), jax.tree.leaves(expected), strict=True)
        return [name for name, array, wanted in pairs if _differs(array, np.asarray(wanted))]

    def _program(self, kernels, batch):
        if not self.is_guarded:
            return self._on_padded(kernels, batch)
        return call_with_workarounds(
            self._on_padded,
            kernels,
            batch,
            specs=[sharding.spec for sharding in self.kernel_shardings.values()],
            sample_dims=(0, 0),
            mesh=self.mesh,
            batch_axes=self.batch_axes,
        )

    def _on_padded(self, kernels, batch):
        x, cotangent = (x[*map(slice, shape)] for x, shape in zip(batch, self.shapes, strict=True))
        result, gradient, of_kernels = self.chain.forward_and_backward(
            kernels, x, cotangent, self._pin
        )
        return self._pad(result), self._pad(gradient), of_kernels

    def _pin(self, x, by_channel=False):
        return jax.lax.with_sharding_constraint(x, self._shard_activation(x.shape, by_channel))

    def _pad(self, x):
        return jnp.pad(x, self._padding(x.shape))

    def _padding(self, shape):
        ends = {self.chain.dims.sharded: -shape[self.chain.dims.sharded] % self.mesh.shape["seq"]}
        return [(0, ends.get(dim, 0)) for dim in range(len(shape))]

    def _shard_activation(self, shape, by_channel=False):
        dims = self.chain.dims
        axes = {0: self.batch_axes or None, dims.sharded: None if by_channel else "seq"}
        axes[dims.channel] = self._if_divides("seq" if by_channel else "model", shape[dims.channel])
        return NamedSharding(self.mesh, P(*map(axes.get, range(len(shape)))))

    def _shard_kernel(self, shape):
        features = map(self._if_divides, self.chain.kernel_spec, shape[-2:])
        return NamedSharding(self.mesh, P(*[None] * (len(shape) - 2), *features))

    def _if_divides(self, axis, size):
        is_in_mesh = axis in self.chain.mesh
        return axis if is_in_mesh and size % self.chain.mesh[axis] == 0 else None


def _differs(array, expected):
    """Reads the shard of every device, because the copies of a replicated array may differ too."""
    ends = np.subtract(array.shape, expected.shape)
    padded = np.pad(expected, [(0, end) for end in ends])
    tolerance = TOLERANCE * max(np.abs(expected[np.isfinite(expected)]).max(initial=0), 1)
    return not all(
        np.allclose(shard.data, padded[shard.index], rtol=0, atol=tolerance)
        for shard in array.addressable_shards
    )


def draw_chain(kind, seed):
    """Draws a chain with a layer of this kind, or with any layers for ``"chains"``."""
    draws = random.Random(f"{kind} {seed}")
    while True:
        chain = _draw_any_chain(kind, draws)
        try:
            shapes, _ = chain.list_shapes()
        except TypeError, ValueError, ZeroDivisionError:  # The layers do not fit the shape.
            continue
        if all(0 < math.prod(shape) < 50_000 for shape in shapes):
            return chain


def _draw_any_chain(kind, draws):
    mesh = draws.choice(MESHES)
    sizes = [draws.choice([2, 4, 6]) for _ in range(draws.choice([1, 1, 2, 2, 3]))]
    sharded = draws.choice([0, draws.randrange(len(sizes))])
    # Shards of one or two rows are shorter than many halos. Half of the sizes are indivisible.
    sizes[sharded] = mesh["seq"] * draws.choice([1, 2, 3, 4, 6, 8, 12])
    sizes[sharded] -= draws.choice([0, draws.randrange(1, mesh["seq"])])
    batch = mesh.get("data", 1) * mesh.get("fsdp", 1) * draws.choice([1, 1, 2])
    # XLA chooses its strategy by which array is the largest.
    channels = draws.choice([1, 4, 4, 8, 16])
    kinds = [None] * draws.choice([2, 3, 4]) if kind == "chains" else [kind]
    if kind in ("pad", "move"):  # The guard rewrites concatenations only in convolutional models.
        kinds.append("conv")
    stored = [None, *(axis for axis in mesh if axis != "data")]
    kernel_spec = tuple(draws.sample([None, *stored], 2)) if draws.random() < 0.5 else (None, None)
    layers = tuple(draw_layer(kind, draws) for kind in kinds)
    return Chain(
        mesh,
        (batch, channels, *sizes),
        layers,
        sharded,
        channels_last=draws.random() < 0.7,
        kernel_spec=kernel_spec,
        pins_all=kind != "chains" or draws.random() < 0.7,
        resizes_by_channel=any(isinstance(x, Resize) for x in layers) and draws.random() < 0.5,
    )
