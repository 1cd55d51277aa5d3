"""The layers of convolutional models, with random settings, for ``chains``.

A layer's settings apply to the sharded spatial dim. The other spatial dims get mild ones.
"""

import dataclasses
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np


@jax.tree_util.register_static
class Dims(NamedTuple):
    """The positions of an activation's dims. The batch is first."""

    channel: int
    spatial: tuple[int, ...]
    sharded: int

    def per_spatial_dim(self, of_sharded, of_others):
        return [of_sharded if dim == self.sharded else of_others for dim in self.spatial]

    def per_dim(self, of_sharded, of_others):
        rank = len(self.spatial) + 2
        return [of_sharded if dim == self.sharded else of_others for dim in range(rank)]


def short_repr(value):
    """Returns a dataclass's ``repr`` without the fields that have their default."""
    arguments = []
    for field in dataclasses.fields(value):
        given = getattr(value, field.name)
        if field.default is dataclasses.MISSING:
            arguments.append(repr(given))
        elif given != field.default:
            arguments.append(f"{field.name}={given!r}")
    return f"{type(value).__name__}({', '.join(arguments)})"


class Layer:
    """A function ``layer(dims, x)``. Each subclass is a dataclass with a ``draw`` method."""

    def __init_subclass__(cls):
        dataclasses.dataclass(cls, frozen=True, repr=False)

    __repr__ = short_repr


def _draw_padding(draws, extent):
    """Mostly the padding of ``"SAME"``, ``"VALID"`` or a causal layer, for a window's extent."""
    total = extent - 1
    same, causal = (total // 2, total - total // 2), (total, 0)
    arbitrary = (draws.randint(-2, extent + 1), draws.randint(-2, extent + 1))
    return draws.choice([same, same, same, (0, 0), (0, 0), (0, 1), causal, arbitrary, arbitrary])


class Conv(Layer):
    """A convolution. ``input_dilation`` transposes it, and ``groups=0`` makes it depthwise."""

    window: int
    padding: tuple[int, int]
    features: int = 4
    stride: int = 1
    dilation: int = 1
    input_dilation: int = 1
    groups: int = 1

    @classmethod
    def draw(cls, draws):
        window, dilation = draws.choice([1, 2, 3, 3, 3, 4, 5, 7]), draws.choice([1, 1, 1, 1, 2, 3])
        step = draws.choice([2, 2, 2, 3, 4])
        stride, input_dilation = draws.choice([(1, 1), (step, 1), (1, step)] * 4 + [(step, 2)])
        padding = _draw_padding(draws, (window - 1) * dilation + input_dilation)
        features, groups = draws.choice([1, 4, 8, 16]), draws.choice([1, 1, 1, 2, 4, 0, 0])
        return cls(window, padding, features, stride, dilation, input_dilation, groups)

    def kernel_shape(self, dims, shape):
        inputs = shape[dims.channel] // self.groups if self.groups else 1
        return (*dims.per_spatial_dim(self.window, min(self.window, 3)), inputs, self.features)

    def __call__(self, dims, x, kernel):
        order = (0, dims.channel, *dims.spatial)
        kernel_order = (x.ndim - 1, x.ndim - 2, *range(x.ndim - 2))
        return jax.lax.conv_general_dilated(
            x,
            kernel,
            dims.per_spatial_dim(self.stride, min(self.stride, 2)),
            dims.per_spatial_dim(self.padding, (int(self.window > 2),) * 2),
            dims.per_spatial_dim(self.input_dilation, min(self.input_dilation, 2)),
            dims.per_spatial_dim(self.dilation, 1),
            jax.lax.ConvDimensionNumbers(order, kernel_order, order),
            feature_group_count=self.groups or x.shape[dims.channel],
        )


class Dense(Layer):
    """A matmul of each pixel's channels."""

    features: int

    @classmethod
    def draw(cls, draws):
        return cls(draws.choice([1, 4, 16, 64]))

    def kernel_shape(self, dims, shape):
        return shape[dims.channel], self.features

    def __call__(self, dims, x, kernel):
        return jnp.moveaxis(jnp.tensordot(x, kernel, (dims.channel, 0)), -1, dims.channel)


class Pool(Layer):
    """Max or average pooling, whose gradients are a ``select_and_scatter`` and a dilated window."""

    kind: str
    window: int
    stride: int
    padding: tuple[int, int] = (0, 0)
    dilation: int = 1

    @classmethod
    def draw(cls, draws):
        window = draws.choice([1, 2, 2, 3, 3, 4, 5, 7])
        stride = draws.choice([1, 2, 2, 3, window])
        padding = tuple(int(np.clip(x, 0, window - 1)) for x in _draw_padding(draws, window))
        # JAX has no gradient for max pooling with dilation.
        kind, dilation = draws.choice([("max", 1), ("max", 1), ("mean", 1), ("mean", 2)])
        return cls(kind, window, stride, padding, dilation)

    def __call__(self, dims, x):
        window, strides = dims.per_dim(self.window, 1), dims.per_dim(self.stride, 1)
        for dim in set(dims.spatial) - {dims.sharded}:
            window[dim] = strides[dim] = min(self.stride, 2)
        padding = dims.per_dim(self.padding, (0, 0))
        if self.kind == "max":
            return jax.lax.reduce_window(x, -np.inf, jax.lax.max, window, strides, padding)
        dilation = dims.per_dim(self.dilation, 1)
        total = jax.lax.reduce_window(x, 0.0, jax.lax.add, window, strides, padding, None, dilation)
        return total / self.window


class Resize(Layer):
    """``jax.image.resize`` with this method, or ``jnp.repeat``."""

    method: str
    factor: float

    @classmethod
    def draw(cls, draws):
        method = draws.choice(["nearest", "linear", "repeat"])
        return cls(method, draws.choice([2, 3] if method == "repeat" else [2, 2, 3, 0.5, 1.5]))

    def __call__(self, dims, x):
        if self.method == "repeat":
            for dim in dims.spatial:
                x = jnp.repeat(x, self.factor, dim)
            return x
        shape = [int(n * self.factor) if i in dims.spatial else n for i, n in enumerate(x.shape)]
        return jax.image.resize(x, shape, self.method)


class Shuffle(Layer):
    """Pixel shuffle, which moves a factor of the channels into the sharded dim, or its inverse."""

    factor: int
    is_inverse: bool = False

    @classmethod
    def draw(cls, draws):
        return cls(draws.choice([2, 2, 4]), draws.random() < 0.5)

    def __call__(self, dims, x):
        source, target = dims.channel, dims.sharded
        if self.is_inverse:
            source, target = target, source
        shape = list(x.shape)
        shape[source] //= self.factor
        split = x.reshape(*shape[: source + 1], self.factor, *shape[source + 1 :])
        shape[target] *= self.factor
        return jnp.moveaxis(split, source + 1, target + 1).reshape(shape)


class Pad(Layer):
    """``jnp.pad`` in a mode, periodic padding by slices, or ``lax.pad``, which can also crop."""

    mode: str
    padding: tuple[int, int]
    interior: int = 0

    @classmethod
    def draw(cls, draws):
        mode = draws.choice(["lax", "lax", "wrap", "reflect", "edge", "slices"])
        if mode == "lax":
            padding = (draws.randint(-3, 9), draws.randint(-3, 9))
            return cls(mode, padding, draws.choice([0, 0, 1, 2]))
        return cls(mode, (draws.randint(1, 3), draws.randint(0, 3)))

    def __call__(self, dims, x):
        if self.mode == "lax":
            padding = dims.per_dim((*self.padding, self.interior), (0, 0, 0))
            return jax.lax.pad(x, np.float32(0.5), padding)
        if self.mode != "slices":
            return jnp.pad(x, dims.per_dim(self.padding, (0, 0)), self.mode)
        before = jax.lax.slice_in_dim(x, -self.padding[0], None, axis=dims.sharded)
        after = jax.lax.slice_in_dim(x, 0, self.padding[1], axis=dims.sharded)
        return jnp.concatenate([before, x, after], dims.sharded)


class Crop(Layer):
    """A slice that drops rows at both ends."""

    ends: tuple[int, int]
    stride: int = 1

    @classmethod
    def draw(cls, draws):
        return cls((draws.randint(0, 5), draws.randint(0, 5)), draws.choice([1, 1, 2, 3]))

    def __call__(self, dims, x):
        end = x.shape[dims.sharded] - self.ends[1]
        return jax.lax.slice_in_dim(x, self.ends[0], end, self.stride, dims.sharded)


class Move(Layer):
    """A roll or a flip of the rows, or their concatenation with others along rows or channels."""

    kind: str
    shift: int = 0

    @classmethod
    def draw(cls, draws):
        kind = draws.choice(["roll", "roll", "flip", "rows", "channels"])
        return cls(kind, draws.randint(-5, 5) if kind == "roll" else 0)

    def __call__(self, dims, x):
        if self.kind == "roll":
            return jnp.roll(x, self.shift, dims.sharded)
        if self.kind == "flip":
            return jnp.flip(x, dims.sharded)
        return jnp.concatenate([x, x * x], dims.sharded if self.kind == "rows" else dims.channel)


class Normalize(Layer):
    """GroupNorm with this many groups, or BatchNorm with none."""

    groups: int

    @classmethod
    def draw(cls, draws):
        return cls(draws.choice([0, 1, 2]))

    def __call__(self, dims, x):
        # The large epsilon keeps rounding errors small where few values are normalized.
        if not self.groups:
            return jax.nn.standardize(x, (0, *dims.spatial), epsilon=1)
        grouped = x.reshape(*x.shape[: dims.channel], self.groups, -1, *x.shape[dims.channel + 1 :])
        axes = tuple(dim for dim in range(1, grouped.ndim) if dim != dims.channel)
        return jax.nn.standardize(grouped, axes, epsilon=1).reshape(x.shape)


class Dropout(Layer):
    """Dropout, whose mask must not depend on the sharding."""

    seed: int

    @classmethod
    def draw(cls, draws):
        return cls(draws.randrange(100))

    def __call__(self, dims, x):
        return jnp.where(jax.random.bernoulli(jax.random.key(self.seed), 0.5, x.shape), 2 * x, 0)


class Choose(Layer):
    """Picks a channel for each pixel, as a loss with integer labels does."""

    seed: int

    @classmethod
    def draw(cls, draws):
        return cls(draws.randrange(100))

    def __call__(self, dims, x):
        shape = [1 if dim == dims.channel else size for dim, size in enumerate(x.shape)]
        labels = np.random.default_rng(self.seed).integers(x.shape[dims.channel], size=shape)
        return jnp.take_along_axis(x, labels, dims.channel)


LAYERS = {layer.__name__.lower(): layer for layer in Layer.__subclasses__()}


def draw_layer(kind, draws):
    """Draws a layer of this kind, or of any kind for None."""
    return LAYERS[kind or draws.choice([*LAYERS, "conv", "conv", "conv", "pool", "pad"])].draw(
        draws
    )
