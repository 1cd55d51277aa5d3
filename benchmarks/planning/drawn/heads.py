"""The last layer of a drawn program, which returns the loss, and the targets that it needs."""

import jax
import jax.numpy as jnp
import optax

from benchmarks.planning.drawn.blocks import Layer, Site, linear
from benchmarks.zoo.model import Data, weight
from jdml._typing import PyTree

NUM_REGRESSED = 3


def cross_entropy(site: Site, num_classes: int) -> tuple[Layer, Data]:
    """Classifies each position."""

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        return _mean_cross_entropy(x @ w, batch["targets"])

    layer = linear(site, num_classes)
    layer = layer._replace(apply=apply, shape=(), saved_bytes=2 * layer.saved_bytes)
    return layer, Data(site.shape[:-1], num_classes)


def regression(site: Site) -> tuple[Layer, Data]:
    """Predicts a short vector for each position."""

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        return jnp.mean(((x @ w).astype(jnp.float32) - batch["targets"]) ** 2)

    layer = linear(site, NUM_REGRESSED)
    return layer._replace(apply=apply, shape=()), Data(layer.shape)


def pooled_classifier(site: Site, num_classes: int, num_examples: int) -> tuple[Layer, Data]:
    """Classifies each example by the mean of its positions or nodes."""

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        if "graph_ids" in batch:
            sums = jax.ops.segment_sum(x, batch["graph_ids"], num_examples)
            pooled = sums * (num_examples / len(x))
        else:
            pooled = x.mean(tuple(range(1, x.ndim - 1)))
        return _mean_cross_entropy(pooled @ w, batch["targets"])

    layer = Layer(weight((site.width, num_classes)), apply, (), 0)
    return layer, Data((num_examples,), num_classes)


def _mean_cross_entropy(logits: jax.Array, labels: jax.Array) -> jax.Array:
    logits = logits.astype(jnp.float32)
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()
