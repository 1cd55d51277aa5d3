"""The task, in NumPy: all contenders take their first weights and their batches from here.

The data is Fashion-MNIST (Xiao, Rasul and Vollgraf, Zalando Research, 2017; MIT license).
"""

import dataclasses
import gzip
import itertools
from pathlib import Path
from typing import Literal

import numpy as np

NUM_WORKERS = 2
PIXELS, CLASSES = 28 * 28, 10
MOMENTUM = 0.9

Batch = tuple[np.ndarray, np.ndarray]
"""Images and labels."""
Split = Literal["random", "by class"]
"""How the workers divide the training set."""


@dataclasses.dataclass(frozen=True)
class Task:
    """An MLP with two hidden layers, trained by SGD with momentum."""

    data: Path = Path("/usr/share/datasets/fashion-mnist")
    """The folder with the four files of Fashion-MNIST."""
    width: int = 512
    batch: int = 128
    """Images per worker and step."""
    steps: int = 480
    """Steps in which the learning rate falls linearly to zero."""
    period: int = 16
    """Local steps between two exchanges."""
    eval_images: int = 4096
    """Validation uses so many of the test images."""
    goal: float = 0.37
    """The validation loss to reach."""

    @property
    def eval_every(self) -> int:
        """Steps between validations, which follow an exchange."""
        return 2 * self.period

    @property
    def layers(self) -> list[tuple[int, int]]:
        """The inputs and outputs of each layer."""
        return list(itertools.pairwise([PIXELS, self.width, self.width, CLASSES]))


def first_kernels(task: Task, seed: int) -> list[np.ndarray]:
    """LeCun's normal initialization, as ``[inputs, outputs]``; biases start at zero."""
    random = np.random.default_rng(seed)
    return [random.normal(0, shape[0] ** -0.5, shape).astype(np.float32) for shape in task.layers]


class Data:
    """One worker's part of the data."""

    def __init__(self, task: Task, worker: int) -> None:
        self.task, self.worker = task, worker
        self.images, self.labels = _read(task.data, "train")
        images, labels = _read(task.data, "t10k")
        own = slice(worker, task.eval_images, NUM_WORKERS)
        self.valid = _batch(images[own], labels[own])

    def batches(self, split: Split, seed: int, steps: int) -> list[Batch]:
        """Shuffled passes over a random half of the images, or over half of the classes."""
        random = np.random.default_rng(seed)
        order = random.permutation(len(self.labels))
        if split == "by class":
            order = order[np.argsort(self.labels[order], kind="stable")]
        own, needed = np.split(order, NUM_WORKERS)[self.worker], steps * self.task.batch
        passes = [random.permutation(own) for _ in range(0, needed, len(own))]
        chosen = np.concatenate(passes)[:needed].reshape(steps, -1)
        return [_batch(self.images[rows], self.labels[rows]) for rows in chosen]


def _read(folder: Path, part: str) -> Batch:
    def content(name: str, header: int) -> np.ndarray:
        packed = Path(folder, f"{part}-{name}-ubyte.gz").read_bytes()
        return np.frombuffer(gzip.decompress(packed), np.uint8, offset=header)

    return content("images-idx3", 16).reshape(-1, PIXELS), content("labels-idx1", 8)


def _batch(images: np.ndarray, labels: np.ndarray) -> Batch:
    """Pixels get the mean 0 and the deviation 1."""
    return (images.astype(np.float32) - 73) / 90, labels.astype(np.int32)
