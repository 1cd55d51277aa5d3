"""The models, losses and optimizers of both tasks, in plain Flax and Optax."""

import jax
import jax.numpy as jnp
import optax
from flax import nnx

from benchmarks.time_to_loss.images import MOMENTUM, ImageTask
from benchmarks.time_to_loss.task import Batch
from benchmarks.time_to_loss.text import PADDING, VOCABULARY, WEIGHT_DECAY, TextTask


class MLP(nnx.Module):
    def __init__(self, task: ImageTask, rngs: nnx.Rngs) -> None:
        self.layers = nnx.List([nnx.Linear(*shape, rngs=rngs) for shape in task.layers])

    def __call__(self, x: jax.Array) -> jax.Array:
        for layer in self.layers[:-1]:
            x = nnx.relu(layer(x))
        return self.layers[-1](x)


def image_loss(model: MLP, batch: Batch) -> jax.Array:
    images, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(model(images), labels).mean()


def sgd(schedule: optax.Schedule) -> optax.GradientTransformation:
    return optax.sgd(schedule, MOMENTUM)


class Block(nnx.Module):
    def __init__(self, task: TextTask, rngs: nnx.Rngs) -> None:
        self.norm1 = nnx.LayerNorm(task.width, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(task.num_heads, task.width, decode=False, rngs=rngs)
        self.norm2 = nnx.LayerNorm(task.width, rngs=rngs)
        self.linear1 = nnx.Linear(task.width, 4 * task.width, rngs=rngs)
        self.linear2 = nnx.Linear(4 * task.width, task.width, rngs=rngs)

    def __call__(self, x: jax.Array, mask: jax.Array) -> jax.Array:
        x = x + self.attention(self.norm1(x), mask=mask)
        return x + self.linear2(nnx.relu(self.linear1(self.norm2(x))))


class Transformer(nnx.Module):
    def __init__(self, task: TextTask, rngs: nnx.Rngs) -> None:
        self.tokens = nnx.Embed(VOCABULARY, task.width, rngs=rngs)
        self.positions = nnx.Embed(task.length, task.width, rngs=rngs)
        self.blocks = nnx.List([Block(task, rngs) for _ in range(task.num_layers)])
        self.norm = nnx.LayerNorm(task.width, rngs=rngs)
        self.head = nnx.Linear(task.width, VOCABULARY, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        is_text = tokens != PADDING
        mask = nnx.combine_masks(
            nnx.make_causal_mask(tokens), nnx.make_attention_mask(is_text, is_text)
        )
        x = self.tokens(tokens) + self.positions(jnp.arange(tokens.shape[1]))
        for block in self.blocks:
            x = block(x, mask)
        return self.head(self.norm(x))


def text_loss(model: Transformer, batch: Batch) -> jax.Array:
    tokens, targets = batch
    losses = optax.softmax_cross_entropy_with_integer_labels(model(tokens), targets)
    is_text = targets != PADDING
    return (losses * is_text).sum() / is_text.sum()


def adamw(schedule: optax.Schedule) -> optax.GradientTransformation:
    return optax.adamw(schedule, weight_decay=WEIGHT_DECAY)


PROGRAMS = {ImageTask: (MLP, image_loss, sgd), TextTask: (Transformer, text_loss, adamw)}
"""The model, the loss and the optimizer of each task."""
