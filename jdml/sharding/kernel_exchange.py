"""Runs a kernel that needs whole sequences on devices that each hold a part of the positions.

An all-to-all exchanges positions for heads before the kernel, and another exchanges them back, as
in DeepSpeed Ulysses (Jacobs et al., 2023). Arrays are ``[*batch, heads, group, positions, ...]``,
and the keys of grouped queries have a group of size 1. Arrays of floats come split by their
positions; masks come whole. If the devices do not divide the heads, groups are cut into parts with
a copy of their keys each, the heads of all samples are pooled, and zeros fill the rest.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

SEQUENCE_DIM = 3
"""The dim of the positions while the kernel runs, after those of samples, heads and group."""


def is_sequence_sharded(array: Any) -> bool:
    """Whether an operand or a result of a kernel is split by its positions."""
    return bool(jnp.issubdtype(array.dtype, jnp.floating))


class HeadPartition(NamedTuple):
    """How ``parts`` devices share out the independent dims of a kernel.

    Attributes:
      samples, heads, group: The sizes of these dims.
      parts: The number of devices.
      copies: The number of parts into which a group is cut.
    """

    samples: int
    heads: int
    group: int
    num_devices: int
    copies: int

    @classmethod
    def from_shape(cls, shape: Sequence[int], num_devices: int) -> "HeadPartition":
        """The shares of ``[*batch, heads, group]`` with the least padding, then fewest copies."""
        *batch, heads, group = shape
        divisors = (n for n in range(1, group + 1) if group % n == 0)
        options = (cls(math.prod(batch), heads, group, num_devices, n) for n in divisors)
        return min(options, key=lambda shares: shares.padding_factor)

    @property
    def num_units(self) -> int:
        """The number of units that are shared out."""
        return self.samples * self.heads * self.copies

    @property
    def padding_factor(self) -> float:
        """The work of a device, as a multiple of its share."""
        return math.ceil(self.num_units / self.num_devices) * self.num_devices / self.num_units

    @property
    def dim(self) -> int:
        """The dim that is shared out: the heads, or else the samples merged with them."""
        return 0 if self.heads * self.copies % self.num_devices else 1

    def to_units(self, x: jax.Array) -> jax.Array:
        """``[samples, heads, group, ...]`` with a :attr:`dim` that the devices divide."""
        samples, heads, group, *rest = x.shape
        is_shared = heads == group == 1 and (self.dim == 1 or samples == 1)
        if is_shared and not is_sequence_sharded(x):  # one mask serves all rows
            return x
        samples = samples if self.dim == 1 else self.samples
        x = jnp.broadcast_to(x, (samples, self.heads, max(group, self.copies), *rest))
        if self.dim == 1:
            return x.reshape(samples, self.heads * self.copies, -1, *rest)
        return pad_dim_to_multiple(x.reshape(self.num_units, 1, -1, *rest), 0, self.num_devices)

    def from_units(self, x: jax.Array, is_shared_by_group: bool) -> jax.Array:
        """The transpose of :meth:`to_rows`: the gradients of a key's copies are summed."""
        x = x[: self.num_units].reshape(self.samples, self.heads, -1, *x.shape[SEQUENCE_DIM:])
        return x.sum(axis=2, keepdims=True) if is_shared_by_group else x


def with_sequence_exchange(
    function: Callable[..., Sequence[jax.Array]],
    axis: str,
    num_dims: int,
    operands: Sequence[Any],
    results: Sequence[Any],
) -> Callable[..., list[jax.Array]]:
    """``function`` for shards whose positions are split over a manual axis.

    Args:
      function: The kernel, from its operands to its results.
      axis: The mesh axis.
      num_dims: The number of independent dims.
      operands, results: Their global shapes, without the padding of the positions.
    """

    def run(*shards: jax.Array) -> list[jax.Array]:
        batch = shards[0].shape[: num_dims - 2]
        shares = HeadPartition.from_shape(shards[0].shape[:num_dims], jax.lax.axis_size(axis))

        def by_heads(x: jax.Array, whole: Any) -> jax.Array:
            x = shares.to_units(flatten_batch_dims(batch, x))
            if is_sequence_sharded(x):
                x = jax.lax.all_to_all(x, axis, shares.dim, SEQUENCE_DIM, tiled=True)
                return jax.lax.slice_in_dim(x, 0, whole.shape[num_dims], axis=SEQUENCE_DIM)
            if x.shape[shares.dim] == 1:
                return x
            size = x.shape[shares.dim] // shares.num_devices
            start = size * jax.lax.axis_index(axis)
            return jax.lax.dynamic_slice_in_dim(x, start, size, shares.dim)

        def by_positions(x: jax.Array, whole: Any) -> jax.Array:
            x = pad_dim_to_multiple(x, SEQUENCE_DIM, shares.num_devices)
            x = jax.lax.all_to_all(x, axis, SEQUENCE_DIM, shares.dim, tiled=True)
            x = shares.from_units(x, is_shared_by_group=whole.shape[num_dims - 1] == 1)
            return x.reshape(*batch, *x.shape[1:])

        return list(map(by_positions, function(*map(by_heads, shards, operands)), results))

    return run


def flatten_batch_dims(batch: tuple[int, ...], x: jax.Array) -> jax.Array:
    """Merges the leading dims of ``x``, which broadcast to ``batch``."""
    rest = x.shape[len(batch) :]
    if math.prod(x.shape[: len(batch)]) > 1:  # a mask that all samples share stays one
        x = jnp.broadcast_to(x, batch + rest)
    return x.reshape(-1, *rest)


def pad_dim_to_multiple(x: jax.Array, dim: int, multiple: int) -> jax.Array:
    """``x`` with zeros at the end of a dim."""
    widths = [(0, -size % multiple if i == dim else 0) for i, size in enumerate(x.shape)]
    return jnp.pad(x, widths) if x.shape[dim] % multiple else x
