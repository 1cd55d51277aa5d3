"""Three convolutional models of large examples, written for one device.

Each calls ``pin`` on the result of every convolution. It is the identity for jdml, and a sharding
constraint for the step that is sharded by hand.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import linen as nn

from jdml._typing import PyTree

Pin = Callable[[jax.Array], jax.Array]


def _identity(x: jax.Array) -> jax.Array:
    return x


class Residual(nn.Module):
    width: int
    pin: Pin

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        y = x
        for _ in range(2):
            y = self.pin(nn.Conv(self.width, (3, 3))(nn.silu(nn.GroupNorm(32)(y))))
        if x.shape[-1] != self.width:
            x = self.pin(nn.Conv(self.width, (1, 1))(x))
        return x + y


class Bottleneck(nn.Module):
    """Attention with one head over all pixels, between two residual blocks."""

    pin: Pin

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        batch_size, *_, width = x.shape
        x = Residual(width, self.pin)(x)
        pixels = nn.GroupNorm(32)(x).reshape(batch_size, -1, width)
        x += nn.MultiHeadDotProductAttention(num_heads=1)(pixels).reshape(x.shape)
        return Residual(width, self.pin)(x)


class Autoencoder(nn.Module):
    """A variational autoencoder for latent diffusion, which returns its loss."""

    pin: Pin = _identity
    widths: Sequence[int] = (128, 256, 512, 512)

    @nn.compact
    def __call__(self, batch: PyTree) -> jax.Array:
        pin = self.pin
        x = pin(nn.Conv(self.widths[0], (3, 3))(batch["images"]))
        for level, width in enumerate(self.widths):
            if level:
                x = pin(nn.Conv(x.shape[-1], (3, 3), strides=2)(x))
            x = Residual(width, pin)(x)
        mean, log_variance = jnp.split(pin(nn.Conv(8, (3, 3))(Bottleneck(pin)(x))), 2, axis=-1)
        noise = jax.random.normal(jax.random.key(0), mean.shape)
        x = pin(nn.Conv(self.widths[-1], (3, 3))(mean + jnp.exp(log_variance / 2) * noise))
        x = Bottleneck(pin)(x)
        for level, width in enumerate(reversed(self.widths)):
            if level:
                batch_size, rows, columns, channels = x.shape
                x = jax.image.resize(x, (batch_size, 2 * rows, 2 * columns, channels), "nearest")
                x = pin(nn.Conv(channels, (3, 3))(x))
            x = Residual(width, pin)(x)
        x = pin(nn.Conv(3, (3, 3))(nn.silu(nn.GroupNorm(32)(x))))
        divergence = jnp.mean(mean**2 + jnp.exp(log_variance) - log_variance - 1) / 2
        return jnp.abs(x - batch["images"]).mean() + 1e-3 * divergence


class VolumeUNet(nn.Module):
    """A 3-D U-Net with max pooling and transposed convolutions, which returns its loss."""

    pin: Pin = _identity
    widths: Sequence[int] = (32, 64, 128, 256, 320)

    def block(self, x: jax.Array, width: int) -> jax.Array:
        for _ in range(2):
            x = nn.leaky_relu(nn.GroupNorm(8)(self.pin(nn.Conv(width, (3, 3, 3))(x))))
        return x

    @nn.compact
    def __call__(self, batch: PyTree) -> jax.Array:
        x = batch["volumes"]
        skips = []
        for width in self.widths[:-1]:
            skips.append(self.block(x, width))
            x = nn.max_pool(skips[-1], (2, 2, 2), (2, 2, 2))
        x = self.block(x, self.widths[-1])
        for skip in reversed(skips):
            width = skip.shape[-1]
            x = self.pin(nn.ConvTranspose(width, (2, 2, 2), strides=(2, 2, 2))(x))
            x = self.block(jnp.concatenate([x, skip], axis=-1), width)
        logits = self.pin(nn.Conv(4, (1, 1, 1))(x))
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["labels"]).mean()


class Forecaster(nn.Module):
    """A U-Net of depthwise blocks on a global grid with periodic longitudes; returns its loss."""

    pin: Pin = _identity
    widths: Sequence[int] = (128, 256, 512)

    def convolve(self, x: jax.Array, width: int, size: int, **options: Any) -> jax.Array:
        margin = size // 2
        x = jnp.pad(x, ((0, 0), (0, 0), (margin, margin), (0, 0)), mode="wrap")
        padding = ((margin, margin), (0, 0))
        return self.pin(nn.Conv(width, (size, size), padding=padding, **options)(x))

    def block(self, x: jax.Array) -> jax.Array:
        width = x.shape[-1]
        for _ in range(2):
            y = nn.LayerNorm()(self.convolve(x, width, 7, feature_group_count=width))
            x += nn.Dense(width)(nn.gelu(nn.Dense(4 * width)(y)))
        return x

    @nn.compact
    def __call__(self, batch: PyTree) -> jax.Array:
        x = self.convolve(batch["now"], self.widths[0], 3)
        skips = []
        for width in self.widths[1:]:
            skips.append(self.block(x))
            x = self.convolve(skips[-1], width, 3, strides=2)
        x = self.block(x)
        for skip in reversed(skips):
            _, latitudes, _, width = skip.shape
            x = self.pin(nn.ConvTranspose(width, (2, 2), strides=(2, 2))(x))
            x = self.block(x[:, :latitudes] + skip)
        forecast = batch["now"] + self.convolve(x, batch["now"].shape[-1], 3)
        areas = jnp.cos(jnp.linspace(-jnp.pi / 2, jnp.pi / 2, forecast.shape[1]))
        return jnp.mean(areas[:, None, None] * (forecast - batch["next"]) ** 2)


class Program(NamedTuple):
    """A model's class, and the shapes of its batch."""

    make: Callable[..., nn.Module]
    batch: PyTree


_floats = functools.partial(jax.ShapeDtypeStruct, dtype=jnp.float32)

PROGRAMS = {
    "autoencoder": Program(Autoencoder, {"images": _floats((2, 1024, 1024, 3))}),
    "volume": Program(
        VolumeUNet,
        {
            "volumes": _floats((1, 256, 256, 256, 1)),
            "labels": jax.ShapeDtypeStruct((1, 256, 256, 256), jnp.int32),
        },
    ),
    "weather": Program(Forecaster, dict.fromkeys(("now", "next"), _floats((1, 721, 1440, 72)))),
}
