"""Checks ``jdml.jit`` with FSDP, with int8 all-reduce and with ADMM, through ``step.verify``."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.console import Console

from jdml._typing import PyTree
from jdml.aggregate import consensus_admm
from jdml.cli.check.result import Check, CheckResult, compared, relative_error, skipped
from jdml.cli.check.verified import list_errors, quietly
from jdml.communicate.codecs import int8
from jdml.compiler.planning.mesh import count_slices
from jdml.custom_step import grad, jit
from jdml.sharding.multihost.arrays import to_host

_WIDTH = 256
"""Narrower kernels would not be sharded."""

_SGD = optax.sgd(1.0, momentum=0.9)

_UPDATE_TOLERANCES = {"fsdp": 1e-3, "int8": 5e-2, "admm": 1e-3}
"""Another order of the sums stays far below 0.1%, and int8 changes a gradient by about 1%."""


def checks(devices: Sequence[Any]) -> list[Check]:
    """Returns three float32 checks. With four devices, int8 and ADMM are combined with FSDP."""
    if len(devices) == 1:
        return [skipped(f"jit: {kind}", "needs two devices") for kind in _UPDATE_TOLERANCES]
    remedy = "Give jdml.jit only mesh={'data': -1}, and call the step's verify() with your model."
    return [
        Check(f"jit: {kind}", functools.partial(_run, kind, devices), remedy)
        for kind in _UPDATE_TOLERANCES
    ]


def _make_step(tx: optax.GradientTransformation, differentiate: Any) -> Callable[..., Any]:
    def loss_fn(kernels: list[jax.Array], batch: jax.Array) -> jax.Array:
        return jnp.mean((jnp.tanh(batch @ kernels[0]) @ kernels[1] - batch) ** 2)

    def train_step(kernels: PyTree, opt_state: PyTree, batch: jax.Array) -> tuple[PyTree, PyTree]:
        updates, opt_state = tx.update(differentiate(loss_fn)(kernels, batch), opt_state, kernels)
        return optax.apply_updates(kernels, updates), opt_state

    return train_step


def _run(kind: str, devices: Sequence[Any]) -> CheckResult:
    rng = np.random.default_rng(0)
    kernels = list(rng.standard_normal((2, _WIDTH, _WIDTH), np.float32) / _WIDTH**0.5)
    batch = rng.standard_normal((4 * len(devices), _WIDTH), np.float32)
    tx = consensus_admm(_SGD, "data", rho=0.1) if kind == "admm" else _SGD
    slice_size = len(devices) // count_slices(devices)  # only `data` spans slices
    fsdp = math.gcd(slice_size, _WIDTH)
    if kind != "fsdp":  # These need at least two workers.
        fsdp = math.gcd(fsdp, 2) if len(devices) >= 4 else 1
    step = jit(
        _make_step(tx, grad),
        mesh={"data": -1, "fsdp": fsdp},
        devices=devices,
        codec=int8() if kind == "int8" else None,
        workers="data" if kind == "admm" else None,
        host_batch="global",
        donate_argnums=(0, 1),
        console=Console(quiet=True),
    )

    def create() -> tuple[PyTree, PyTree]:
        arrays = list(map(jnp.asarray, kernels))
        return arrays, tx.init(arrays)

    # GPUs and TPUs would round the operands of matmuls, which hides small errors.
    with quietly(), jax.default_matmul_precision("highest"):
        state = step.init(create, batch)
        errors = list_errors(step.verify(*state, batch))
        # `verify` runs ADMM on both sides. Its first consensus is also one step of plain SGD.
        trained, _ = step.consensus(jax.block_until_ready(step(*state, batch)))
        expected, _ = jax.jit(_make_step(_SGD, jax.grad))(kernels, _SGD.init(kernels), batch)
    error = relative_error(np.subtract(to_host(trained), kernels), np.subtract(expected, kernels))
    return compared(errors | {"the first update": (float(error), _UPDATE_TOLERANCES[kind])})
