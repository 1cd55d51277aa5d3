"""Chooses the collectives with which FSDP gathers weights and reduces gradients.

By default XLA inserts them. With ``fsdp_codec=``, jdml inserts its own collectives,
which compress their values (to int8, for example), and the planned mesh and specs favor FSDP.
Between CPU processes, jdml's collectives are also used without compression, since they are faster.
"""

import dataclasses

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.communicate.fsdp import fsdp_request
from jdml.compiler.gradient_passes.auto_sharding.infer import infer_specs
from jdml.compiler.gradient_passes.quantized_fsdp.marks import mark_p
from jdml.compiler.planning.mesh import build_mesh, count_slices
from jdml.compiler.step_plan import Decision
from jdml.compiler.task import LossTask
from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.arrays import axes_across_processes
from jdml.sharding.operations.gathered import QuantizationRequest
from jdml.sharding.platforms import platform
from jdml.tracing.walk import walk_equations

MIN_SIZE = 2**12
"""With a codec, FSDP shards weights that have at least this many elements.

The threshold is low because the exact all-reduce of a replicated weight's gradient sends up to four
times the bytes of a gather and a reduction in int8.
"""


def mesh_for_codec(task: LossTask, planned: Decision[Mesh]) -> Decision[Mesh]:
    """Moves devices from ``data`` to ``fsdp`` if there is a codec; ``data`` still spans slices."""
    if task.options.fsdp_codec is None or task.prefers_data_parallelism:
        return planned
    mesh = planned.value
    devices = sorted(mesh.devices.flat, key=lambda device: device.id)
    num_slices = count_slices(devices)
    if mesh.shape[WORKERS] <= num_slices:  # WORKERS is the axis `data`.
        return planned
    mesh = build_mesh({**mesh.shape, WORKERS: num_slices, "fsdp": -1}, devices)
    return Decision(mesh, "jdml", "FSDP in place of data parallelism, for fsdp_codec")


def specs_for_codec(task: LossTask, mesh: Mesh) -> PyTree:
    """Infers specs that also shard small weights."""
    keywords = task.loss_keywords
    return infer_specs(task.loss, task.params, task.batch, mesh, min_size=MIN_SIZE, **keywords)


def exact_request() -> QuantizationRequest:
    """Returns a request for jdml's FSDP collectives without compression."""
    return dataclasses.replace(fsdp_request("fsdp", weights=None, gradients=None), is_optional=True)


def choose_exact_exchange(task: LossTask, mesh: Mesh) -> Decision[QuantizationRequest | None]:
    """Chooses jdml's uncompressed collectives if FSDP spans CPU processes, and otherwise XLA's.

    XLA sums a gradient with an all-reduce, which sends twice the bytes of jdml's all-to-all.
    """
    left_to_xla = Decision(None, "jdml")
    if platform(mesh) != "cpu" or "fsdp" not in mesh.shape or mesh.shape.get("stage", 1) > 1:
        return left_to_xla
    if "fsdp" not in axes_across_processes(mesh):
        return left_to_xla
    # DP-SGD sums its gradients itself, and jdml's collectives are tuned for up to 32 bits.
    if task.options.privacy is not None or jax.config.values["jax_enable_x64"]:
        return left_to_xla
    if has_user_codec(task):
        return left_to_xla
    line = "FSDP spans CPU processes, so it sums gradients by an all-to-all, not by an all-reduce"
    return Decision(exact_request(), "jdml", effects=(line,))


def has_user_codec(task: LossTask) -> bool:
    """Checks whether the user has called ``compress_fsdp`` or ``quantize_fsdp``."""
    rules = task.options.rules
    is_marked = any(equation.primitive is mark_p for equation in walk_equations(task.jaxpr))
    return is_marked or (rules is not None and rules.fsdp_codec is not None)
