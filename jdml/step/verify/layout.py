"""Chooses a mesh for a reference that fits no single device, and moves arrays to a reference.

A sharded reference is still the user's program under plain ``jax.jit``. Only its arguments and
results have shardings, and XLA derives the rest.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import jax
from jax.sharding import Mesh, Sharding

from jdml._typing import PyTree
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.traced.case import TracedRun
from jdml.compiler.gradient_passes.auto_sharding.infer import infer_specs
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.mesh import build_mesh, format_mesh, mesh_to_layout
from jdml.compiler.task import LossTask
from jdml.sharding.multihost.arrays import is_key, put_local_shards
from jdml.sharding.trees.host_copy import HostCopy
from jdml.step.state.offload import HOST

ONE_DEVICE = "one device"


def describe_sharded_reference(mesh: Mesh) -> str:
    """Returns the name of a sharded reference, for ``Verification.reference``."""
    return f"{format_mesh(mesh)}, sharded because with this batch the model fits no single device"


def choose_reference_mesh(
    task: LossTask, step_mesh: Mesh, free: float, num_copies: float
) -> Mesh | None:
    """Returns the plainest mesh on which the loss is estimated to fit, or None.

    Args:
      task: The loss that the reference differentiates.
      step_mesh: The step's mesh, whose devices the reference uses.
      free: The available bytes per device.
      num_copies: The number of extra copies of the parameters that the comparison needs.
    """
    devices = list(step_mesh.devices.flat)
    case = _make_loss_case(task, devices)
    possible = (layout for layout in case.layouts() if not case.refusal(layout))
    fitting = [x for x in possible if is_estimated_to_fit(task, devices, x, free, num_copies)]
    if not fitting:
        return None
    # Prefer a different layout than the step's, so that a compiler bug does not affect both.
    layout = min(fitting, key=lambda x: (x == mesh_to_layout(step_mesh), x.model, x.data))
    return build_mesh(layout.sizes, devices)


def infer_reference_specs(task: LossTask, mesh: Mesh) -> PyTree:
    """Returns the specs of the parameters, without the user's annotations for the step's mesh."""
    return infer_specs(task.loss, task.params, task.batch, mesh, **task.loss_keywords)


def is_estimated_to_fit(
    task: LossTask, devices: Sequence[Any], layout: Layout, free: float, num_copies: float
) -> bool:
    """Checks whether the task's step and extra copies of its parameters fit in ``free`` bytes."""
    num_devices = math.prod(layout.sizes.values())
    memory = _make_loss_case(task, devices[:num_devices]).predict(layout).memory
    return memory.total + num_copies * memory.parameters <= free


def _make_loss_case(task: LossTask, devices: Sequence[Any]) -> TracedRun:
    """Returns the cost model's input for the full batch, without micro-batches or remat.

    Without remat, the estimate does not depend on the device's memory, so any value will do.
    """
    case = TaskCosts(task, devices, "none").model.get_run(Layout(), 1e15)
    return dataclasses.replace(case, accumulate=1, more_axes=())


def move(array: Any, sharding: Any) -> Any:
    """Places an array or its type, and leaves no copy of it on the host."""
    if isinstance(array, jax.Array) and array.sharding.memory_kind == HOST:
        array = HostCopy(array).to_array("device")
    # JAX caches the host's copy for as long as the array lives, so move a temporary view. Such a
    # view cannot have a weak type.
    if _passes_through_host(array, sharding) and not array.weak_type:
        shards = [shard.data for shard in array.addressable_shards]
        array = jax.make_array_from_single_device_arrays(array.shape, array.sharding, shards)
    # Simulated devices can deadlock if several programs with collectives are queued.
    return jax.block_until_ready(put_local_shards(array, sharding))


def _passes_through_host(array: Any, sharding: Sharding) -> bool:
    if not isinstance(array, jax.Array) or is_key(array) or not array.is_fully_addressable:
        return False
    return not (array.is_fully_replicated or array.sharding.is_equivalent_to(sharding, array.ndim))
