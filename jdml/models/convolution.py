"""A small convolutional network for images: convolutions, one hidden layer, a linear head.

The logical names of the channels alternate from layer to layer, ``embed``, ``mlp``, ``embed``, …,
so that the presets of ``jdml.sharding`` shard it like a transformer. Activations have no sharding
constraints: the model works without ``use_rules``, and XLA's partitioner derives their layout from
the parameters.
"""

import math
from dataclasses import dataclass
from itertools import pairwise

import jax
import jax.numpy as jnp
from flax import nnx

from jdml._checks import check_int
from jdml.models.transformer.layers import Dense, check_floats, param, truncated_normal

_KERNEL = 3


@dataclass(frozen=True)
class ConvNetConfig:
    """The shape of a :class:`ConvNet`; the defaults fit 8 × 8 gray images and have 38,282 weights.

    Args:
      height: height of an image in pixels.
      width: width of an image in pixels.
      channels: number of channels of an image.
      widths: number of channels after each convolution; every convolution except the first halves
        the image.
      hidden: width of the hidden layer.
      num_classes: number of logits.
    """

    height: int = 8
    width: int = 8
    channels: int = 1
    widths: tuple[int, ...] = (16, 32)
    hidden: int = 64
    num_classes: int = 10

    def __post_init__(self) -> None:
        sizes = {k: v for k, v in vars(self).items() if k != "widths"}
        sizes |= {f"widths[{i}]": n for i, n in enumerate(self.widths)}
        for name, size in sizes.items():
            check_int("ConvNetConfig", name, size)
        if not self.widths:
            raise ValueError("ConvNetConfig(widths=()): expected at least one convolution.")

    @property
    def last_image(self) -> tuple[int, int]:
        """Height and width after the last convolution."""
        shrink = 2 ** (len(self.widths) - 1)
        return -(-self.height // shrink), -(-self.width // shrink)

    @property
    def num_params(self) -> int:
        """Number of weights and biases."""
        layers = [_KERNEL**2 * a * b + b for a, b in pairwise((self.channels, *self.widths))]
        flat = math.prod(self.last_image) * self.widths[-1]
        return sum(layers) + (flat + 1) * self.hidden + (self.hidden + 1) * self.num_classes


class Convolution(nnx.Module):
    """``relu(x * kernel + bias)``, 3 × 3, same padding.

    Parameters: ``kernel`` f32 [3, 3, inputs, outputs], ``bias`` f32 [outputs].

    Args:
      inputs: channels of ``x``.
      outputs: channels of the result.
      names: logical names of the two.
      stride: pixels from one result to the next.
      key: typed key.
    """

    def __init__(
        self,
        inputs: int,
        outputs: int,
        names: tuple[str | None, str | None],
        stride: int,
        key: jax.Array,
    ):
        self.stride = stride
        shape = (_KERNEL, _KERNEL, inputs, outputs)
        std = math.sqrt(2 / math.prod(shape[:3]))
        self.kernel = param(truncated_normal(key, shape, std), (None, None, *names))
        self.bias = param(jnp.zeros((outputs,), jnp.float32), names[1:])

    def __call__(self, x: jax.Array) -> jax.Array:
        """``x`` [batch, height, width, inputs] → [batch, height / stride, …, outputs]."""
        x = jax.lax.conv_general_dilated(
            x,
            self.kernel[...],
            window_strides=(self.stride, self.stride),
            padding="SAME",
            dimension_numbers=("NHWC", "HWIO", "NHWC"),
        )
        return jax.nn.relu(x + self.bias[...])


class ConvNet(nnx.Module):
    """Convolutions with ReLU, a hidden layer with ReLU, logits.

    Parameters, with the names of their dims (channels' names alternate)::

        convolutions.i.kernel  [3, 3, widths[i-1], widths[i]]  (None, None, "embed", "mlp")
        hidden.kernel          [height', width', widths[-1], hidden]
        head.kernel            [hidden, num_classes]           the last dim is not named
        and a bias of each layer's outputs

    Args:
      config: the shape.
      rngs: stream ``params``. Kernels are truncated normals with standard deviation
        ``sqrt(2 / fan in)``, and ``sqrt(1 / fan in)`` for the head (He et al., "Delving Deep into
        Rectifiers", 2015). Biases are 0.
    """

    def __init__(self, config: ConvNetConfig, *, rngs: nnx.Rngs):
        self.config = config
        channels = (config.channels, *config.widths)
        # The logical names of the image's channels, each convolution's output, and the hidden
        # layer.
        names = (None, *("embed" if i % 2 == 0 else "mlp" for i in range(len(channels))))
        self.convolutions = nnx.List(
            Convolution(a, b, (names[i], names[i + 1]), 1 if i == 0 else 2, rngs.params())
            for i, (a, b) in enumerate(pairwise(channels))
        )
        inner, outer = names[len(channels) - 1], names[len(channels)]
        image, hidden = (*config.last_image, channels[-1]), (config.hidden,)
        dims, classes = (None, None, inner, outer), (config.num_classes,)
        self.hidden = Dense(image, hidden, dims, rngs.params(), bias=True, scale=math.sqrt(2))
        self.head = Dense(hidden, classes, (outer, None), rngs.params(), bias=True)

    def __call__(self, images: jax.Array) -> jax.Array:
        """Logits.

        Args:
          images: floats [batch, height, width, channels].

        Returns:
          float32 [batch, num_classes].

        Raises:
          ValueError: images of another shape, or not floating.
        """
        c = self.config
        check_floats("images", images, "batch", c.height, c.width, c.channels)
        x = images.astype(jnp.float32)
        for convolution in self.convolutions:
            x = convolution(x)
        return self.head(jax.nn.relu(self.hidden(x)))
