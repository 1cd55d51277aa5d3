"""Small Pallas kernels, and a model that calls them."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import pallas as pl


def normalize(x, scale):
    return x * jax.lax.rsqrt((x * x).mean(-1, keepdims=True) + 1) * scale


def norm_kernel(interpret, rows=8, is_reversed=False):
    """``normalize`` in blocks of rows. Reversing their order hides that they are independent."""

    def forward_body(x, scale, y):
        y[...] = normalize(x[...], scale[...])

    def backward_body(x, scale, dy, dx, dscale):
        dx[...], dscale[...] = jax.vjp(normalize, x[...], scale[...])[1](dy[...])

    def call(x, scale, dy=None):
        count, width = len(x) // rows, x.shape[1]
        block = pl.BlockSpec((rows, width), lambda i: (count - 1 - i if is_reversed else i, 0))
        shared = pl.BlockSpec((1, width), lambda i: (0, 0))
        kernel = functools.partial(pl.pallas_call, grid=(count,), interpret=interpret)
        like_x = jax.ShapeDtypeStruct(x.shape, x.dtype)
        if dy is None:
            return kernel(forward_body, like_x, in_specs=[block, shared], out_specs=block)(x, scale)
        dx, dscale = kernel(
            backward_body,
            [like_x, jax.ShapeDtypeStruct((count, 1, width), x.dtype)],
            in_specs=[block, shared, block],
            out_specs=[block, pl.BlockSpec((None, 1, width), lambda i: (i, 0, 0))],
        )(x, scale, dy)
        return dx, dscale.sum(0)

    norm = jax.custom_vjp(lambda x, scale: call(x, scale))
    norm.defvjp(lambda *args: (call(*args), args), lambda args, dy: call(*args, dy))
    return norm


def loss_with(norm):
    """A loss that calls ``norm`` under scan and checkpoint. Averaged micro-batches change it."""

    @jax.checkpoint
    def layer(x, weights):
        tokens = (x @ weights["matrix"]).reshape(-1, x.shape[-1])
        return x + norm(tokens, weights["scale"]).reshape(x.shape), None

    def loss_fn(weights, x):
        return jnp.log(jnp.square(jax.lax.scan(layer, x, weights)[0]).mean())

    return loss_fn


def weights_and_batch(examples=8):
    normal = functools.partial(np.random.default_rng(0).standard_normal, dtype="f")
    weights = {"matrix": normal((2, 128, 128)) / 11, "scale": normal((2, 1, 128))}
    return weights, normal((examples, 8, 128))
