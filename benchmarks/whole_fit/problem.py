"""The data and the settings of all scripts; it imports only NumPy."""

import sys

import numpy as np

FEATURES, WIDTH, LAYERS, CLASSES = 784, 256, 3, 10
BATCH, EPOCHS, LEARNING_RATE = 128, 10, 1e-3
VALIDATION_BATCHES = 16

Rows = tuple[np.ndarray, np.ndarray]


def rows() -> tuple[Rows, Rows]:
    """Noisy copies of one point a class, to train for ``sys.argv[1]`` steps and to validate."""
    random, trained = np.random.default_rng(0), int(sys.argv[1]) // EPOCHS * BATCH
    y = random.integers(CLASSES, size=trained + VALIDATION_BATCHES * BATCH, dtype=np.int32)
    x = random.random((len(y), FEATURES), np.float32) - 0.5
    x += (0.12 * random.random((CLASSES, FEATURES), np.float32))[y]
    return (x[:trained], y[:trained]), (x[trained:], y[trained:])


def in_batches(data: Rows) -> list[Rows]:
    x, y = data
    return [(x[i : i + BATCH], y[i : i + BATCH]) for i in range(0, len(y), BATCH)]
