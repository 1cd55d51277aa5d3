"""The memory traffic of a compiled update, in bytes per parameter, beside the minimum.

    python -m benchmarks.passes                          # for CPUs
    .venv-3.14-gpu/bin/python -m benchmarks.passes --gpu  # for H100s, after make install-gpu

Two workers update a stack of float32 matrices. The gradient is the batch itself, so the step has
no forward or backward pass. The count is of the operands and results of all kernels, without the
collectives. Each row changes one feature of the row before it.

XLA's CPU kernels have a single result, so Adam takes three passes there, and the quotient of
``optax.clip_by_global_norm`` is stored. The commands therefore clip by a multiplication.
"""

import contextlib
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
import tyro
from rich.table import Table

from benchmarks.harness.machine import console_of_tables, machine
from jdml.aggregate import mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.communicate.compression import Compression
from jdml.compiler.costs.chips.hardware import CHIPS
from jdml.compiler.costs.schedule.estimate import replay_schedule
from jdml.recipes.methods.optimizer import clip_by_scaling
from jdml.sharding import compiling_without_gpus, gpu_devices, make_mesh
from jdml.train import make_step

SHAPE = (4, 1536, 576)


class Update(NamedTuple):
    """The features of an update with Adam, and the bytes per parameter that it must move."""

    minimum: int
    clip: Callable[[float], optax.GradientTransformation] | None = optax.clip_by_global_norm
    codec: Compression = None
    diagnostics: bool = False


UPDATES = {
    # Reads the gradient, and reads and writes the weight and two moments.
    "Adam": Update(28, clip=None),
    # The norm must be known first, so the gradient is read once more.
    "clipping": Update(32),
    # Encodes the gradient (4 + 1). The norm and Adam each read two codes instead of a float.
    "int8": Update(33, codec=int8()),
    # Reads and writes the residual.
    "error feedback": Update(41, codec=error_feedback(int8())),
    # Each worker's norm could be computed while its gradient is encoded.
    "the gradient's norm as a metric": Update(41, codec=error_feedback(int8()), diagnostics=True),
    "the commands' clipping and metric": Update(41, clip_by_scaling, error_feedback(int8())),
}


@jax.custom_vjp
def _has_gradient(weights: jax.Array, gradient: jax.Array) -> jax.Array:
    return jnp.zeros(())


_has_gradient.defvjp(
    lambda weights, gradient: (jnp.zeros(()), gradient), lambda gradient, _: (gradient, None)
)


def count_bytes(update: Update, devices: Any) -> float:
    """Returns the bytes per parameter that the kernels of a step on two devices read and write."""
    tx = optax.chain(
        mean_gradients("data", update.codec, "all_gather" if update.codec else None),
        update.clip(1.0) if update.clip else optax.identity(),
        optax.adam(1e-3),
    )
    init_state, step = make_step(
        lambda weights, batch, key: (_has_gradient(weights, batch[0]), {}),
        tx,
        make_mesh({"data": 2}, devices=devices),
        diagnostics=update.diagnostics,
    )
    state = init_state.abstract(jax.ShapeDtypeStruct(SHAPE, jnp.float32))
    compiled = step.lower(state, jax.ShapeDtypeStruct((2, *SHAPE), jnp.float32)).compile()
    # The chip only sets the speeds, which do not matter here.
    return replay_schedule(compiled, CHIPS["h100"]).moved_bytes / math.prod(SHAPE)


def main(gpu: bool = False) -> None:
    """Prints the table.

    Args:
      gpu: Whether to compile for H100s, which need not be attached.
    """
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 2)
    table = Table("with", "bytes per parameter", "minimum", caption=machine("jax"))
    with compiling_without_gpus() if gpu else contextlib.nullcontext():
        devices = gpu_devices("h100", 2) if gpu else jax.devices()
        for name, update in UPDATES.items():
            table.add_row(name, f"{count_bytes(update, devices):.0f}", str(update.minimum))
    console_of_tables().print(table)


if __name__ == "__main__":
    tyro.cli(main)
