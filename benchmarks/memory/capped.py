"""Trains a small Llama on CPUs under a limit on the process's memory, with and without ``remat``.

    python -m benchmarks.memory.capped

Each run is a process of its own, whose ``RLIMIT_DATA`` is set as by ``ulimit -d``. Linux only.
It has one device: of several simulated ones, those that get their memory would wait for the others.
"""

import resource
import subprocess
import sys
from typing import Literal

import tyro

NUM_STEPS = 2


def train(remat: Literal["none", "auto"], gigabytes: float) -> None:
    resource.setrlimit(resource.RLIMIT_DATA, (int(gigabytes * 1e9),) * 2)

    # JAX starts under the limit, as it would in a user's shell.
    import jax
    import numpy as np
    import optax

    import jdml
    from benchmarks.memory.models import Llama, LlamaShape, cross_entropy

    jax.config.update("jax_platforms", "cpu")
    shape = LlamaShape(64, 256, num_heads=8, num_kv_heads=8, vocabulary=64, dtype="float32")
    tokens = np.random.default_rng(0).integers(shape.vocabulary, size=(16, 257), dtype=np.int32)
    batch = {"inputs": tokens[:, :-1], "targets": tokens[:, 1:]}
    trainer = jdml.Trainer(
        lambda: Llama(32, "scan", shape),
        cross_entropy,
        optax.adamw(1e-3),
        batch,
        remat=remat,
        accumulate=1,
    )
    for number in range(NUM_STEPS):
        print(f"step {number}: loss {trainer.step(batch)['loss']:.4f}", flush=True)
    kibibytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    print(f"peak of resident memory: {1024 * kibibytes / 1e9:.2f} GB")


def main(gigabytes: float = 1.5, remat: Literal["none", "auto"] | None = None) -> None:
    """Runs both trainings.

    Args:
      gigabytes: The limit.
      remat: Runs only this one, in this process.
    """
    if remat is not None:
        train(remat, gigabytes)
        return
    for choice in ("none", "auto"):
        print(f"remat={choice!r}, under a limit of {gigabytes} GB", flush=True)
        options = ["--gigabytes", str(gigabytes), "--remat", choice]
        command = [sys.executable, "-m", "benchmarks.memory.capped", *options]
        ran = subprocess.run(command, stderr=subprocess.PIPE, text=True, check=False)
        if ran.returncode:
            lines = [x for x in ran.stderr.splitlines() if "Error" in x] or [
                f"status {ran.returncode}"
            ]
            print(f"failed: {lines[-1]}")


if __name__ == "__main__":
    tyro.cli(main)
