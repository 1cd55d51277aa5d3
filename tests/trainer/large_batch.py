"""A batch that fits the memory of two devices only in micro-batches, and losses of it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.console import Console

import jdml

RANDOM = np.random.default_rng(0)
WEIGHTS = [RANDOM.standard_normal(shape, np.float32) / 16 for shape in ((4, 256), (256, 4))]
X = RANDOM.standard_normal((128, 32, 4), np.float32)  # its hidden units take 4.2 MB
SGD = optax.sgd(0.1, momentum=0.9)
MEMORY = 1.5e6


def forward(weights, x):
    return jnp.tanh(x @ weights[0]) @ weights[1]


def masked_mean(weights, x):
    return jnp.sum(forward(weights, x) ** 2 * (x > 1)) / jnp.sum(x > 1)


def contrastive(weights, x):
    scores = forward(weights, x).sum(1) @ x[:, 0].T
    return -jnp.diag(jax.nn.log_softmax(scores)).mean()


def normalizing(weights, x):
    for _ in range(3):
        x = jax.nn.standardize(forward(weights, x), 0)
    return jnp.mean(x**4)


def make(loss_fn, tx=SGD, **options):
    options = {"memory": MEMORY, "devices": jax.devices()[:2]} | options
    return jdml.Trainer(WEIGHTS, loss_fn, tx, X, console=Console(quiet=True), **options)
