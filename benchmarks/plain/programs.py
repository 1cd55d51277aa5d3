"""One small program for each kind of step on which a planner can lose to data parallelism."""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp

from benchmarks.zoo import ZOO, Model, layers
from benchmarks.zoo.layers import cross_entropy, norm
from benchmarks.zoo.model import Data, Pin, assemble, weight
from benchmarks.zoo.sparse import graph_network
from jdml._typing import PyTree


def switched_experts() -> Model:
    """Each token calls its expert through ``lax.switch``.

    Under ``vmap`` the trace has a copy of each expert per token, which XLA never stores.
    """
    width, num_experts = 1024, 2
    weights = {
        "router": weight((width, num_experts)),
        "experts": [layers.mlp_weights(width)] * num_experts,
    }

    def loss(w: PyTree, tokens: jax.Array, pin: Pin) -> jax.Array:
        experts = [functools.partial(layers.mlp, expert, pin=pin) for expert in w["experts"]]

        def route(token: jax.Array) -> jax.Array:
            gates = jax.nn.softmax(token @ w["router"])
            return gates.max() * jax.lax.switch(gates.argmax(), experts, token)

        return jnp.mean(jax.vmap(route)(tokens.reshape(-1, width)) ** 2)

    return assemble(loss, weights, Data((32, 2048, width)), large=True)


def two_towers() -> Model:
    """Two scans over recomputed layers under a contrastive loss, which fill most of the memory.

    Micro-batches would need a second forward pass. The text tower also returns logits for its
    vocabulary, which the loss does not read.
    """
    pairs, width, vocabulary = 14336, 768, 32000
    weights = {
        "patches": weight((width, width)),
        "image": layers.scanned_weights(width, 12),
        "embed": layers.table_weights(vocabulary, width),
        "text": layers.scanned_weights(width, 12),
    }

    def encode_texts(w: PyTree, tokens: jax.Array, pin: Pin) -> tuple[jax.Array, jax.Array]:
        x = layers.scanned(w["text"], w["embed"][tokens], pin)
        return norm(x[:, -1]), x @ w["embed"].T

    def loss(w: PyTree, batch: PyTree, pin: Pin) -> jax.Array:
        images = norm(layers.scanned(w["image"], batch["patches"] @ w["patches"], pin).mean(1))
        texts, _ = encode_texts(w, batch["texts"], pin)
        return cross_entropy(images @ texts.T / width, jnp.arange(pairs))

    data = {"patches": Data((pairs, 196, width)), "texts": Data((pairs, 64), vocabulary)}
    return assemble(loss, weights, data, large=True)


def next_token(sequences: int, length: int, vocabulary: int) -> Model:
    """An MLP between a tied embedding table and its logits."""
    width = 768
    weights = {"embed": layers.table_weights(vocabulary, width), "mlp": layers.mlp_weights(width)}

    def loss(w: PyTree, tokens: jax.Array, pin: Pin) -> jax.Array:
        x = w["embed"][tokens[:, :-1]]
        x += layers.mlp(w["mlp"], norm(x), pin)
        return cross_entropy(norm(x) @ w["embed"].T, tokens[:, 1:])

    return assemble(loss, weights, Data((sequences, length + 1), vocabulary), large=True)


def few_tokens() -> Model:
    """A deep scan over few tokens, in which the latency of the collectives decides the mesh."""
    width = 1024

    def loss(w: PyTree, x: jax.Array, pin: Pin) -> jax.Array:
        return jnp.mean(layers.scanned(w, x, pin) ** 2)

    return assemble(loss, layers.scanned_weights(width, 24), Data((32, 256, width)), large=True)


PROGRAMS: dict[str, Callable[[], Model]] = {
    "switched_experts": switched_experts,
    "two_towers": two_towers,
    "odd_nodes": lambda: graph_network(2**16 + 1, 2**17, large=True),
    "odd_edges": lambda: graph_network(2**16, 2**17 + 1, large=True),
    "odd_batch": lambda: next_token(63, 512, 32000),
    "odd_vocabulary": lambda: next_token(64, 512, 50257),
    "few_tokens": few_tokens,
    "convolutions": lambda: ZOO["resnet"](large=True),
    "recurrence": lambda: ZOO["gru"](large=True),
    "large_table": lambda: ZOO["recommender"](large=True),
}
