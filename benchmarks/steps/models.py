"""Small models, losses and batches. NumPy draws the weights, so that creating them is cheap."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from jdml import sharding

WIDTH = 128
HIDDEN = 512  # FSDP shards no smaller weights by default.
NUM_LAYERS = 4
TRACE_EVENT = "/benchmarks/steps/model_trace"  # Each trace of a model records it once.


def draw(seed: int, *shape: int) -> np.ndarray:
    return np.random.default_rng(seed).normal(size=shape).astype(np.float32)


def batch_at(number: int, rows: int) -> dict[str, np.ndarray]:
    x = draw(1000 + number, rows, WIDTH)
    return {"x": x, "y": np.sin(x[:, ::-1])}


def weights() -> dict:
    """Returns the weights of a residual MLP."""
    layers = []
    for index in range(NUM_LAYERS):
        up = 0.04 * draw(2 * index, WIDTH, HIDDEN)
        down = 0.04 * draw(2 * index + 1, HIDDEN, WIDTH)
        layers.append({"up": up, "down": down})
    return {"layers": layers, "head": 0.04 * draw(100, WIDTH, WIDTH)}


def stacked_weights() -> dict:
    params = weights()
    return params | {"layers": jax.tree.map(lambda *leaves: np.stack(leaves), *params["layers"])}


def block(layer, x):
    return x + jnp.tanh(x @ layer["up"]) @ layer["down"]


def head(params, x):
    jax.monitoring.record_event(TRACE_EVENT)
    return x @ params["head"]


def forward(params, x):
    for layer in params["layers"]:
        x = block(layer, x)
    return head(params, x)


def loss(params, batch):
    return jnp.mean((forward(params, batch["x"]) - batch["y"]) ** 2)


def keyed_loss(params, batch, key):
    """The loss in the form that ``make_step`` takes."""
    return loss(params, batch), {}


def scanned_loss(params, batch, key):
    x, _ = sharding.scan_layers(
        lambda x, layer, _: (block(layer, x), None), batch["x"], params["layers"]
    )
    return jnp.mean((head(params, x) - batch["y"]) ** 2), {}


def masked_loss(params, batch):
    """A mean whose count differs between the shards of a batch."""
    mask = batch["y"] > 0
    return jnp.sum(mask * (forward(params, batch["x"]) - batch["y"]) ** 2) / mask.sum()


def contrastive_loss(params, batch):
    """A loss that combines all examples of a batch."""
    logits = forward(params, batch["x"]) @ batch["y"].T / 8
    return optax.softmax_cross_entropy(logits, jnp.eye(len(logits))).mean()


class Network(nnx.Module):
    """An NNX model with batch statistics and a random stream."""

    def __init__(self):
        rngs = nnx.Rngs(0)
        self.up = nnx.Param(0.04 * jnp.asarray(draw(0, WIDTH, HIDDEN)))
        self.norm = nnx.BatchNorm(HIDDEN, momentum=0.9, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)
        self.down = nnx.Param(0.04 * jnp.asarray(draw(1, HIDDEN, WIDTH)))

    def __call__(self, x):
        jax.monitoring.record_event(TRACE_EVENT)
        return self.dropout(nnx.relu(self.norm(x @ self.up[...]))) @ self.down[...]


def network_loss(model, batch):
    return jnp.mean((model(batch["x"]) - batch["y"]) ** 2)
