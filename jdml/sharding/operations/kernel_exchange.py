"""Runs an attention kernel, which needs full sequences, on sequence-sharded inputs.

As in DeepSpeed Ulysses (Jacobs et al., 2023), an all-to-all reshards the inputs from sequence to
heads, and a second all-to-all reshards the results back. ``jdml.sharding.operations.kernel`` uses
this when it lowers a kernel under context parallelism.

Arrays have the shape ``[*batch, heads, group, sequence, ...]``. In grouped-query attention,
``heads`` counts the key/value heads and ``group`` the query heads per key head; keys and values
have a group of size 1. Float arrays arrive sharded by sequence, and masks arrive with full
sequences.

If the heads are not divisible by the number of devices, three measures apply as needed: query
groups are split into subgroups with a copy of the keys each, the heads of all examples are merged
into one dim, and that dim is padded with zeros.

Keys and values that the model has repeated (``RepeatedKeys``) are grouped again before that.
"""

import functools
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


def flag_keys(arrays: Sequence[Any]) -> list[bool]:
    """Marks the keys and values among a kernel's operands, or their gradients among its results."""
    # The forward pass has two results. All other lists begin with queries, keys and values.
    return [len(arrays) > 2 and index in (1, 2) for index in range(len(arrays))]


class RepeatedKeys(NamedTuple):
    """States that the ``heads`` of keys and values hold ``copies`` of each distinct head.

    The copies are ``stride`` heads apart: 1 after ``jnp.repeat``, and more after ``jnp.tile``.
    """

    heads: int = 1
    copies: int = 1
    stride: int = 1

    def for_shard(self, global_heads: int, local_heads: int) -> RepeatedKeys:
        """Returns the copies within each contiguous shard of a kernel's heads."""
        # A pass that has split the kernel into chunks of heads may have separated the copies.
        if global_heads != self.heads or local_heads % self.stride:
            return DISTINCT_KEYS
        copies = math.gcd(self.copies, local_heads // self.stride)
        return RepeatedKeys(local_heads, copies, self.stride)

    def group_heads(self, x: jax.Array, is_key: bool) -> jax.Array:
        """Rearranges ``[samples, heads, 1, ...]`` to ``[samples, heads / copies, copies, ...]``.

        Keys and values keep only their first copy, which therefore gets the gradients of all.
        """
        samples, heads, _, *rest = x.shape
        if self.copies == 1 or heads == 1:
            return x
        x = x.reshape(samples, -1, self.copies, self.stride, *rest).swapaxes(2, 3)
        x = x.reshape(samples, -1, self.copies, *rest)
        return jax.lax.slice_in_dim(x, 0, 1, axis=2) if is_key else x


DISTINCT_KEYS = RepeatedKeys()
"""No head is known to be a copy."""


class HeadPartition(NamedTuple):
    """A distribution of attention heads over devices.

    The *unit* of distribution is one query subgroup of one key head of one example.

    Attributes:
      samples, heads, group: The sizes of the batch, head and group dims, without repeated keys.
      num_devices: The size of the mesh axis.
      copies: The number of subgroups per query group, each with a copy of the keys.
      repeated_keys: The copies that the keys have before the exchange.
    """

    samples: int
    heads: int
    group: int
    num_devices: int
    copies: int
    repeated_keys: RepeatedKeys

    @classmethod
    def from_shape(
        cls, shape: Sequence[int], num_devices: int, query: Any, repeated_keys: RepeatedKeys
    ) -> HeadPartition:
        """Returns the partition with the least padding, and then the fewest copies.

        Args:
          shape: What the other mesh axes leave on a device of ``[*batch, heads, group]``.
          num_devices: The size of the mesh axis.
          query: The kernel's first operand, with its global shape.
          repeated_keys: The copies in the kernel's global keys.
        """
        *batch, heads, group = shape
        repeated_keys = repeated_keys.for_shard(query.shape[len(batch)], heads)
        heads //= repeated_keys.copies
        group *= repeated_keys.copies
        divisors = (n for n in range(1, group + 1) if group % n == 0)
        options = (
            cls(math.prod(batch), heads, group, num_devices, n, repeated_keys) for n in divisors
        )
        return min(options, key=lambda partition: partition.padding_factor)

    @property
    def num_units(self) -> int:
        """The number of units to distribute."""
        return self.samples * self.heads * self.copies

    @property
    def padding_factor(self) -> float:
        """The ratio of the work with padding to the work without."""
        return math.ceil(self.num_units / self.num_devices) * self.num_devices / self.num_units

    def get_sent_factor(self, is_key: bool) -> float:
        """Returns the ratio of an array's size in the all-to-all to its size outside the kernel."""
        copies = self.copies / self.repeated_keys.copies if is_key else 1
        return self.padding_factor * copies

    @property
    def dim(self) -> int:
        """The dim to shard: 1 for the heads, or 0 if batch and heads have to be merged."""
        return 0 if self.heads * self.copies % self.num_devices else 1

    def to_units(self, x: jax.Array, is_key: bool) -> jax.Array:
        """Rearranges ``[samples, heads, group, ...]`` so that the devices divide :attr:`dim`."""
        x = self.repeated_keys.group_heads(x, is_key)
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
    repeated_keys: RepeatedKeys,
) -> Callable[..., list[jax.Array]]:
    """Wraps a kernel in all-to-alls, for use in a ``shard_map`` that shards the sequence.

    Args:
      function: The kernel, from its operands to its results.
      axis: The mesh axis.
      num_dims: The number of dims before the sequence dim.
      operands, results: The kernel's global shapes, before the sequence is padded.
      repeated_keys: The copies in the kernel's keys and values, which need not be sent.
    """

    def run(*shards: jax.Array) -> list[jax.Array]:
        batch = shards[0].shape[: num_dims - 2]
        partition = HeadPartition.from_shape(
            shards[0].shape[:num_dims], jax.lax.axis_size(axis), operands[0], repeated_keys
        )

        def to_units(x: jax.Array, is_key: bool) -> jax.Array:
            return partition.to_units(flatten_batch_dims(batch, x), is_key)

        def shard_by_heads(x: jax.Array, global_type: Any, is_key: bool) -> jax.Array:
            x = to_units(x, is_key)
            if is_sequence_sharded(x):
                x = jax.lax.all_to_all(x, axis, partition.dim, SEQUENCE_DIM, tiled=True)
                return jax.lax.slice_in_dim(x, 0, global_type.shape[num_dims], axis=SEQUENCE_DIM)
            if x.shape[partition.dim] == 1:
                return x
            size = x.shape[partition.dim] // partition.num_devices
            start = size * jax.lax.axis_index(axis)
            return jax.lax.dynamic_slice_in_dim(x, start, size, partition.dim)

        def shard_by_sequence(x: jax.Array, global_type: Any, is_key: bool) -> jax.Array:
            x = pad_dim_to_multiple(x, SEQUENCE_DIM, partition.num_devices)
            x = jax.lax.all_to_all(x, axis, SEQUENCE_DIM, partition.dim, tiled=True)
            # A result has size 1 where it is a sum, and otherwise the size of the queries' shard.
            leading = map(min, global_type.shape[:num_dims], shards[0].shape)
            rearrange = functools.partial(to_units, is_key=is_key)
            return transpose_rearrangement(rearrange, (*leading, *x.shape[SEQUENCE_DIM:]), x)

        outputs = function(*map(shard_by_heads, shards, operands, flag_keys(operands)))
        return list(map(shard_by_sequence, outputs, results, flag_keys(results)))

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
