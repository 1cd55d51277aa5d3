"""The first task: an MLP classifies images.

The data is Fashion-MNIST (Xiao, Rasul and Vollgraf, Zalando Research, 2017; MIT license).
"""

import dataclasses
import gzip
import itertools
from pathlib import Path

import numpy as np

from benchmarks.time_to_loss.task import NUM_WORKERS, Batch, Weights

PIXELS, CLASSES = 28 * 28, 10
MOMENTUM = 0.9


@dataclasses.dataclass(frozen=True)
class ImageTask:
    """An MLP with two hidden layers, trained by SGD with momentum."""

    data: Path = Path("/usr/share/datasets/fashion-mnist")
    """The folder with the four files of Fashion-MNIST."""
    width: int = 512
    batch: int = 128
    """Images per worker and step."""
    steps: int = 480
    """Steps in which the learning rate falls linearly to zero."""
    eval_every: int = 32
    eval_images: int = 4096
    """Validation uses so many of the test images."""
    goal: float = 0.37
    """The validation loss to reach."""

    @property
    def layers(self) -> list[tuple[int, int]]:
        """The inputs and outputs of each layer."""
        return list(itertools.pairwise([PIXELS, self.width, self.width, CLASSES]))

    def first_weights(self, seed: int) -> Weights:
        """LeCun's normal initialization; biases start at zero."""
        random, weights = np.random.default_rng(seed), {}
        for i, (inputs, outputs) in enumerate(self.layers):
            weights[f"layers/{i}/kernel"] = random.normal(0, inputs**-0.5, (inputs, outputs))
            weights[f"layers/{i}/bias"] = np.zeros(outputs)
        return {name: x.astype(np.float32) for name, x in weights.items()}

    def read(self, worker: int) -> Images:
        return Images(self, worker)

    def learning_rates(self, peak: float) -> np.ndarray:
        return np.linspace(peak, 0, self.steps, endpoint=False, dtype=np.float32)


class Images:
    """One worker's part of the images."""

    def __init__(self, task: ImageTask, worker: int) -> None:
        self.task, self.worker = task, worker
        self.images, self.labels = _read(task.data, "train")
        images, labels = _read(task.data, "t10k")
        own = slice(worker, task.eval_images, NUM_WORKERS)
        self.valid = _batch(images[own], labels[own])
        self.valid_labels = len(labels[own])

    def batches(self, seed: int, steps: int) -> list[Batch]:
        """Shuffled passes over the worker's half."""
        random = np.random.default_rng(seed)
        order = random.permutation(len(self.labels))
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
