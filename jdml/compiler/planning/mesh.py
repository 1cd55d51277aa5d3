"""Builds the mesh of a step from axis sizes, and converts it to the cost models' ``Layout``.

``mesh_search`` chooses the sizes that the user has left open.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh

from jdml._checks import is_int, refuse
from jdml.compiler.costs.layout import AXES, BASIC_AXES, Layout
from jdml.compiler.pipeline.schedule import gpipe, zero_bubble
from jdml.compiler.step_plan import StepPlan
from jdml.sharding import make_mesh
from jdml.sharding.mesh import resolve_sizes


def resolve_mesh(mesh: Any, devices: Sequence[Any] | None, caller: str = "Trainer") -> Mesh:
    """Validates the ``mesh`` argument, a ``Mesh`` or a dict of axis sizes, and returns a mesh."""
    if isinstance(mesh, Mesh):
        if devices is not None:
            raise ValueError(
                f"{caller}: a Mesh has its devices; leave out devices=, or give sizes."
            )
        return mesh
    if not isinstance(mesh, Mapping):
        refuse(caller, "mesh", mesh, "sizes such as {'data': 2, 'fsdp': 4}, a Mesh, or None")
    _check_axes(mesh, caller)
    sizes = {axis: mesh.get(axis, 1) for axis in AXES}
    if not all(is_int(size) and (size > 0 or size == -1) for size in sizes.values()):
        refuse(caller, "mesh", mesh, "positive sizes, -1 for all remaining devices, or 'auto'")
    devices = list(devices or jax.devices())
    num_requested = math.prod(size for size in sizes.values() if size != -1)
    num_open_axes = list(sizes.values()).count(-1)
    # Every process needs devices, so only a single-process job can leave some unused.
    if num_open_axes == 0 and jax.process_count() == 1:
        devices = devices[:num_requested]
    # Optional axes of size 1 are dropped. A -1 means 1 if the other axes take all devices.
    trivial_sizes = [1]
    if num_open_axes == 1 and num_requested == len(devices):
        trivial_sizes.append(-1)
    kept_sizes = {}
    for axis, size in sizes.items():
        if axis in BASIC_AXES or size not in trivial_sizes:
            kept_sizes[axis] = size
    return build_mesh(kept_sizes, devices, allows_uneven_slices=False)


def _check_axes(sizes: Mapping[str, Any], caller: str) -> None:
    for axis in sizes:
        if axis not in AXES:
            raise ValueError(
                f"{caller}: the mesh has the axis {axis!r}, which the planner cannot use. Its axes "
                f"are {', '.join(map(repr, AXES))}. For other names, give all sizes, and "
                f"their roles, as in axis_roles={{{axis!r}: 'data'}}."
            )


def get_fixed_sizes(mesh: Any, caller: str) -> dict[str, int]:
    """Returns the axis sizes that the search must keep; an omitted axis is fixed to 1."""
    if mesh is None:
        return {}
    _check_axes(mesh, caller)
    sizes = {}
    for axis in AXES:
        size = mesh.get(axis, 1)
        if size in ("auto", -1):
            continue
        if not is_int(size) or size <= 0:
            refuse(caller, "mesh", mesh, "positive sizes, or 'auto' for a size that is planned")
        sizes[axis] = size
    return sizes


def mesh_to_layout(mesh: Mesh, **pipeline: Any) -> Layout:
    """Converts a mesh to a ``Layout``; ``pipeline`` sets fields such as ``micro_batches``."""
    fields: dict[str, Any] = {axis: mesh.shape.get(axis, 1) for axis in AXES}
    return Layout(**fields, **pipeline)


def plan_to_layout(step_plan: StepPlan) -> Layout:
    """Converts a plan's mesh and pipeline to a ``Layout``; unknown schedules count as 1F1B."""
    pipeline = step_plan.stages.value
    if pipeline is None:
        return mesh_to_layout(step_plan.mesh.value)
    schedule = pipeline.schedule
    name = {gpipe(): "gpipe", zero_bubble(): "zero_bubble"}.get(schedule, "1f1b")
    if schedule.chunks > 1:
        name = f"interleaved:{schedule.chunks}"
    mesh = step_plan.mesh.value
    # A short batch may have fewer micro-batches than stages, which the cost model does not cover.
    micro_batches = max(pipeline.micro_batches, mesh.shape["stage"])
    return mesh_to_layout(mesh, micro_batches=micro_batches, schedule=name)


def build_mesh(
    sizes: Mapping[str, int], devices: Sequence[Any], *, allows_uneven_slices: bool = True
) -> Mesh:
    """Builds a mesh. With several TPU slices, ``data`` (or else ``stage``) spans the slices.

    With ``allows_uneven_slices``, other axes span them if the slices do not divide the batch's
    shards. The planner chooses such a mesh for an odd batch on two slices.

    Raises:
      ValueError: the sizes do not suit the devices or their slices.
    """
    num_slices = count_slices(devices)
    if num_slices == 1:
        return make_mesh(sizes, None, devices)
    fields: dict[str, Any] = resolve_sizes(sizes, len(devices))
    layout = Layout(**fields)
    dcn = layout.assign_slices(num_slices)
    may_any_axis_span = allows_uneven_slices and layout.num_batch_shards % num_slices != 0
    if not layout.suits_slices(num_slices) and not may_any_axis_span:
        raise ValueError(
            f"The mesh {layout} does not suit {num_slices} TPU slices, because only data or stage "
            f"spans the slow network between them. Make one of these a multiple of {num_slices}, "
            f"or pass mesh=jdml.make_mesh({layout.sizes}, dcn={dcn})."
        )
    return make_mesh(sizes, dcn, devices)


def count_slices(devices: Sequence[Any]) -> int:
    """Returns the number of TPU slices, or 1 for other devices."""
    slices = {getattr(device, "slice_index", 0) for device in devices if device.platform == "tpu"}
    return max(len(slices), 1)


def format_mesh(mesh: Mesh) -> str:
    """Formats a mesh, as in ``data=2 × fsdp=4 on 8 devices (cpu)``."""
    axes = " × ".join(f"{axis}={size}" for axis, size in mesh.shape.items() if size > 1)
    kind = f"({mesh.devices.flat[0].device_kind})"
    return f"{axes} on {mesh.size} devices {kind}" if axes else f"one device {kind}"
