"""Small losses over frames, windows, points and edges, and a step in either entry point."""

import io

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from rich.console import Console

import jdml
from jdml.sharding import to_host

WIDTH = 16
MESH = {"data": 2, "seq": 4}


def create():
    up, down = np.random.default_rng(0).standard_normal((2, WIDTH, WIDTH), np.float32) / 4
    return {"up": up, "down": down}


def draw(*shape):
    return np.random.default_rng(1).standard_normal((*shape, WIDTH), np.float32)


def mlp(weights, x):
    return jnp.tanh(x @ weights["up"]) @ weights["down"]


def attend(weights, x):
    scores = jnp.einsum("btd,bsd->bts", x @ weights["up"], x)
    return x + jax.nn.softmax(scores / WIDTH) @ (x @ weights["down"])


def frames(weights, clips):
    x = attend(weights, clips.reshape(-1, *clips.shape[2:]))
    return jnp.mean(x.reshape(clips.shape).mean((1, 2)) ** 2)


def windows(weights, images):
    count, height, width, _ = images.shape
    x = jnp.roll(mlp(weights, images), (-2, -2), (1, 2))
    x = x.reshape(count, height // 4, 4, width // 4, 4, WIDTH).swapaxes(2, 3)
    x = attend(weights, x.reshape(-1, 16, WIDTH)).reshape(x.shape)
    x = jnp.roll(x.swapaxes(2, 3).reshape(images.shape), (2, 2), (1, 2))
    return jnp.mean((x - images) ** 2)


def points(weights, clouds):
    """A padded point of zeros would give NaN, and would change the maximum and the statistics."""
    x = mlp(weights, clouds / jnp.linalg.norm(clouds, axis=-1, keepdims=True)) - 9
    x = (x - x.mean((0, 1))) / x.std((0, 1)) + x.max(1, keepdims=True)
    return jnp.mean(mlp(weights, x / 9) ** 2)


def pooled(weights, images):
    x = nnx.avg_pool(mlp(weights, images), (2, 3), strides=(2, 3))
    return jnp.mean(mlp(weights, x) ** 2)


def edges(weights, graphs):
    def pass_messages(nodes, senders, receivers):
        return jax.ops.segment_sum(mlp(weights, nodes[senders]), receivers, len(nodes))

    return jnp.mean(jax.vmap(pass_messages)(*graphs) ** 2) / 100


def draw_graphs(count, num_edges):
    return draw(count, 6), *np.random.default_rng(2).integers(6, size=(2, count, num_edges))


# The loss, a batch, and what `seq` shards.
CASES = {
    "frames": (frames, draw(2, 8, 32), "dim 1 of the batch's float32[2, 8, 32, 16], 2 "),
    "windows": (windows, draw(2, 32, 8), "dim 1 of the batch's float32[2, 32, 8, 16], 8 "),
    "points": (points, draw(2, 64), "dim 1 of the batch's float32[2, 64, 16], 16 "),
    "edges": (edges, draw_graphs(2, 256), "dim 1 of the batch's int32[2, 256], 64 "),
    "61 points": (points, draw(2, 61), "float32[2, 61, 16], up to 16 "),
    "7 clouds of 61": (points, draw(7, 61), "float32[7, 61, 16], up to 16 "),
    "15 frames": (frames, draw(2, 15, 7), "float32[2, 15, 7, 16], up to 4 "),
    "pooled rows": (pooled, draw(2, 32, 7), "dim 1 of the batch's float32[2, 32, 7, 16], 8 "),
    "45 pooled rows": (pooled, draw(2, 45, 7), "float32[2, 45, 7, 16], up to 12 "),
    "253 edges": (edges, draw_graphs(2, 253), "int32[2, 253], up to 64 "),
}


def make_step(loss_fn, grad):
    return lambda weights, batch: jax.tree.map(jnp.subtract, weights, grad(loss_fn)(weights, batch))


def train(way, loss_fn, batch, **options):
    """Returns the weights after a step, the compiled step, and the report."""
    options["console"] = Console(file=io.StringIO(), width=400)
    if way == "trainer":
        trainer = jdml.Trainer(create, loss_fn, optax.sgd(1.0), batch, **options)
        trainer.step(batch)
        return to_host(trainer.model), trainer.lower().compile(), str(trainer.explain())
    step = jdml.jit(make_step(loss_fn, jdml.grad), **options)
    weights = to_host(step(create(), batch))
    return weights, step.lower(create(), batch).compile(), str(step.explain(create(), batch))


def assert_is_one_step(weights, loss_fn, batch, atol=1e-5):
    """Returns the step that is compiled for one device."""
    alone = jax.jit(make_step(loss_fn, jax.grad)).lower(create(), batch).compile()
    for name, expected in alone(create(), batch).items():
        np.testing.assert_allclose(weights[name], expected, atol=atol, equal_nan=False)
    return alone
