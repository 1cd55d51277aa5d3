"""The training task: one file that both programs read, and the options that determine it.

Weights, batches, learning rates and held-out text are NumPy arrays that are written once. The two
programs therefore start from the same numbers and use the same tokens in the same order, regardless
of their random number generators.
"""

import dataclasses
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from benchmarks.harness.task import fingerprint

ONE_BIT_ADAM = "1-bit Adam"
"""The only method that is a whole optimizer: one_bit + EF of the momentum, after exact steps."""
IN_BACKWARD = ", in backward pass"
"""Added to a method's name: each layer's gradient is exchanged during the backward pass."""


@dataclass(frozen=True)
class Shape:
    """Shape of the decoder: twice as wide as in the main job, with 3.1 million parameters."""

    vocab_size: int = 256
    num_layers: int = 4
    embed_dim: int = 256
    num_heads: int = 8
    num_kv_heads: int = 4
    head_dim: int = 32
    mlp_dim: int = 704


@dataclass(frozen=True)
class Task:
    """Everything that determines the losses of a training run, except its method."""

    shape: Shape = field(default_factory=Shape)
    num_workers: int = 4
    batch: int = 4
    """Sequences per worker and step."""
    seq_len: int = 128
    steps: int = 400
    peak: float = 2e-3
    """Peak learning rate, after ten steps of warm-up and before a cosine decay to zero."""
    eval_every: int = 20
    """Steps between validations."""
    eval_batches: int = 8
    """Batches in one validation, each with batch sequences per worker."""
    seed: int = 0

    unit = "nats per byte"

    fingerprint = fingerprint


def write_problem(task: Task, path: Path) -> None:
    """Initializes the weights like the model, divides the text, and writes ``path`` (.npz).

    Arrays: ``weights/LEAF PATH``; ``train`` uint8 [steps, workers · batch, seq_len + 1]; ``valid``
      uint8 [eval_batches, workers · batch, seq_len + 1]; ``rates`` f32 [steps].
    """
    import jax
    from flax import nnx

    from jdml.models import Transformer, TransformerConfig
    from jdml.recipes.methods import ScheduleConfig, learning_rate
    from jdml.sharding import no_mesh
    from jdml.sharding.paths import leaves_with_paths
    from jdml.text import Batches, read_corpus

    with no_mesh():
        model = Transformer(
            TransformerConfig(**dataclasses.asdict(task.shape)), rngs=nnx.Rngs(task.seed)
        )
    weights = nnx.to_pure_dict(nnx.state(model, nnx.Param))
    arrays = {f"weights/{name}": np.asarray(x) for name, x in leaves_with_paths(weights)}

    rows = task.num_workers * task.batch
    train, held_out = read_corpus().split()
    batches = Batches(train, rows, task.seq_len, task.seed)
    valid = Batches(held_out, rows, task.seq_len, shuffle=False)

    def tokens(batch: dict[str, np.ndarray]) -> np.ndarray:
        both = np.concatenate([batch["inputs"], batch["targets"][:, -1:]], axis=1)
        return both.astype(np.uint8)

    arrays["train"] = np.stack([tokens(batches.batch_at(i)) for i in range(task.steps)])
    arrays["valid"] = np.stack([tokens(b) for b in valid.one_epoch(task.eval_batches)])
    schedule = learning_rate(ScheduleConfig(peak=task.peak), task.steps)
    arrays["rates"] = np.asarray(jax.vmap(schedule)(np.arange(task.steps)), np.float32)
    path.parent.mkdir(parents=True, exist_ok=True)
    np.savez(path, **arrays)


class Problem:
    """One worker's part of the file of :func:`write_problem`."""

    def __init__(self, path: str, worker: int, num_workers: int) -> None:
        with np.load(path) as arrays:
            start = len("weights/")
            names = [name for name in arrays.files if name.startswith("weights/")]
            self.weights = {name[start:]: arrays[name] for name in names}
            self.rates = arrays["rates"]
            train, valid = arrays["train"], arrays["valid"]
        rows = train.shape[1] // num_workers
        mine = slice(worker * rows, (worker + 1) * rows)
        self.train = train[:, mine].astype(np.int32)
        self.valid = valid[:, mine].astype(np.int32)


def one_bit_warm_up(steps: int) -> int:
    """Number of exact steps of 1-bit Adam in a run of this length: 15 %, as in its paper."""
    return max(1, round(0.15 * steps))
