"""Small convolutional networks for one device, each with the shape of its batch."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from jdml.models.attention import dot_product_attention

WIDTH = 8


class Network(nnx.Module):
    """Applies ``body(layers, x)`` between two convolutions."""

    def __init__(self, rank, make_layers, body):
        rngs = nnx.Rngs(0)
        self.first = nnx.Conv(3, WIDTH, (3,) * rank, rngs=rngs)
        self.layers = nnx.List(make_layers(rngs))
        self.last = nnx.Conv(WIDTH, 3, (3,) * rank, rngs=rngs)
        self.body = body

    def __call__(self, x):
        return self.last(self.body(self.layers, jnp.tanh(self.first(x))))


def conv(rngs, *window, inputs=WIDTH, **options):
    return nnx.Conv(inputs, WIDTH, window, rngs=rngs, **options)


def transposed(rngs, *window):
    return nnx.ConvTranspose(WIDTH, WIDTH, window, (2,) * len(window), rngs=rngs)


def in_sequence(layers, x):
    for layer in layers:
        x = jnp.tanh(layer(x))
    return x


def unet_layers(rngs):
    norms = nnx.BatchNorm(WIDTH, rngs=rngs), nnx.GroupNorm(WIDTH, 2, rngs=rngs)
    convolutions = conv(rngs, 3, 3), transposed(rngs, 2, 2), conv(rngs, 3, 3, inputs=2 * WIDTH)
    return [*norms, nnx.Dropout(0.2, rngs=rngs), *convolutions]


def unet(layers, x):
    batch_norm, group_norm, dropout, middle, up, merge = layers
    y = up(dropout(group_norm(middle(nnx.max_pool(batch_norm(x), (2, 2), (2, 2))))))
    return merge(jnp.concatenate([x, y], axis=-1))


def resizing(method):
    def body(layers, x):
        small = layers[0](nnx.avg_pool(x, (2, 2), (2, 2)))
        return x + jax.image.resize(small, x.shape, method)

    return body


def cropping(layers, x):
    down, up = layers
    return x + up(jnp.tanh(down(x)))[:, : x.shape[1]]


def channels_first(layers, x):
    """Convolves in NCHW, and normalizes the groups as flat vectors."""
    x = x.transpose(0, 3, 1, 2)
    x = jax.lax.conv(x, layers[0].kernel[...].transpose(3, 2, 0, 1), (1, 1), "SAME")
    x = jax.nn.standardize(x.reshape(len(x), 4, -1)).reshape(x.shape)
    return x.transpose(0, 2, 3, 1)


def bottleneck(layers, x):
    small = nnx.avg_pool(x, (2, 2), (2, 2))
    attended = layers[0](small.reshape(len(x), -1, WIDTH)).reshape(small.shape)
    return x + attended.repeat(2, axis=1).repeat(2, axis=2)


def fused_attention(within_rows):
    def body(layers, x):
        small = layers[0](nnx.max_pool(x, (2, 2), (2, 2)))
        leading = small.shape[:2] if within_rows else small.shape[:1]
        heads = small.reshape(*leading, -1, 4, WIDTH // 4)
        attended = dot_product_attention(heads, heads, heads).reshape(small.shape)
        return x + attended.repeat(2, axis=1).repeat(2, axis=2)

    return body


def spectral(layers, x):
    return jnp.fft.irfft2(0.5 * jnp.fft.rfft2(x, axes=(1, 2)), x.shape[1:3], axes=(1, 2))


def global_mean(layers, x):
    return x * jax.nn.sigmoid(in_sequence(layers, x).mean((1, 2), keepdims=True))


def scanned(layers, x):
    return jax.lax.scan(lambda x, _: (jnp.tanh(layers[0](x)), None), x, length=2)[0]


def one_conv(rngs):
    return [conv(rngs, 3, 3)]


def wide_layers(rngs):
    """Has kernels that are large enough to be sharded."""
    widths = (WIDTH, 128, 128, WIDTH)
    return [nnx.Conv(*pair, (3, 3), rngs=rngs) for pair in itertools.pairwise(widths)]


# The spatial shape, the layers, and how they are applied.
NETWORKS = {
    "unet": ((32, 12), unet_layers, unet),
    "signal": (
        (128,),
        lambda rngs: [conv(rngs, 3, kernel_dilation=d, padding="CAUSAL") for d in (1, 4)],
        in_sequence,
    ),
    "volume": (
        (16, 6, 6),
        lambda rngs: [conv(rngs, 3, 3, 3, strides=2), transposed(rngs, 3, 3, 3)],
        in_sequence,
    ),
    "groups": (
        (32, 6),
        lambda rngs: [conv(rngs, 5, 5, feature_group_count=n) for n in (2, WIDTH)],
        in_sequence,
    ),
    "periodic": ((32, 6), lambda rngs: [conv(rngs, 3, 3, padding="CIRCULAR")], in_sequence),
    "uneven": (
        (61, 6),
        lambda rngs: [conv(rngs, 3, 3, strides=2), transposed(rngs, 2, 2)],
        cropping,
    ),
    "nearest": ((32, 6), one_conv, resizing("nearest")),
    "linear": ((32, 6), one_conv, resizing("linear")),
    "channels first": ((32, 6), one_conv, channels_first),
    "attention": (
        (32, 6),
        lambda rngs: [nnx.MultiHeadAttention(1, WIDTH, decode=False, rngs=rngs)],
        bottleneck,
    ),
    "fused attention": ((32, 6), one_conv, fused_attention(within_rows=False)),
    "attention within rows": ((32, 6), one_conv, fused_attention(within_rows=True)),
    "spectral": ((32, 6), lambda rngs: [], spectral),
    "few rows": ((16, 6), lambda rngs: [conv(rngs, 3, 3, strides=8)], global_mean),
    "scanned": ((32, 6), one_conv, scanned),
}


WIDE = (16, 4), wide_layers, in_sequence


def make_network(name, batch_size=2):
    """Returns a function that creates the model, and a batch."""
    shape, make_layers, body = WIDE if name == "wide" else NETWORKS[name]
    images = np.random.default_rng(0).standard_normal((batch_size, *shape, 3), np.float32)
    return lambda: Network(len(shape), make_layers, body), images


def loss_fn(model, images):
    return jnp.mean((model(images) - images) ** 2)


def make_step(value_and_grad):
    def step(model, optimizer, images):
        loss, gradients = value_and_grad(loss_fn)(model, images)
        optimizer.update(model, gradients)
        return loss

    return step


def with_optimizer(model, optimizer=None):
    return model, nnx.Optimizer(model, optimizer or optax.sgd(0.5), wrt=nnx.Param)


def train_on_one_device(create, images, num_steps=2):
    """Returns the model and the losses of a plain Flax loop."""
    model, optimizer = with_optimizer(create())
    step = nnx.jit(make_step(nnx.value_and_grad))
    return model, [step(model, optimizer, images) for _ in range(num_steps)]
