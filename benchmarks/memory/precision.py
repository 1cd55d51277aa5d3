"""The validation loss of a model in float32, with and without ``Trainer(precision=...)``.

    python -m benchmarks.precision

A textbook Llama of two layers learns the bytes of Python's standard library, on a CPU.
"""

import sysconfig
from pathlib import Path
from typing import Any

import numpy as np
import optax
import tyro
from rich.console import Console

import jdml
from benchmarks.memory.models import Llama, LlamaShape, cross_entropy

SHAPE = LlamaShape(64, 192, num_heads=4, num_kv_heads=4, vocabulary=256, dtype="float32")


def batch_of(text: np.ndarray, rows: int, seed: Any) -> dict[str, np.ndarray]:
    starts = np.random.default_rng(seed).integers(len(text) - 65, size=(rows, 1))
    tokens = text[starts + np.arange(65)].astype(np.int32)
    return {"inputs": tokens[:, :-1], "targets": tokens[:, 1:]}


def main(num_steps: int = 1000, seed: int = 0) -> None:
    """Prints the loss on every tenth file, which is held out.

    Args:
      num_steps: Steps of 16 × 64 bytes.
      seed: Chooses the batches.
    """
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    held_out, training = (
        np.frombuffer(b"".join(map(Path.read_bytes, part)), np.uint8)
        for part in (files[::10], sorted({*files} - {*files[::10]}))
    )
    rate = optax.warmup_cosine_decay_schedule(0, 3e-3, num_steps // 10, num_steps)
    optimizer, losses = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(rate)), []
    for precision in (None, "bfloat16", "float16"):
        trainer = jdml.Trainer(
            lambda: Llama(2, "loop", SHAPE),
            cross_entropy,
            optimizer,
            batch_of(training, 16, 0),
            precision=precision,
            console=Console(quiet=True),
        )
        for number in range(num_steps):
            trainer.step(batch_of(training, 16, (seed, number)))
        losses.append(trainer.evaluate(batch_of(held_out, 1024, 0))["loss"])
        print(f"{precision or 'float32'}: {losses[-1]:.4f} ({losses[-1] / losses[0] - 1:+.2%})")


if __name__ == "__main__":
    tyro.cli(main)
