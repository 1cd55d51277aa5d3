"""The plain Flax decoder of the examples, and its data; both scripts use them."""

import argparse
import inspect

import numpy as np
from flax import nnx

from examples.language_model import Decoder

WIDTH = 256
BATCH_SIZE = 8
LENGTH = 32

TEXT = np.frombuffer(inspect.getsource(argparse).encode(), np.uint8)
"""The bytes of a module of Python's standard library, so that nothing is downloaded."""


def get_batch(step: int) -> np.ndarray:
    """Random windows of the text, which depend only on the step."""
    starts = np.random.default_rng(step).integers(len(TEXT) - LENGTH, size=(BATCH_SIZE, 1))
    return TEXT[starts + np.arange(LENGTH + 1)].astype(np.int32)


def create_model() -> Decoder:
    return Decoder(WIDTH, LENGTH, nnx.Rngs(0))
