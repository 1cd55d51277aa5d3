"""What both programs train: a small decoder, whose short steps show any wait."""

import numpy as np

from benchmarks.decoder.problem import Shape

SHAPE = Shape(num_layers=2, embed_dim=128, num_heads=4, num_kv_heads=2, mlp_dim=352)
ROWS, SEQ_LEN, RATE = 4, 128, 1e-3


def tokens(worker: int, step: int) -> np.ndarray:
    """A worker's batch, int32 ``[ROWS, SEQ_LEN + 1]``."""
    rng = np.random.default_rng([worker, step])
    return rng.integers(SHAPE.vocab_size, size=(ROWS, SEQ_LEN + 1), dtype=np.int32)
