"""The hand-written step of ``by_hand``, with Flax's fp8 matmul in the projections of each layer.

Flax scales a tensor by the maxima of earlier steps. It keeps the scales and these histories among
the parameters, and returns their next values as their gradients.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from flax.linen import fp8_ops
from jax.sharding import Mesh

from benchmarks.memory.by_hand import lower_sharded_step
from benchmarks.scaling.by_hand import BATCH, choose_spec, sharded_loss
from benchmarks.scaling.jobs import Job

PROJECTIONS = ("query", "key", "value", "out", "gate", "up", "down")
HISTORY_LENGTH = 1024  # Flax's default


class Fp8Linear(nnx.Module):
    """A stack of layers with the matmul of Linen's ``Fp8DirectDotGeneralOp``, which NNX lacks."""

    def __init__(self, linear: nnx.Linear) -> None:
        self.kernel = linear.kernel
        depth = len(linear.kernel)
        scaling = {}
        for operand in ("lhs", "rhs", "grad"):
            scaling[f"{operand}_scale"] = nnx.Param(jnp.ones((depth, 1)))
            scaling[f"{operand}_amax_history"] = nnx.Param(jnp.zeros((depth, HISTORY_LENGTH)))
        self.scaling = nnx.data(scaling)

    def __call__(self, x: jax.Array) -> jax.Array:
        return fp8_ops.fp8_scaled_dot_general(
            x,
            self.kernel[...].astype(x.dtype),
            (((x.ndim - 1,), (0,)), ((), ())),
            preferred_element_type=x.dtype,
            quantize_compute_type=x.dtype,
            **{name: variable[...] for name, variable in self.scaling.items()},
        )


def lower_with_flax_fp8(job: Job, mesh: Mesh) -> jax.stages.Lowered:
    """Lowers the job's step for a mesh that has all axes of ``by_hand``."""

    def create_model() -> Any:
        model = job.create_model()
        layers = model.layers.layers
        for name in PROJECTIONS:
            setattr(layers, name, Fp8Linear(getattr(layers, name)))
        return model

    def label(params: Any) -> Any:
        return jax.tree.map_with_path(
            lambda path, _: "scaling" in jax.tree_util.keystr(path), params
        )

    def choose_fp8_spec(path: str, x: jax.ShapeDtypeStruct) -> jax.P:
        return jax.P() if "scaling" in path else choose_spec(path, x)

    overwrite = optax.stateless_with_tree_map(jnp.subtract)
    optimizer = optax.partition({True: overwrite, False: job.make_optimizer(mesh)}, label)
    loss_fn = functools.partial(sharded_loss, mesh=mesh, job=job)
    batch_sharding = jax.NamedSharding(mesh, jax.P(BATCH))
    return lower_sharded_step(
        create_model, loss_fn, optimizer, job.batch, batch_sharding, choose_fp8_spec
    )
