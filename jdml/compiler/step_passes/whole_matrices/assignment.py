"""Chooses the mesh axes over which the matrices of a stack are divided.

A region, such as Muon's iteration, treats the matrices of a *stack*, such as
``[layers, rows, columns]``, independently, so devices can take different ones. Each mesh axis has
one of three roles:

- It already shards a stack dim, as ``expert`` and ``stage`` do. Nothing crosses it.
- It shards rows or columns, as ``fsdp`` and ``model`` do. An all-to-all exchanges the shards for
  whole matrices. The stack is padded if the devices do not divide it.
- It holds replicas, as ``data`` does. Replicas can share the work, but must then all-gather the
  results, so they form groups of the size that minimizes the estimated time.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from jax.sharding import Mesh

from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes, AxesPerDim
from jdml.compiler.step_passes.whole_matrices.operations import MatrixCosts
from jdml.runtime.numbering import get_slice_index
from jdml.sharding.trees.divisibility import count_shards

FLOPS_PER_BYTE, FLOPS_PER_BYTE_BETWEEN_SLICES = 1_000, 10_000
"""The FLOPs that take as long as sending a byte: an H100's TF32 over NVLink, and InfiniBand."""


class StackedArray(NamedTuple):
    """An input or output of a region, described with its stack dims apart from the others.

    Attributes:
      stack_layout, matrix_layout: The mesh axes of the stack dims, and of the other dims.
      matrix_size, itemsize: The number of elements of one matrix, and the bytes of each.
    """

    stack_layout: AxesPerDim
    matrix_layout: AxesPerDim
    matrix_size: int
    itemsize: int


class MatrixAssignment(NamedTuple):
    """The division of a stack among the devices.

    Attributes:
      stack_layout: The axes that shard each stack dim, both outside of the region and inside it.
      local_shape: The sizes of the stack dims in one such shard.
      group_sizes: For the axes that divide that shard further, the number of neighboring devices
        that get different matrices.
    """

    stack_layout: AxesPerDim
    local_shape: tuple[int, ...]
    group_sizes: Mapping[str, int]

    @property
    def axes(self) -> Axes:
        """All axes along which devices get different matrices."""
        return (*sum(self.stack_layout, ()), *self.group_sizes)

    @property
    def matrices_per_device(self) -> int:
        """The number of matrices that each device computes, including padding."""
        return math.ceil(math.prod(self.local_shape) / math.prod(self.group_sizes.values()))


def assign_matrices(
    stack_shape: Sequence[int],
    inputs: Sequence[StackedArray],
    outputs: Sequence[StackedArray],
    costs: MatrixCosts,
    mesh: Mesh,
    usable_axes: Axes,
) -> MatrixAssignment | None:
    """Returns the division of a stack, or None if XLA's partitioning is at least as cheap.

    ``costs`` are those of one matrix. Replicas share their work only along ``usable_axes``.
    """
    arrays = [*inputs, *outputs]
    stack_layout = max((x.stack_layout for x in arrays), key=lambda x: sum(map(len, x)))
    stack_axes = sum(stack_layout, ())
    local_shape = tuple(
        size // count_shards(axes, mesh)
        for size, axes in zip(stack_shape, stack_layout, strict=True)
    )
    matrix_axes = [a for x in arrays for a in sum(x.matrix_layout, ()) if a not in stack_axes]
    assignment = MatrixAssignment(
        stack_layout, local_shape, {axis: mesh.shape[axis] for axis in matrix_axes}
    )
    # Thin products, as in a low-rank projection, send less if the large operand stays sharded.
    elements_per_move = sum(x.matrix_size for x in arrays if any(x.matrix_layout))
    elements_sent_if_moved = elements_per_move * assignment.matrices_per_device
    elements_sent_if_sharded = costs.sharded_elements * math.prod(local_shape)
    if elements_sent_if_moved > elements_sent_if_sharded:
        return None
    result_bytes = sum(x.matrix_size * x.itemsize for x in outputs)
    for axis in reversed(usable_axes):  # The last axes have the fastest links.
        if axis not in (*stack_axes, *matrix_axes):
            assignment = _share_among_replicas(assignment, axis, costs.flops / result_bytes, mesh)
    # XLA can keep a sharded stack dim by itself, unless a reshape merges it with another.
    may_be_merged = bool(stack_axes) and sum(size > 1 for size in stack_shape) > 1
    return assignment if assignment.group_sizes or may_be_merged else None


def _share_among_replicas(
    assignment: MatrixAssignment, axis: str, flops_per_result_byte: float, mesh: Mesh
) -> MatrixAssignment:
    """Divides each device's matrices among the best number of its replicas along ``axis``."""
    slices = np.vectorize(get_slice_index)(mesh.devices)
    slices = np.moveaxis(slices, mesh.axis_names.index(axis), -1)

    def estimate_time_in_flops(group_size: int) -> float:
        crosses_slices = np.ptp(slices.reshape(-1, group_size), axis=1).any()
        flops_per_sent_byte = FLOPS_PER_BYTE_BETWEEN_SLICES if crosses_slices else FLOPS_PER_BYTE
        num_matrices = math.ceil(assignment.matrices_per_device / group_size)
        # Per byte of its results, a device computes it, and sends it to the rest of its group.
        return num_matrices * (flops_per_result_byte + (group_size - 1) * flops_per_sent_byte)

    axis_size = mesh.shape[axis]
    best_size = min(
        (n for n in range(1, axis_size + 1) if axis_size % n == 0), key=estimate_time_in_flops
    )
    if best_size == 1:
        return assignment
    return assignment._replace(group_sizes={**assignment.group_sizes, axis: best_size})
