"""Language models without layers, methods for two workers, and the bytes of their compiled steps.

A device has few tokens and the vocabulary is large, so the logits are split by the vocabulary.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from rich.console import Console

import jdml
from jdml.aggregate import consensus_admm, mean_gradients, parameter_server
from jdml.communicate.codecs import int8
from jdml.sharding import bytes_per_axis, collectives

SCALARS = 64
"""Bytes for the loss and the other metrics."""

cross_entropy = optax.softmax_cross_entropy_with_integer_labels


def labels(weights, hidden, targets):
    return cross_entropy(hidden @ weights["head"], targets)


def shifted(weights, hidden, targets):
    return cross_entropy((hidden @ weights["head"])[:, :-1], targets[:, 1:])


def tied(weights, hidden, targets):
    return labels(weights, hidden, targets) + cross_entropy(hidden @ weights["table"].T, targets)


def scanned(weights, hidden, targets):
    return jax.lax.map(lambda x: labels(weights, *x), (hidden.swapaxes(0, 1), targets.T))


def overwritten(weights, hidden, targets):
    def of_row(logits, start):
        return jax.lax.dynamic_update_slice_in_dim(logits, 2 * logits[:2], start, 0)

    return jax.vmap(of_row)(hidden @ weights["head"], targets[:, 0]) ** 2


def largest(weights, hidden, targets):
    return jax.lax.top_k(hidden @ weights["head"], 4)[0] ** 2


SGD = optax.sgd(0.1)
ADMM = consensus_admm(SGD, "data", every=8)
METHODS = {
    "plain": (SGD, {}),
    "one loss": (optax.chain(mean_gradients("data"), SGD), {}),
    "int8": (optax.chain(mean_gradients("data", int8()), SGD), {}),
    "server": (parameter_server(SGD, "data"), {}),
    "own losses": (optax.chain(mean_gradients("data"), SGD), {"loss_per_part": True}),
    "admm": (ADMM, {}),
    "local steps": (ADMM, {"local_steps": True}),
}


def mean_of(loss, weights, batch):
    return loss(weights, jnp.tanh(weights["table"][batch["x"]]), batch["y"]).mean()


def trainer_of(loss, method, mesh, rows, length=8, width=128, vocabulary=1024, **options):
    def create():
        table, head = jax.random.normal(jax.random.key(0), (2, vocabulary, width))
        return {"table": table, "head": head.T / width**0.5}

    def loss_fn(weights, batch):
        return mean_of(loss, weights, batch)

    batch = dict.fromkeys("xy", jax.ShapeDtypeStruct((rows, length), "int32"))
    tx, of_method = METHODS[method]
    options |= of_method | {"mesh": mesh, "memory": math.inf, "console": Console(quiet=True)}
    return jdml.Trainer(create, loss_fn, tx, batch, **options)


class Sent(NamedTuple):
    """Bytes that a device sends: over ``data`` in every step and in a round, and in its worker."""

    always: int
    in_round: int
    inside: int


def sent_by(compiled, mesh):
    found = collectives(compiled, mesh)
    across = [x for x in found if "data" in x.axes]
    parts = (
        [x for x in across if not x.branches],
        [x for x in across if x.branches],
        [x for x in found if "data" not in x.axes],
    )
    return Sent(*(sum(bytes_per_axis(part).values()) for part in parts))


def assert_only_exchange(sent, method, shard_bytes):
    """In an all-reduce between two workers, a device sends its shard of the weights once."""
    exchange, others = sent.always, sent.in_round
    if METHODS[method][0] is ADMM:
        exchange, others = others, exchange
    metrics = SCALARS
    if method == "int8":  # a byte for each number, and four for the scale of 256 numbers
        shard_bytes = shard_bytes / 4 * (1 + 4 / 256)
        metrics = 256  # a payload that carries them is padded to whole lines of a block's bytes
    assert shard_bytes <= exchange <= shard_bytes + metrics
    assert others <= SCALARS
