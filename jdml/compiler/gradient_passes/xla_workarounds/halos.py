"""Lets each device slide a window, as of a convolution or of pooling, over its own shard of a dim.

Near the ends of a shard, a window also reads rows of other shards, the *halos*. A window of 3 rows
with a stride of 2 and no padding, on two devices::

    input     0 1 2 3 4 | 5 6 7 8 ·      9 rows, padded to two shards of 5
    output    0   1     | 2   3          4 rows
    read      0 1 2 3 4 | 4 5 6 7 8      device 1 receives row 4

All devices run the same program, so each receives the largest halo that any of them needs.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes
from jdml.sharding.trees.divisibility import count_shards


class RowRanges(NamedTuple):
    """The rows that each device reads: ``length`` rows from ``first + step * shard_index``.

    Attributes:
      first, step, length: Rows before the start or beyond the end of the array are its padding.
      padding: What the local operation must add around these rows, once it has dilated them.
    """

    first: int
    step: int
    length: int
    padding: tuple[int, int] = (0, 0)

    def count_halo_rows(self, shard_size: int, num_shards: int) -> tuple[int, int]:
        """Returns the most rows that a device reads before its shard, and after it."""
        offsets = self.first, self.first + (self.step - shard_size) * (num_shards - 1)
        return max(-min(offsets), 0), max(max(offsets) + self.length - shard_size, 0)


class WindowedDim(NamedTuple):
    """A dim that a window slides along: its input, kernel and output sizes, and its parameters."""

    input: int
    kernel: int
    output: int
    stride: int
    input_dilation: int
    kernel_dilation: int
    padding_before: int
    splits_kernel: bool = False
    """Whether the kernel is sharded with the input instead of the output, as in its gradient."""

    @property
    def splits_output(self) -> bool:
        """Whether equal shards of the input correspond to equal shards of the output."""
        return self.output * self.stride == self.input * self.input_dilation

    def get_shard_size(self, num_shards: int) -> int:
        """Returns the rows per device of the output, or of the kernel if that is split."""
        size = self.kernel if self.splits_kernel else self.output
        # All shards must start at the same place between two rows of a dilated input.
        multiple = self.input_dilation // math.gcd(self._spacing, self.input_dilation)
        return math.ceil(size / (num_shards * multiple)) * multiple

    def find_row_ranges(self, num_shards: int) -> RowRanges:
        """Returns the rows of the input that each device needs."""
        shard_size, dilation = self.get_shard_size(num_shards), self.input_dilation
        kernel = shard_size if self.splits_kernel else self.kernel
        output = self.output if self.splits_kernel else shard_size
        # The number of positions that a device's windows cover in the dilated input.
        extent = (output - 1) * self.stride + (kernel - 1) * self.kernel_dilation + 1
        first = -(self.padding_before // dilation)
        before = self.padding_before % dilation
        length = max((extent - before - 1) // dilation + 1, 1)
        after = extent - before - (length - 1) * dilation - 1
        # XLA's simplifier can mistake such a window for an encoded batch dim, and abort. One more
        # row, which the padding crops again, avoids that.
        if before == after == 0 and kernel == dilation > 1:
            length += 1
            after = -dilation
        return RowRanges(first, shard_size * self._spacing // dilation, length, (before, after))

    @property
    def _spacing(self) -> int:
        """The distance in the dilated input between two rows of the split output or kernel."""
        return self.kernel_dilation if self.splits_kernel else self.stride


def read_rows(x: jax.Array, dim: int, ranges: RowRanges, axes: Axes, mesh: Mesh) -> jax.Array:
    """Returns a device's range of rows, given its shard ``x`` inside a ``shard_map``.

    Rows beyond the first and the last shard are zeros. The function is linear, so its transpose
    adds each row to the shard that owns it.
    """
    shard_size = x.shape[dim]
    before, after = ranges.count_halo_rows(shard_size, count_shards(axes, mesh))
    # A halo that is longer than a shard comes from several devices.
    parts = [x]
    for distance, missing in enumerate(range(before, 0, -shard_size), start=1):
        edge = jax.lax.slice_in_dim(x, max(shard_size - missing, 0), shard_size, axis=dim)
        parts.insert(0, _send(edge, distance, axes, mesh))
    for distance, missing in enumerate(range(after, 0, -shard_size), start=1):
        edge = jax.lax.slice_in_dim(x, 0, min(missing, shard_size), axis=dim)
        parts.append(_send(edge, -distance, axes, mesh))
    extended = jax.lax.concatenate(parts, dim)
    start = before + ranges.first
    if ranges.step == shard_size:
        return jax.lax.slice_in_dim(extended, start, start + ranges.length, axis=dim)
    drift = (ranges.step - shard_size) * jax.lax.axis_index(axes)
    return jax.lax.dynamic_slice_in_dim(extended, start + drift, ranges.length, dim)


def fill_padding(
    rows: jax.Array, dim: int, ranges: RowRanges, axes: Axes, size: int, value: Any
) -> jax.Array:
    """Writes ``value`` to the results of :func:`read_rows` that lie outside of ``size`` rows."""
    start = ranges.first + ranges.step * jax.lax.axis_index(axes)
    positions = start + jax.lax.broadcasted_iota(start.dtype, rows.shape, dim)
    is_inside = (positions >= 0) & (positions < size)
    return jax.lax.select(is_inside, rows, jax.lax.full_like(rows, value))


def _send(x: jax.Array, distance: int, axes: Axes, mesh: Mesh) -> jax.Array:
    """Sends ``x`` to the shard that is ``distance`` further on. Without a sender, gives zeros."""
    num_shards = count_shards(axes, mesh)
    if abs(distance) >= num_shards:
        return jnp.zeros_like(x)
    # ppermute numbers the devices in the order of the mesh's axes, whatever order it is given.
    mesh_order = tuple(axis for axis in mesh.axis_names if axis in axes)
    device_ids = np.arange(num_shards).reshape([mesh.shape[axis] for axis in mesh_order])
    by_shard = device_ids.transpose([mesh_order.index(axis) for axis in axes]).ravel().tolist()
    sources = range(max(-distance, 0), num_shards - max(distance, 0))
    return jax.lax.ppermute(x, mesh_order, [(by_shard[i], by_shard[i + distance]) for i in sources])
