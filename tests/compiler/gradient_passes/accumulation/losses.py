"""Losses for one device, by what micro-batches can do with them.

Batch, time and width have one size, so that no rule can tell the samples by their number.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jdml.models.attention import dot_product_attention
from jdml.train import with_count

N = 8
_random = np.random.default_rng(0)
PARAMS = {"w": np.float32(_random.normal(size=(2, N, N)) / 3), "heat": np.float32(2)}
BATCH = {
    "x": np.float32(_random.normal(size=(N, N, N))),
    "label": _random.integers(N, size=N, dtype=np.int32),
    "mask": np.arange(N) < _random.integers(N, size=(N, 1)),
}


def net(p, x, layer=jnp.tanh):
    return jax.lax.scan(lambda x, w: (x + layer(x @ w), None), x, p["w"])[0]


def mean(p, x, layer=jnp.tanh):
    return jnp.mean(net(p, x, layer) ** 2)


def dropout(x, key):
    return x * jax.random.bernoulli(key, 0.8, x.shape)


def numbered(x):
    return x * jnp.arange(len(x), dtype=x.dtype)[:, None, None] / len(x)


def with_gradient(function):
    identity = jax.custom_vjp(lambda x: x)
    identity.defvjp(lambda x: (x, None), lambda _, gradient: (function(gradient),))
    return identity


def masked(p, b, key):
    errors = (net(p, b["x"]) ** 2).mean(-1)
    loss = jnp.where(b["mask"], errors, 0).sum() / b["mask"].sum(dtype="f4")
    return loss + errors[:, 0].mean(), with_count({}, b["mask"].sum())


def classifier(p, b, key):
    logits = jax.nn.log_softmax(net(p, b["x"], lambda x: dropout(jax.nn.relu(x), key)).mean(1))
    losses = -logits[jnp.arange(len(logits)), b["label"]]
    confusion = jnp.zeros((N, N), int).at[b["label"], logits.argmax(1)].add(1)
    metrics = {"perplexity": jnp.exp(losses.mean()), "best": logits.max(), "spread": losses.std()}
    return losses.mean(), metrics | {"rows": losses, "confusion": confusion}


def tokens(p, b, key):
    ids = b["x"].argmax(-1).reshape(-1)
    logits = dropout(net(p, p["w"][0][ids]), key) @ p["w"][0].T
    return optax.softmax_cross_entropy_with_integer_labels(logits, ids).mean()


def views(p, b, key):
    first, second = jnp.split(net(p, dropout(jnp.concatenate([b["x"], b["x"]]), key)), 2)
    return jnp.mean((first - second) ** 2)


def own_keys(p, b, key):
    def one(x, own, number):
        return mean(p, dropout(dropout(x, own), jax.random.fold_in(key, number)))

    size = len(b["x"])
    return jax.vmap(one)(b["x"], jax.random.split(key, size), jnp.arange(size)).mean()


def recurrent(p, b, key):
    def cell(carry, x):
        state = jnp.tanh(carry[0] @ p["w"][0] + x @ p["w"][1])
        return (state, carry[1] + jnp.mean(state**2) + p["heat"]), state

    start = jnp.zeros((len(b["x"]), N), "f4"), np.float32(1)
    (_, total), states = jax.lax.scan(cell, start, b["x"].swapaxes(0, 1))
    return total + mean(p, states.reshape(-1, N))


def convolutional(p, b, key):
    x = jax.lax.conv(b["x"], p["w"].T, (1,), "SAME")
    x = jax.lax.reduce_window(x, -np.inf, jax.lax.max, (1, 1, 2), (1, 1, 2), "VALID")
    x = jax.lax.conv_general_dilated(x, p["w"].T[:, :1], (1,), "SAME", feature_group_count=N)
    return jnp.mean(x**2)


def contrastive(p, b, key):
    scores = p["heat"] * net(p, b["x"]).mean(1) @ net(p, dropout(b["x"], key)).mean(1).T
    return optax.softmax_cross_entropy_with_integer_labels(scores, jnp.arange(len(scores))).mean()


def of_layer(layer):
    return lambda p, b, key: mean(p, b["x"], layer)


def linear_in_mean(p, b, key):
    features = net(p, b["x"]).mean(0)[np.array([2, 0, 2])].at[0].set(1.0) ** 1
    solved = jax.scipy.linalg.solve_triangular(np.tri(3, dtype="float32").T, features)
    return (solved * np.arange(N)).mean() + jnp.fft.fft(features[1]).real[1]


checkpointed = jax.checkpoint(numbered)  # Its calls share one body.

ONE_PASS = {
    "linear in a mean": linear_in_mean,
    "mean": of_layer(jnp.tanh),
    "sum": lambda p, b, key: net(p, b["x"]).sum(),
    "penalty": lambda p, b, key: mean(p, b["x"]) + jnp.sum(p["w"] ** 2) / len(b["x"]),
    "mixup": lambda p, b, key: mean(p, b["x"] + b["x"][::-1] + jnp.roll(b["x"], 1, 0)),
    "generator": lambda p, b, key: mean(p, jax.random.normal(key, (N, 3, N))) - mean(p, b["x"]),
    "row numbers": of_layer(checkpointed),
    "row numbers in a gradient": of_layer(with_gradient(numbered)),
    "branch": lambda p, b, key: mean(
        p, b["x"], lambda x: jax.lax.cond(p["heat"] > 0, numbered, jnp.sin, x)
    ),
    "map": lambda p, b, key: jax.lax.map(lambda x: mean(p, x), b["x"]).mean(),
    "attention": of_layer(lambda x: dot_product_attention(*[x[:, :, None]] * 3)[:, :, 0]),
    "equal checkpoints": of_layer(lambda x: checkpointed(jnp.sin(checkpointed(checkpointed(x))))),
    "checkpointed count": jax.checkpoint(masked),
    **{
        f.__name__: f
        for f in (masked, classifier, tokens, views, own_keys, recurrent, convolutional)
    },
}
TWO_PASSES = {
    "root": lambda p, b, key: jnp.sqrt(mean(p, b["x"])),
    "hardest": lambda p, b, key: jnp.sort((net(p, b["x"]) ** 2).mean((1, 2)))[-3:].mean(),
    "contrastive": contrastive,
}
AVERAGED = {
    "BatchNorm": of_layer(lambda x: jnp.tanh(x - x.mean(0))),
    "flip": of_layer(lambda x: x[::-1]),
    "clipped gradient": of_layer(with_gradient(lambda g: g / jnp.linalg.norm(g))),
}


def with_metrics(loss_fn):
    def paired(*arguments):
        results = loss_fn(*arguments)
        return results if isinstance(results, tuple) else (results, {})

    return paired


def assert_close(found, wanted):
    """Micro-batches add the same float32 terms in another order."""

    def compare(a, b):
        a, b = np.asarray(a, float), np.asarray(b, float)
        np.testing.assert_allclose(a, b, atol=2e-5 * max(np.abs(b).max(), 0.1), strict=True)

    jax.tree.map(compare, found, wanted)
