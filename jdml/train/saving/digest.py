r"""Computes checksums (digests) of arrays that do not depend on how the arrays are sharded.

.. math:: \mathrm{digest}(x) = \sum_i w(i)\, x_i \bmod 2^{64}, \qquad w(i) = \prod_d h_d(i_d)

``x_i`` are the bits of an element as an unsigned integer, ``i`` is its index in the *global* array,
and ``h_d`` are fixed odd 64-bit hashes of an index. The sum does not depend on the order of the
elements, so the digest is the same on any number of devices, and processes add up the sums of their
own shards.

The product of an odd number and a nonzero difference below 2^64 is never 0 modulo 2^64, so a change
of one element is always detected. Changes of several elements are missed with a probability of
about 2^-60, but more often if only high bits change: two sign flips in a float64 array always
cancel. The digest protects against accidental damage, not against deliberate changes.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
import numpy.typing as npt

from jdml.runtime.messages import all_gather
from jdml.sharding.host_arrays import is_key

Words = npt.NDArray[np.uint64]
ShardOffset = tuple[int, ...]


def digest_arrays(arrays: Sequence[jax.Array]) -> list[int]:
    """Returns the digest of each array. All processes must call this, and get the same result.

    It copies the shards of this process to the host (on a CPU nothing is copied), and takes about
    5 ms per 25 MB on two cores, as fast as CRC-32. The digest of a typed key array is that of its
    data.
    """
    partial_sums = [sum(shards.values()) for shards in _digest_shards(arrays, all_replicas=False)]
    return _sum_over_processes(all_gather(partial_sums))


def digests_by_path(arrays: Mapping[str, jax.Array]) -> dict[str, int]:
    """Returns ``{path: digest}``, as stored in a checkpoint's metadata."""
    return dict(zip(arrays, digest_arrays(list(arrays.values())), strict=True))


def digests_to_save(arrays: Mapping[str, jax.Array]) -> tuple[dict[str, int], list[str]]:
    """Returns ``{path: digest}``, and the paths of arrays whose replicas differ across processes.

    The digest covers the first replica, which is the one that is written. To detect differences,
    processes that hold the same shards of an array compare their sums over those shards.
    """
    values, local = list(arrays.values()), []
    for x, digests in zip(values, _digest_shards(values, all_replicas=True), strict=True):
        first_replica_sum = sum(
            digests[_get_offset(s)] for s in x.addressable_shards if s.replica_id == 0
        )
        # The hash of the offsets identifies the set of shards that this process holds.
        local.append((first_replica_sum, hash(tuple(sorted(digests))), sum(digests.values())))
    totals, unequal = {}, []
    for path, per_process in zip(arrays, zip(*all_gather(local), strict=True), strict=True):
        totals[path] = sum(first_replica_sum for first_replica_sum, _, _ in per_process) % 2**64
        copies = {(shard_set, total) for _, shard_set, total in per_process}
        # Replicas differ if the same set of shards occurs with two different sums.
        if len(copies) > len({shard_set for shard_set, _ in copies}):
            unequal.append(path)
    return totals, unequal


def digest_inputs(arrays: Mapping[str, Any], ordered: bool = True) -> dict[str, int]:
    """Returns ``{path: digest}`` for device or host arrays, without retaining host copies.

    It holds one array on the host at a time. If each process has its own copy of an array, only
    process 0's counts. Without ``ordered`` all ``w(i)`` are 1, so that the digest stays the same if
    the elements are rearranged, or padded with zeros.
    """
    digest = digest_shard if ordered else _unordered_digest

    def local_sum(x: Any) -> int:
        is_global = isinstance(x, jax.Array) and not x.is_fully_addressable
        if not is_global and jax.process_index() != 0:
            return 0
        if not isinstance(x, jax.Array):
            return digest(np.asarray(x), ())
        # JAX caches the host copy on the array object, so use a temporary view of the buffers.
        x = _unwrap_keys(x)
        buffers = [shard.data for shard in x.addressable_shards]
        x = jax.make_array_from_single_device_arrays(x.shape, x.sharding, buffers)
        return sum(_digest_shards([x], all_replicas=False, digest=digest)[0].values())

    if not arrays:
        return {}
    return dict(
        zip(
            arrays, _sum_over_processes(all_gather([*map(local_sum, arrays.values())])), strict=True
        )
    )


def _sum_over_processes(per_process: Sequence[Sequence[int]]) -> list[int]:
    return [sum(of_array) % 2**64 for of_array in zip(*per_process, strict=True)]


def _digest_shards(
    arrays: Sequence[jax.Array], all_replicas: bool, digest: Callable[..., int] | None = None
) -> list[dict[ShardOffset, int]]:
    """Returns, for each array, ``{shard offset: partial sum}`` for this process's shards.

    With ``all_replicas``, every distinct local shard is included; otherwise only replica 0.
    """
    chosen: list[dict[ShardOffset, jax.Array]] = [{} for _ in arrays]
    for shards, array in zip(chosen, arrays, strict=True):
        for shard in sorted(array.addressable_shards, key=lambda x: x.replica_id):
            if (all_replicas or shard.replica_id == 0) and _get_offset(shard) not in shards:
                shards[_get_offset(shard)] = data = _unwrap_keys(shard.data)
                data.copy_to_host_async()  # transfers overlap with the sums below
    digest = digest or digest_shard
    return [
        {offset: digest(np.asarray(x), offset) for offset, x in shards.items()} for shards in chosen
    ]


def _get_offset(shard: jax.Shard) -> ShardOffset:
    return tuple(x.start or 0 for x in shard.index)


def digest_shard(values: npt.NDArray[Any], starts: Sequence[int]) -> int:
    """Returns one shard's contribution to the digest.

    Args:
      values: The shard, of any dtype.
      starts: Index of the shard's first element in each dim of the global array; trailing dims may
        be left out.
    """
    words = _as_words(values)
    if not words.size:
        return 0
    starts = (*starts, *[0] * (words.ndim - len(starts)))
    weights = [
        _weights(dim, start, size)
        for dim, (start, size) in enumerate(zip(starts, words.shape, strict=True))
    ]
    # View the shard as a matrix whose columns are its last dim; the digest is rows @ matrix @ last.
    last = weights.pop() if weights else np.ones(1, np.uint64)
    rows = np.ones(1, np.uint64)
    for weight in weights:
        rows = np.multiply.outer(rows, weight).reshape(-1)
    # Reads the values once, without conversion, and never forms the outer product of the weights.
    sums = np.einsum("rc,c->r", words.reshape(rows.size, -1), last, dtype=np.uint64, casting="safe")
    return int(np.einsum("r,r->", sums, rows))


def _unordered_digest(values: npt.NDArray[Any], _: Sequence[int]) -> int:
    return int(_as_words(values).sum(dtype=np.uint64))


def _weights(dim: int, start: int, size: int) -> Words:
    """Returns odd hashes of ``size`` indices of a dim from ``start``, by SplitMix64's finalizer."""
    z = np.arange(start, start + size, dtype=np.uint64) + np.uint64(dim << 56)
    z *= np.uint64(0x9E3779B97F4A7C15)
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return (z ^ (z >> np.uint64(31))) | np.uint64(1)


def _as_words(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Views the bits as unsigned integers. An element wider than 64 bits becomes a trailing dim."""
    shape, width = values.shape, values.dtype.itemsize
    flat = np.ascontiguousarray(values).reshape(-1)
    if width > 8:
        return flat.view(np.uint64).reshape(*shape, width // 8)
    words = flat.view(f"u{width}").reshape(shape)
    bits = jax.dtypes.itemsize_bits(values.dtype)
    # NumPy stores a 4-bit number in a byte, whose unused bits are undefined.
    return words & np.uint8(2**bits - 1) if bits < 8 else words


def _unwrap_keys(array: jax.Array) -> jax.Array:
    return jax.random.key_data(array) if is_key(array) else array
