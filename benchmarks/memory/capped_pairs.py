"""Trains a contrastive model on a CPU, with and without a limit on the process's memory.

    python -m benchmarks.memory.capped_pairs

A convolutional network learns which of 1,536 noisy digits (scikit-learn's copy of the UCI data)
belong together. Each run is a process of its own, whose ``RLIMIT_DATA`` is set as by ``ulimit -d``.
The plain loop fails under the limit, and the Trainer follows its losses without one. Linux only.
"""

import json
import resource
import subprocess
import sys
from typing import Any, Literal

import tyro

Way = Literal["plain", "trainer"]
NUM_PAIRS = 1536


def train(way: Way, num_steps: int) -> list[float]:
    # JAX starts under the limit, as it would in a user's shell.
    import jax
    import jax.numpy as jnp
    import numpy as np
    import optax
    from flax import nnx
    from sklearn.datasets import load_digits

    import jdml

    jax.config.update("jax_platforms", "cpu")
    images, rngs = np.float32(load_digits().images[:NUM_PAIRS, ..., None] / 16), nnx.Rngs(0)
    model = nnx.Sequential(
        nnx.Dropout(0.2, rngs=rngs),  # which makes the two views differ
        nnx.Conv(1, 8, (3, 3), rngs=rngs),
        nnx.Linear(8, 1024, rngs=rngs),
        nnx.gelu,
        nnx.Linear(1024, 8, rngs=rngs),
        lambda x: x.reshape(len(x), -1),
        nnx.Linear(512, 32, rngs=rngs),
        lambda x: x / jnp.linalg.norm(x, axis=1, keepdims=True),
    )

    def loss_fn(model: Any, x: jax.Array) -> jax.Array:
        scores = 10 * model(x) @ model(x).T
        return optax.softmax_cross_entropy_with_integer_labels(scores, jnp.arange(len(x))).mean()

    @nnx.jit
    def step(model: Any, optimizer: nnx.Optimizer, x: jax.Array) -> jax.Array:
        loss, gradients = nnx.value_and_grad(loss_fn)(model, x)
        optimizer.update(model, gradients)
        return loss

    if way == "trainer":
        trainer = jdml.Trainer(model, loss_fn, optax.adamw(1e-3), images)
        return [float(trainer.step(images)["loss"]) for _ in range(num_steps)]
    optimizer = nnx.Optimizer(model, optax.adamw(1e-3), wrt=nnx.Param)
    return [float(step(model, optimizer, images)) for _ in range(num_steps)]


def in_process(way: Way, gigabytes: float, num_steps: int) -> list[float]:
    """The losses, or none if the run fails."""
    print(f"{way}, {f'under {gigabytes} GB' if gigabytes else 'without a limit'}", flush=True)
    options = ["--way", way, "--gigabytes", str(gigabytes), "--num-steps", str(num_steps)]
    command = [sys.executable, "-m", "benchmarks.memory.capped_pairs", *options]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode:
        print("failed:", *[x for x in ran.stderr.splitlines() if "Error" in x][-1:])
        return []
    *lines, losses = ran.stdout.splitlines()
    print(*lines, sep="\n")
    return json.loads(losses)


def main(gigabytes: float = 1.5, num_steps: int = 30, way: Way | None = None) -> None:
    """Compares the losses.

    Args:
      gigabytes: The limit; 0 for none.
      num_steps: The steps of each run.
      way: Runs only this one, in this process.
    """
    if way is not None:
        if gigabytes:
            resource.setrlimit(resource.RLIMIT_DATA, (int(gigabytes * 1e9),) * 2)
        losses = train(way, num_steps)
        peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e9
        print(f"loss from {losses[0]:.4f} to {losses[-1]:.4f}; resident memory {peak:.2f} GB")
        print(json.dumps(losses))
        return
    in_process("plain", gigabytes, num_steps)
    runs = in_process("trainer", gigabytes, num_steps), in_process("plain", 0, num_steps)
    if not all(runs):
        raise SystemExit(1)
    print(f"the losses differ by up to {max(abs(x - y) for x, y in zip(*runs, strict=True)):.1e}")


if __name__ == "__main__":
    tyro.cli(main)
