"""The second task: a transformer predicts the bytes of lines of text, which are padded."""

import dataclasses
from pathlib import Path

import numpy as np

from benchmarks.time_to_loss.task import NUM_WORKERS, Batch, Weights

VOCABULARY, PADDING = 256, 0
WEIGHT_DECAY = 0.01
SHORTEST_LINE = 16
"""Lines with fewer bytes are left out."""


@dataclasses.dataclass(frozen=True)
class TextTask:
    """A causal transformer with learned positions, trained by AdamW."""

    data: Path = Path("runs/time_to_loss/text.txt")
    """A file of text. If it is missing, it gets the source of Python's standard library."""
    width: int = 128
    num_layers: int = 2
    num_heads: int = 4
    length: int = 64
    """Each line is cut or padded to so many bytes."""
    batch: int = 8
    """Lines per worker and step."""
    steps: int = 256
    """Steps of the exact run, whose last validation loss sets the goal."""
    eval_every: int = 32
    eval_lines: int = 256
    tolerance: float = 0.01
    """The goal is this share above the exact run's loss."""

    def first_weights(self, seed: int) -> Weights:
        """Flax's default scales: LeCun's for kernels, and rows of length 1 in embedding tables."""
        random, width, weights = np.random.default_rng(seed), self.width, {}
        heads = self.num_heads, width // self.num_heads

        def linear(name: str, inputs: tuple[int, ...], outputs: tuple[int, ...]) -> None:
            weights[f"{name}/kernel"] = random.normal(0, np.prod(inputs) ** -0.5, inputs + outputs)
            weights[f"{name}/bias"] = np.zeros(outputs)

        def norm(name: str) -> None:
            weights[f"{name}/scale"], weights[f"{name}/bias"] = np.ones(width), np.zeros(width)

        for name, rows in (("tokens", VOCABULARY), ("positions", self.length)):
            weights[f"{name}/embedding"] = random.normal(0, width**-0.5, (rows, width))
        for block in (f"blocks/{i}" for i in range(self.num_layers)):
            for name in ("query", "key", "value"):
                linear(f"{block}/attention/{name}", (width,), heads)
            linear(f"{block}/attention/out", heads, (width,))
            linear(f"{block}/linear1", (width,), (4 * width,))
            linear(f"{block}/linear2", (4 * width,), (width,))
            norm(f"{block}/norm1")
            norm(f"{block}/norm2")
        norm("norm")
        linear("head", (width,), (VOCABULARY,))
        return {name: x.astype(np.float32) for name, x in weights.items()}

    def read(self, worker: int) -> Lines:
        return Lines(self, worker)

    def learning_rates(self, peak: float) -> np.ndarray:
        """A warm-up, and a linear decay to a tenth; a run may then go on for half as long again."""
        knots, rates = [0, self.steps / 8, self.steps], [0, peak, peak / 10]
        return np.interp(np.arange(3 * self.steps // 2) + 1, knots, rates).astype(np.float32)


class Lines:
    """One worker's part of the lines, without their indentation and without repetitions."""

    def __init__(self, task: TextTask, worker: int) -> None:
        self.task, self.worker = task, worker
        stripped = map(bytes.strip, Path(task.data).read_bytes().splitlines())
        lines = list(dict.fromkeys(x for x in stripped if len(x) >= SHORTEST_LINE))
        np.random.default_rng(0).shuffle(lines)
        self.valid = self._batch(lines[worker : task.eval_lines : NUM_WORKERS])
        self.valid_labels = int((self.valid[1] != PADDING).sum())
        self.lines = lines[task.eval_lines :]

    def batches(self, seed: int, steps: int) -> list[Batch]:
        """The start of a shuffled pass over the worker's half."""
        own = np.random.default_rng(seed).permutation(len(self.lines))[self.worker :: NUM_WORKERS]
        chosen = np.resize(own, (steps, self.task.batch))
        return [self._batch([self.lines[i] for i in rows]) for rows in chosen]

    def _batch(self, lines: list[bytes]) -> Batch:
        """Each line between two line breaks, and the same shifted by a byte."""
        size = self.task.length + 1
        rows = [(b"\n" + x + b"\n")[:size].ljust(size, bytes([PADDING])) for x in lines]
        tokens = np.array([list(row) for row in rows], np.int32)
        return tokens[:, :-1].copy(), tokens[:, 1:].copy()
