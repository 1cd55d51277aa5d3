"""The task: the decoder, text and learning rate that ``jdml train`` uses by default."""

from dataclasses import dataclass

from benchmarks.decoder import problem

SHAPE = problem.Shape(embed_dim=128, num_heads=4, num_kv_heads=2, mlp_dim=384)


@dataclass(frozen=True)
class Task(problem.Task):
    """One model on two stages; both read the whole batch."""

    shape: problem.Shape = SHAPE
    num_workers: int = 1
    batch: int = 16
    steps: int = 200
    peak: float = 4e-3
    eval_every: int = 10
    eval_batches: int = 4
