"""Checks the all-reduce with every compression codec against NumPy's mean, for ``jdml check``.

A lossy codec changes the mean, so there are two comparisons. With error feedback, the result plus
the mean of the workers' residuals must equal the exact mean, which shows that every message
arrived. The result alone must be as accurate as the format allows, which shows that encoding and
decoding work.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental.multihost_utils import process_allgather
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.cli.check.result import Check, CheckResult, compared, relative_error, skipped
from jdml.communicate import all_reduce_mean, codecs, error_feedback
from jdml.compiler.planning.mesh import build_mesh

SIDE = 256
"""Each worker has a square matrix of this size."""
ROUNDING = 1e-5
"""Tolerance for float32 sums that differ only in summation order."""

CODECS: dict[str, tuple[Any, float]] = {
    "exact": (None, ROUNDING),
    "bf16": (codecs.bf16(), 0.0025),
    "int8": (codecs.int8(), 0.005),
    "fp8": (codecs.fp8(), 0.04),
    "int4": (codecs.int4(), 0.08),
    "e3m0": (codecs.e3m0(), 0.25),
    "e3m0_row": (codecs.e3m0_row(), 0.25),
    "int2": (codecs.int2(), 0.45),
    "one_bit": (codecs.one_bit(), 0.25),
    "qsgd": (codecs.qsgd(63), 0.2),
    "terngrad": (codecs.terngrad(), 0.7),
    "top_k": (codecs.top_k(0.5), 0.7),
    "random_k": (codecs.random_k(0.75), 0.7),
    "threshold": (codecs.threshold(0.75, capacity=0.6), 0.75),
    "power_sgd": (codecs.power_sgd(4), 0.04),
}
"""Each codec with its tolerance: 1.2 to 1.5 times its error on 2 and on 16 simulated devices."""

_REMEDY = (
    "If the exact all-reduce fails too, look at the links: NCCL_DEBUG=INFO shows what GPUs use, "
    "and NCCL_P2P_DISABLE=1 avoids direct copies between them. Otherwise use another --codec."
)


def checks(devices: Sequence[Any]) -> list[Check]:
    """One check for each codec, with every device as a worker."""
    if len(devices) == 1:
        return [skipped("all-reduce", "needs two devices")]
    return [_check(name, devices) for name in CODECS]


def _check(name: str, devices: Sequence[Any]) -> Check:
    codec, limit = CODECS[name]
    mesh = build_mesh({"data": len(devices)}, devices)
    by_worker, shape = NamedSharding(mesh, P("data")), (len(devices), SIDE, SIDE)

    @jax.jit
    @jax.shard_map(mesh=mesh, in_specs=P("data"), out_specs=P("data"))
    def program(stacked: jax.Array) -> tuple[jax.Array, jax.Array]:
        x, key = stacked[0], jax.random.key(0)
        if codec is None:
            mean, residual = all_reduce_mean(x, "data"), jnp.zeros_like(x)
        elif isinstance(codec, codecs.Reducer):
            mean, state = all_reduce_mean(x, "data", codec, key=key, residual=codec.init(x))
            residual = jax.tree.leaves(state.residual)[0]
        else:
            feedback = error_feedback(codec)
            mean, residual = all_reduce_mean(x, "data", feedback, key=key, residual=0 * x)
        return mean[None], residual[None]

    def run() -> CheckResult:
        values = _values(len(devices))
        placed = jax.make_array_from_callback(shape, by_worker, values.__getitem__)
        means, residuals = process_allgather(program(placed), tiled=True)
        exact = values.mean(0)
        with_residual = means[0] + residuals.mean(0)
        return compared(
            {
                "the mean": (relative_error(means[0], exact), limit),
                "the mean with the residuals": (relative_error(with_residual, exact), ROUNDING),
                "another worker's mean": (np.abs(means - means[0]).max(), 0),
            }
        )

    def lower() -> jax.stages.Lowered:
        return program.lower(jax.ShapeDtypeStruct(shape, jnp.float32, sharding=by_worker))

    return Check(f"all-reduce: {name}{' (lossy)' * (codec is not None)}", run, _REMEDY, lower)


def _values(num_workers: int) -> np.ndarray:
    """A common matrix of rank 1 with magnitudes from 0.5 to 1, plus a little noise for each worker.

    Even the coarsest codecs then have a smaller error than a result of zeros would have.
    """
    draws = np.random.default_rng(0)
    rows, columns = draws.choice([-1, 1], (2, SIDE))
    common = np.outer(rows, columns * draws.uniform(0.5, 1, SIDE)).astype(np.float32)
    return common + np.float32(0.02) * draws.standard_normal((num_workers, SIDE, SIDE), np.float32)
