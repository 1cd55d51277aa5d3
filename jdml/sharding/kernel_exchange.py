"""Runs an attention kernel, which needs full sequences, on sequence-sharded inputs.

As in DeepSpeed Ulysses (Jacobs et al., 2023), an all-to-all reshards the inputs from sequence to
heads, and a second all-to-all reshards the results back. ``jdml.sharding.kernel`` uses this when it
lowers a kernel under context parallelism.

Arrays have the shape ``[*batch, heads, group, sequence, ...]``. In grouped-query attention,
``heads`` counts the key/value heads and ``group`` the query heads per key head; keys and values
have a group of size 1. Float arrays arrive sharded by sequence, and masks arrive with full
sequences.

If the heads are not divisible by the number of devices, three measures apply as needed: query
groups are split into subgroups with a copy of the keys each, the heads of all examples are merged
into one dim, and that dim is padded with zeros.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

SEQUENCE_DIM = 3
"""The index of the sequence dim in ``[batch, heads, group, sequence, ...]``."""


def is_sequence_sharded(array: Any) -> bool:
    """Checks whether a kernel's array is sharded by sequence: floats are, masks are not."""
    return bool(jnp.issubdtype(array.dtype, jnp.floating))


class HeadPartition(NamedTuple):
    """A distribution of attention heads over devices.

    The *unit* of distribution is one query subgroup of one key head of one example.

    Attributes:
      samples, heads, group: The sizes of the batch, head and group dims.
      num_devices: The size of the mesh axis.
      copies: The number of subgroups per query group, each with a copy of the keys.
    """

    samples: int
    heads: int
    group: int
    num_devices: int
    copies: int

    @classmethod
    def from_shape(cls, shape: Sequence[int], num_devices: int) -> "HeadPartition":
        """Partitions ``[*batch, heads, group]`` with the least padding, then the fewest copies."""
        *batch, heads, group = shape
        divisors = (n for n in range(1, group + 1) if group % n == 0)
        options = (cls(math.prod(batch), heads, group, num_devices, n) for n in divisors)
        return min(options, key=lambda partition: partition.padding_factor)

    @property
    def num_units(self) -> int:
        """The number of units to distribute."""
        return self.samples * self.heads * self.copies

    @property
    def padding_factor(self) -> float:
        """The ratio of the work with padding to the work without."""
        return math.ceil(self.num_units / self.num_devices) * self.num_devices / self.num_units

    @property
    def dim(self) -> int:
        """The dim to shard: 1 for the heads, or 0 if batch and heads have to be merged."""
        return 0 if self.heads * self.copies % self.num_devices else 1

    def to_units(self, x: jax.Array) -> jax.Array:
        """Rearranges ``[samples, heads, group, ...]`` so that the devices divide :attr:`dim`."""
        samples, heads, group, *rest = x.shape
        is_shared = heads == group == 1 and (self.dim == 1 or samples == 1)
        if is_shared and not is_sequence_sharded(x):  # one mask serves all units
            return x
        if is_shared and self.heads > 1:  # a bias for all heads needs only one copy per device
            return x.repeat(self.num_devices, self.dim)
        samples = samples if self.dim == 1 else self.samples
        x = jnp.broadcast_to(x, (samples, self.heads, max(group, self.copies), *rest))
        if self.dim == 1:
            return x.reshape(samples, self.heads * self.copies, -1, *rest)
        return pad_dim_to_multiple(x.reshape(self.num_units, 1, -1, *rest), 0, self.num_devices)


def with_sequence_exchange(
    function: Callable[..., Sequence[jax.Array]],
    axis: str,
    num_dims: int,
    operands: Sequence[Any],
    results: Sequence[Any],
) -> Callable[..., list[jax.Array]]:
    """Wraps a kernel in all-to-alls, for use in a ``shard_map`` that shards the sequence.

    Args:
      function: The kernel, from its operands to its results.
      axis: The mesh axis.
      num_dims: The number of dims before the sequence dim.
      operands, results: The kernel's global shapes, before the sequence is padded.
    """

    def run(*shards: jax.Array) -> list[jax.Array]:
        batch = shards[0].shape[: num_dims - 2]
        partition = HeadPartition.from_shape(shards[0].shape[:num_dims], jax.lax.axis_size(axis))

        def to_units(x: jax.Array) -> jax.Array:
            return partition.to_units(flatten_batch_dims(batch, x))

        def shard_by_heads(x: jax.Array, global_type: Any) -> jax.Array:
            x = to_units(x)
            if is_sequence_sharded(x):
                x = jax.lax.all_to_all(x, axis, partition.dim, SEQUENCE_DIM, tiled=True)
                return jax.lax.slice_in_dim(x, 0, global_type.shape[num_dims], axis=SEQUENCE_DIM)
            if x.shape[partition.dim] == 1:
                return x
            size = x.shape[partition.dim] // partition.num_devices
            start = size * jax.lax.axis_index(axis)
            return jax.lax.dynamic_slice_in_dim(x, start, size, partition.dim)

        def shard_by_sequence(x: jax.Array, global_type: Any) -> jax.Array:
            x = pad_dim_to_multiple(x, SEQUENCE_DIM, partition.num_devices)
            x = jax.lax.all_to_all(x, axis, SEQUENCE_DIM, partition.dim, tiled=True)
            # A result has size 1 where it is a sum, and otherwise the size of the queries' shard.
            leading = map(min, global_type.shape[:num_dims], shards[0].shape)
            return transpose_rearrangement(to_units, (*leading, *x.shape[SEQUENCE_DIM:]), x)

        return list(
            map(shard_by_sequence, function(*map(shard_by_heads, shards, operands)), results)
        )

    return run


def flatten_batch_dims(batch: tuple[int, ...], x: jax.Array) -> jax.Array:
    """Merges the leading dims of ``x``, which broadcast to ``batch``."""
    rest = x.shape[len(batch) :]
    if math.prod(x.shape[: len(batch)]) > 1:  # a mask shared by all examples keeps size 1
        x = jnp.broadcast_to(x, batch + rest)
    return x.reshape(-1, *rest)


def transpose_rearrangement(
    rearrange: Callable[[jax.Array], jax.Array], shape: Sequence[int], x: jax.Array
) -> jax.Array:
    """Undoes ``rearrange`` of an array of this ``shape``, summing over the copies that it made."""
    like = jnp.broadcast_to(jnp.float32(x).ravel()[0], shape)  # varies over the same axes as x
    return jax.linear_transpose(rearrange, like)(jnp.float32(x))[0].astype(x.dtype)


def pad_dim_to_multiple(x: jax.Array, dim: int, multiple: int) -> jax.Array:
    """Appends zeros along ``dim`` until its size is divisible by ``multiple``."""
    widths = [(0, -size % multiple if i == dim else 0) for i, size in enumerate(x.shape)]
    return jnp.pad(x, widths) if x.shape[dim] % multiple else x
