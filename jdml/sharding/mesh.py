"""Builds meshes for simulated CPUs, one slice, several slices, and several processes.

``shape`` gives the full size of each axis. ``dcn`` gives the number of slices that an axis spans
over the slow network between slices. The rest of that axis, and every other axis, stays inside a
slice, on its fast links. For example, ``make_mesh({"data": 4, "model": 2}, dcn={"data": 2})`` uses
eight devices in two slices of four: ``data`` spans 2 slices × 2 devices, and ``model`` stays inside
a slice.

The helpers of ``jdml.sharding`` take such sizes in place of a mesh, and then call ``make_mesh``.
"""

import math
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.experimental import mesh_utils
from jax.sharding import AbstractMesh, AxisType, Mesh

from jdml._checks import abridged, refuse
from jdml.runtime.hosts import join_launched_job
from jdml.runtime.numbering import get_slice_index
from jdml.tracing.components import group_by

WORKERS = "data"
"""The mesh axis whose positions are the workers, if the step has any."""

Sizes = Mapping[str, int]
"""Axis name → size, which stands for ``make_mesh(sizes)``."""

SEQ = "seq"
"""The mesh axis of context parallelism. It shards the sequence, and weights as FSDP does."""


def make_mesh(
    shape: Mapping[str, int],
    dcn: Mapping[str, int] | None = None,
    devices: Sequence[Any] | None = None,
) -> Mesh:
    """Creates a mesh with the axes of ``shape``, in that order, all of type ``Auto``.

    Examples:
      >>> import jax
      >>> from jdml.sharding import make_mesh
      >>> jax.config.update("jax_num_cpu_devices", 8)  # simulated devices
      >>> dict(make_mesh({"data": -1, "model": 2}).shape)
      {'data': 4, 'model': 2}

    Args:
      shape: axis name → size; at most one size may be −1, which stands for all remaining devices.
      dcn: axis name → number of slices that the axis spans (a divisor of its size); the product is
        the number of slices. If the devices have no slice index, each process counts as a slice,
        and with a single process each block of consecutive devices does.
      devices: the devices to use; all by default.

    Raises:
      ValueError: the sizes do not multiply to the number of devices, ``dcn`` does not fit, or TPU
        devices are not a rectangular block of their slice.
      RuntimeError: the launcher has started several processes, and this one has used JAX before it
        could connect to them.
    """
    if not isinstance(shape, Mapping):
        refuse("make_mesh", "shape", shape, "a dict of axis sizes, such as {'data': 2, 'model': 2}")
    if dcn is not None and not isinstance(dcn, Mapping):
        refuse("make_mesh", "dcn", dcn, "a dict of slices per axis; pass devices as devices=")
    if devices is None:
        join_launched_job()
    devices = list(jax.devices() if devices is None else devices)
    if int(os.environ.get("JDML_NUM_PROCESSES", "1")) > jax.process_count():
        raise RuntimeError(
            f"jdml launch has started {os.environ['JDML_NUM_PROCESSES']} processes, but they are "
            "not connected, so each would train its own copy of the model. Call jdml.initialize() "
            "before using JAX; or set JDML_NUM_PROCESSES=1 in the script, if they are independent."
        )
    sizes = resolve_sizes(shape, len(devices))
    names = tuple(sizes)
    slices_per_axis = _get_slices_per_axis(sizes, dcn or {})
    slice_shape = [sizes[name] // slices_per_axis[name] for name in names]
    num_slices = math.prod(slices_per_axis.values())
    if num_slices == 1:
        slices = _group_devices(devices, get_slice_index)
        if devices[0].platform == "tpu" and len(slices) > 1:
            raise ValueError(
                f"make_mesh: the devices are in {len(slices)} slices; name the axis that spans "
                f"them, for example dcn={{{names[0]!r}: {len(slices)}}}"
            )
        grid = _arrange_devices(slice_shape, devices)
    else:
        blocks = [
            _arrange_devices(slice_shape, block)
            for block in _split_into_slices(devices, num_slices)
        ]
        # Lay out the slices in a grid of the dcn sizes, and join their device grids into one.
        outer = np.empty(num_slices, dtype=object)
        outer[:] = blocks
        grid = np.block(outer.reshape(list(slices_per_axis.values())).tolist())
    return Mesh(grid, names, axis_types=(AxisType.Auto,) * len(names))


def as_mesh(caller: str, mesh: Mesh | Sizes) -> Mesh:
    """Validates a public function's ``mesh`` argument; axis sizes become a mesh of all devices."""
    if isinstance(mesh, Mapping):
        return make_mesh(mesh)
    if not isinstance(mesh, Mesh | AbstractMesh):
        refuse(caller, "mesh", mesh, "sizes such as {'fsdp': -1}, or a mesh from make_mesh")
    return mesh


def as_any_mesh(caller: str, mesh: Mesh | AbstractMesh | Sizes) -> Mesh | AbstractMesh:
    """Calls :func:`as_mesh`, for a function that also works with an ``AbstractMesh``."""
    return mesh if isinstance(mesh, AbstractMesh) else as_mesh(caller, mesh)


def resolve_sizes(shape: Mapping[str, int], num_devices: int) -> dict[str, int]:
    """Validates the axis sizes, and replaces −1 so that they multiply to ``num_devices``."""
    if not shape:
        raise ValueError("make_mesh: expected at least one axis, got none; write {'data': -1}")
    for name, size in shape.items():
        if not isinstance(name, str) or not name:
            raise ValueError(f"make_mesh: an axis name is a non-empty string, got {name!r}")
        if isinstance(size, bool) or not isinstance(size, (int, np.integer)):
            raise ValueError(f"make_mesh: size of axis {name!r} must be an int, got {size!r}")
        if size < 1 and size != -1:
            raise ValueError(f"make_mesh: size of axis {name!r} must be positive or -1, got {size}")
    sizes = {name: int(size) for name, size in shape.items()}
    free = [name for name, size in sizes.items() if size == -1]
    known = math.prod(size for size in sizes.values() if size != -1)
    if len(free) > 1:
        raise ValueError(f"make_mesh: at most one axis may be -1, got {free}; give all but one")
    if free and num_devices % known == 0:
        sizes[free[0]] = num_devices // known
    elif known != num_devices or free:
        what = "divide" if free else "be"
        raise ValueError(
            f"make_mesh: sizes {dict(shape)} multiply to {known}, which must {what} the number of "
            f"devices, {num_devices}; change a size, let one axis be -1, or pass the devices to "
            "use as devices="
        )
    return sizes


def _get_slices_per_axis(sizes: Mapping[str, int], dcn: Mapping[str, int]) -> dict[str, int]:
    """Returns the number of slices that each axis of the mesh spans."""
    for name, count in dcn.items():
        if name not in sizes:
            raise ValueError(f"make_mesh: dcn axis {name!r} is not in the shape {dict(sizes)}")
        if isinstance(count, bool) or not isinstance(count, (int, np.integer)):
            raise ValueError(f"make_mesh: dcn entry of {name!r} must be an int, got {count!r}")
        if count < 1 or sizes[name] % count:
            raise ValueError(
                f"make_mesh: axis {name!r} has size {sizes[name]} and cannot span {count} slices; "
                "its size counts all slices together and must be a multiple of its dcn entry"
            )
    return {name: int(dcn.get(name, 1)) for name in sizes}


def _split_into_slices(devices: list[Any], num_slices: int) -> list[list[Any]]:
    """Groups the devices by hardware slice, else by process, else into consecutive blocks."""
    if len(devices) % num_slices:
        raise ValueError(
            f"make_mesh: {len(devices)} devices cannot be divided into {num_slices} equal slices"
        )
    per_slice = len(devices) // num_slices
    slices = _group_devices(devices, get_slice_index)
    processes = _group_devices(devices, lambda device: device.process_index)
    if len(slices) > 1:
        groups, exact = slices, devices[0].platform == "tpu"
    else:
        groups, exact = processes, False
    sizes = {len(group) for group in groups.values()}
    # A requested slice must be exactly one TPU slice. Other groups may be combined, but not split.
    fits = sizes == {per_slice} if exact else not any(per_slice % size for size in sizes)
    if len(groups) > 1 and not fits:
        counts = {index: len(group) for index, group in groups.items()}
        raise ValueError(
            f"make_mesh: dcn asks for {num_slices} slices of {per_slice} devices, but the devices "
            f"come in {'slices' if groups is slices else 'processes'} of {counts}; the product of "
            f"the dcn entries should be {len(groups)}"
        )
    ordered = [device for group in groups.values() for device in group]
    return [ordered[i : i + per_slice] for i in range(0, len(ordered), per_slice)]


def _group_devices(devices: list[Any], key: Callable[[Any], int]) -> dict[int, list[Any]]:
    return dict(sorted(group_by(devices, key).items()))


def _arrange_devices(shape: list[int], devices: list[Any]) -> np.ndarray:
    """Arranges the devices of one slice in a grid that suits their links."""
    is_tpu = devices[0].platform == "tpu"
    try:
        grid = mesh_utils.create_device_mesh(
            shape, devices=devices, allow_split_physical_axes=is_tpu
        )
    except AssertionError as error:  # JAX asserts that the chips' coordinates leave no hole.
        if not is_tpu:
            raise
        ids = abridged([device.id for device in devices], 8)
        raise ValueError(
            f"make_mesh: a mesh of {len(devices)} TPU devices (ids {ids}) does not suit their "
            "slice, because it must cover a rectangular block of chips. Let one axis be -1 to use "
            "all devices, or pass such a block as devices=."
        ) from error
    return np.asarray(grid, dtype=object)


def get_batch_axes(mesh: Mesh) -> tuple[str, ...]:
    """Returns the mesh axes over which the batch is sharded."""
    usual = tuple(axis for axis in (WORKERS, "fsdp") if axis in mesh.shape)
    return (*usual, "expert") if mesh.shape.get("expert", 1) > 1 else usual
