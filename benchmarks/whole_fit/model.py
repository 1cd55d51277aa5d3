"""The MLP and its loss in plain Flax."""

import jax
import optax
from flax import nnx

from benchmarks.whole_fit.problem import CLASSES, FEATURES, LAYERS, WIDTH, Rows


class MLP(nnx.Module):
    def __init__(self) -> None:
        rngs, inputs = nnx.Rngs(0), [FEATURES] + [WIDTH] * (LAYERS - 1)
        self.layers = nnx.List([nnx.Linear(size, WIDTH, rngs=rngs) for size in inputs])
        self.head = nnx.Linear(WIDTH, CLASSES, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        for layer in self.layers:
            x = nnx.relu(layer(x))
        return self.head(x)


def loss_fn(model: MLP, batch: Rows) -> tuple[jax.Array, dict[str, jax.Array]]:
    x, y = batch
    logits = model(x)
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()
    return loss, {"accuracy": (logits.argmax(-1) == y).mean()}
