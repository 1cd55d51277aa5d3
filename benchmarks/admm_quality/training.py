"""Data, inner optimizers, and a training run whose workers ``jax.vmap`` simulates on one device."""

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

from benchmarks.admm_quality.models import MODELS, NOISE_FREE, Regressor
from benchmarks.time_to_loss.images import _read
from benchmarks.time_to_loss.task import Batch
from jdml.aggregate import average_params, consensus_admm

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
BATCH = 16
"""Samples per worker and step."""

OPTIMIZERS = {
    "SGD": (optax.sgd, 0.2),
    "SGD, momentum": (functools.partial(optax.sgd, momentum=0.9), 0.05),
    "AdamW": (optax.adamw, 0.01),
    "Adafactor": (optax.adafactor, 0.03),
    "schedule-free": (
        lambda rate: optax.contrib.schedule_free(optax.adamw(rate, b1=0), rate),
        0.02,
    ),
}
"""Each with its usual peak learning rate.

Schedule-free AdamW is evaluated at the weights that it trains, which a ``Trainer`` returns.
"""


class Setting(NamedTuple):
    """What can change without a new compilation.

    Attributes:
      steps: The length of the run; the learning rate rises during the first twentieth.
      peak: The largest learning rate.
      decays: Whether the rate then falls linearly to 0. Otherwise it is a quarter of the peak.
      penalty: That of FedDyn and FedADMM.
    """

    steps: int
    peak: float
    decays: bool = True
    penalty: float = 0.0

    def learning_rate(self, step: jax.Array) -> jax.Array:
        warmup = self.steps / 20
        later = jnp.where(self.decays, (self.steps - step) / (self.steps - warmup), 1 / 4)
        return self.peak * jnp.minimum(step / warmup, later)


Method = Callable[[Setting, int], optax.GradientTransformation]
"""Returns the complete optimizer for a setting and the steps of a round."""


@dataclasses.dataclass(frozen=True)
class LocalSteps:
    """The :data:`Method` of local SGD, or of ``consensus_admm`` with its defaults."""

    optimizer: str
    is_admm: bool

    def __call__(self, setting: Setting, period: int) -> optax.GradientTransformation:
        inner = OPTIMIZERS[self.optimizer][0](setting.learning_rate)
        if self.is_admm:
            return consensus_admm(inner, "data", every=period)
        return optax.chain(inner, average_params("data", every=period))


class Problem(NamedTuple):
    """The data and the first weights of a seed; ``rows`` is ``[workers, steps, batch]``."""

    train: Batch
    valid: Batch
    rows: jax.Array
    weights: Any


def draw_problem(
    folder: Path, model: str, workers: int, steps: int, seed: int, by_class: bool = False
) -> Problem:
    """Each worker draws from its own part of the samples, which are shuffled or sorted by class."""
    train, valid = _draw_noise_free() if model == NOISE_FREE else _read_images(folder)
    random, labels = np.random.default_rng(seed), np.asarray(train[1])
    order = np.argsort(labels, kind="stable") if by_class else random.permutation(len(labels))
    rows = [random.choice(own, (steps, BATCH)) for own in np.array_split(order, workers)]
    return Problem(train, valid, jnp.array(rows), _first_weights(MODELS[model], seed, train[0]))


@functools.cache
def _read_images(folder: Path) -> tuple[Batch, Batch]:
    """Training and validation images of 14 × 14 pixels, and their labels."""

    def read(part: str, count: int | None) -> Batch:
        images, labels = (x[:count] for x in _read(folder, part))
        small = images.reshape(-1, 14, 2, 14, 2).mean((2, 4), dtype=np.float32)
        return (small - 73) / 90, labels.astype(np.int32)

    return jax.device_put((read("train", None), read("t10k", 4096)))


@functools.cache
def _draw_noise_free() -> tuple[Batch, Batch]:
    """Training and validation data: normal inputs, and the outputs of a fixed random network."""
    inputs, teacher = np.random.default_rng(0).standard_normal((20480, 8), np.float32), Regressor(4)
    targets = teacher.apply(teacher.init(jax.random.key(100), inputs[:1]), inputs)
    return jax.device_put(((inputs[4096:], targets[4096:]), (inputs[:4096], targets[:4096])))


@functools.partial(jax.jit, static_argnums=0)
def _first_weights(model: nn.Module, seed: int, inputs: jax.Array) -> Any:
    return model.init(jax.random.key(seed), inputs[:1])


@functools.partial(jax.jit, static_argnums=(0, 1, 2, 3))
def train(
    model: str, method: Method, period: int, num_losses: int, problem: Problem, setting: Setting
) -> jax.Array:
    """Returns the first worker's validation loss after each of ``num_losses`` parts of the run.

    A part must consist of whole rounds, after which all workers hold the common model.
    """
    tx, steps_per_part = method(setting, period), setting.steps // num_losses

    def loss(params: Any, inputs: Any, labels: Any) -> jax.Array:
        outputs = MODELS[model].apply(params, inputs)
        if model == NOISE_FREE:
            return optax.l2_loss(outputs, labels).mean()
        return optax.softmax_cross_entropy_with_integer_labels(outputs, labels).mean()

    def on_worker(rows: jax.Array) -> Any:
        def step(number: jax.Array, carry: Any) -> Any:
            params, state = carry
            gradients = jax.grad(loss)(params, *(x[rows[number]] for x in problem.train))
            updates, state = tx.update(gradients, state, params)
            return optax.apply_updates(params, updates), state

        def part(carry: Any, start: jax.Array) -> tuple[Any, Any]:
            carry = jax.lax.fori_loop(start, start + steps_per_part, step, carry)
            return carry, carry[0]

        starts = steps_per_part * jnp.arange(num_losses)
        return jax.lax.scan(part, (problem.weights, tx.init(problem.weights)), starts)[1]

    models = jax.tree.map(lambda x: x[0], jax.vmap(on_worker, axis_name="data")(problem.rows))
    return jax.lax.map(lambda params: loss(params, *problem.valid), models)
