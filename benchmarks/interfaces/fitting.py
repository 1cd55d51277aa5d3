"""Whole runs of ``Trainer.fit`` with a tiny model, whose step is already compiled."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax

import jdml
from benchmarks.checkpoints.save_restore import PlainOrbax
from benchmarks.interfaces.comparison import QUIET, Comparison, Pair, make_mesh, make_subfolder

Batch = tuple[np.ndarray, np.ndarray]
SGD = optax.sgd(0.1)
BATCH_SIZE = 64
NUM_FEATURES = 16
NUM_CLASSES = 100


def make_batch(num_classes: int) -> Batch:
    random = np.random.default_rng(0)
    features = random.standard_normal((BATCH_SIZE, NUM_FEATURES), np.float32)
    return features, random.integers(num_classes, size=BATCH_SIZE, dtype=np.int32)


def loss_fn(weights: jax.Array, batch: Batch) -> jax.Array:
    features, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(features @ weights, labels).mean()


def make_trainer(loss: Callable[..., Any], num_classes: int) -> jdml.Trainer:
    weights = np.zeros((NUM_FEATURES, num_classes), np.float32)
    batch = make_batch(num_classes)
    return jdml.Trainer(weights, loss, SGD, batch, mesh=make_mesh("data", 1), console=QUIET)


def open_list(batch: Batch) -> Iterable[Batch]:
    return [batch] * 1000


def open_generator(batch: Batch) -> Iterable[Batch]:
    yield from open_list(batch)


def open_grain(batch: Batch) -> Iterable[Batch]:
    examples = grain.MapDataset.source(list(zip(*batch, strict=True)))
    return examples.repeat().batch(BATCH_SIZE).to_iter_dataset(grain.ReadOptions(num_threads=0))


def fit(open_data: Callable[[Batch], Iterable[Batch]], num_steps: int, folder: Path) -> Pair:
    """Both sides read each loss, and save a checkpoint at the end."""
    trainer = make_trainer(loss_fn, NUM_CLASSES)
    batch = make_batch(NUM_CLASSES)

    @jax.jit
    def step(weights: jax.Array, batch: Batch) -> tuple[jax.Array, jax.Array]:
        loss, gradient = jax.value_and_grad(loss_fn)(weights, batch)
        return weights - 0.1 * gradient, loss

    def plain_loop() -> list[float]:
        weights = jnp.zeros((NUM_FEATURES, NUM_CLASSES))
        losses = []
        for each_batch in itertools.islice(open_data(batch), num_steps):
            weights, loss = step(weights, each_batch)
            losses.append(float(loss))
        with contextlib.closing(PlainOrbax(make_subfolder(folder), keep=1)) as checkpointer:
            checkpointer.save(num_steps, {"weights": weights})
        return losses

    def ours() -> None:
        trainer.fit(open_data(batch), make_subfolder(folder), num_steps, plot=False)

    return Pair(ours, plain_loop)


def fit_with_matrix(num_classes: int, folder: Path) -> Pair:
    """Both runs compute a confusion matrix in 300 steps; the peer logs only its trace."""

    def make_run(summarize: Callable[[jax.Array], jax.Array]) -> Callable[[], bool]:
        def with_confusion(weights: jax.Array, batch: Batch) -> tuple[jax.Array, Any]:
            features, labels = batch
            confusion = jax.nn.one_hot(labels, num_classes).T @ jax.nn.softmax(features @ weights)
            return loss_fn(weights, batch), {"confusion": summarize(confusion / len(labels))}

        trainer = make_trainer(with_confusion, num_classes)
        batches = open_list(make_batch(num_classes))
        return lambda: trainer.fit(batches, make_subfolder(folder), 300, plot=False).finished

    return Pair(make_run(lambda matrix: matrix), make_run(jnp.trace))


_LOOP = "a loop over `jax.jit`, and Orbax"

COMPARISONS = [
    Comparison("fit/list", _LOOP, functools.partial(fit, open_list), (10, 1000), "steps"),
    Comparison("fit/generator", _LOOP, functools.partial(fit, open_generator), (10, 1000), "steps"),
    Comparison("fit/grain", _LOOP, functools.partial(fit, open_grain), (10, 200), "steps"),
    Comparison("fit/matrix-metric", "`fit` with a scalar", fit_with_matrix, (10, 100), "classes"),
]
