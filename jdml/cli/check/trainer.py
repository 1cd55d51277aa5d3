"""Checks the Trainer's automatic sharding on a convolutional model without annotations.

This part of ``jdml check`` reports the errors that ``Trainer.verify`` finds in the sharded step.
"""

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from rich.console import Console

from jdml.cli.check.result import Check, CheckResult, compared, skipped
from jdml.cli.check.verified import list_errors, quietly
from jdml.compiler.planning.mesh import count_slices
from jdml.trainer import Trainer

NAME = "trainer: convolutions"
WIDTH = 128
"""Channels; narrower kernels would not be sharded."""


class Denoiser(nnx.Module):
    """Convolutions with a stride, batch normalization and a skip connection, as in a U-Net."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.first = nnx.Conv(4, WIDTH, (3, 3), rngs=rngs)
        self.inner = nnx.Conv(WIDTH, WIDTH, (3, 3), rngs=rngs)
        self.norm = nnx.BatchNorm(WIDTH, rngs=rngs)
        self.down = nnx.Conv(WIDTH, WIDTH, (3, 3), strides=2, rngs=rngs)
        self.join = nnx.Conv(2 * WIDTH, WIDTH, (3, 3), rngs=rngs)
        self.last = nnx.Conv(WIDTH, 4, (1, 1), rngs=rngs)

    def __call__(self, images: jax.Array) -> jax.Array:
        fine = self.first(images)
        fine += self.inner(nnx.silu(self.norm(fine)))
        coarse = self.down(fine).repeat(2, axis=1).repeat(2, axis=2)
        return self.last(nnx.silu(self.join(jnp.concatenate([fine, coarse], axis=-1))))


def checks(devices: Sequence[Any]) -> list[Check]:
    """Returns one float32 check, with FSDP and tensor parallelism if the device count allows."""
    if len(devices) == 1:
        return [skipped(NAME, "needs two devices")]
    slice_size = len(devices) // count_slices(devices)  # only `data` spans slices
    fsdp = math.gcd(slice_size, 2)
    sizes = {"data": -1, "fsdp": fsdp, "model": math.gcd(slice_size // fsdp, 2)}

    def loss_fn(model: Denoiser, images: jax.Array) -> jax.Array:
        return jnp.mean((model(images) - images) ** 2)

    def run() -> CheckResult:
        images = np.random.default_rng(0).standard_normal((2 * len(devices), 4, 4, 4), np.float32)
        # GPUs and TPUs would round the operands of matmuls, which hides small errors.
        with quietly(), jax.default_matmul_precision("highest"):
            trainer = Trainer(
                lambda: Denoiser(nnx.Rngs(0)),
                loss_fn,
                optax.sgd(0.1),
                images,
                mesh=sizes,
                devices=devices,
                console=Console(quiet=True),
            )
            verification = trainer.verify(images)
        return compared(list_errors(verification))

    remedy = "Give Trainer mesh={'data': -1}, and call its verify() with your own model."
    return [Check(NAME, run, remedy)]
