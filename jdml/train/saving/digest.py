r"""Digests of sharded arrays that do not depend on how the arrays are sharded.

.. math:: \mathrm{digest}(x) = \sum_i w(i)\, x_i \bmod 2^{64}, \qquad w(i) = \prod_d h_d(i_d)

``x_i`` are the bits of an element as an unsigned integer, ``i`` is its index in the *global* array,
and ``h_d`` are fixed odd 64-bit hashes of an index. The sum does not depend on the order of the
elements, so the digest is the same on any number of devices, and processes add up the sums of their
own shards.

The product of an odd number and a nonzero difference below 2^64 is never 0 modulo 2^64, so a change
of one element is always detected. Changes of several elements are missed with a probability of
about 2^-60. The digest protects against accidental damage, not against deliberate changes.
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
    """The digest of each array. Every process must call this function, and gets the same numbers.

    It copies the shards of this process to the host (on a CPU nothing is copied), and takes about
    5 ms per 25 MB on two cores, as fast as CRC-32. The digest of a typed key array is that of its
    data.
    """
    parts = [sum(own.values()) for own in _digest_shards(arrays, all_replicas=False)]
    return _sum_over_processes(all_gather(parts))


def digests_by_path(arrays: Mapping[str, jax.Array]) -> dict[str, int]:
    """:func:`digest_arrays` in the form of a checkpoint's record."""
    return dict(zip(arrays, digest_arrays(list(arrays.values())), strict=True))


def digests_to_save(arrays: Mapping[str, jax.Array]) -> tuple[dict[str, int], list[str]]:
    """:func:`digests_by_path`, and the paths of the arrays whose copies differ between processes.

    The digest is that of the first replica, which is the one that is written. Processes that hold
    the same parts of an array compare their sums over one copy of these parts.
    """
    values, own = list(arrays.values()), []
    for x, digests in zip(values, _digest_shards(values, all_replicas=True), strict=True):
        first = sum(digests[_get_offset(s)] for s in x.addressable_shards if s.replica_id == 0)
        own.append((first, hash(tuple(sorted(digests))), sum(digests.values())))
    totals, unequal = {}, []
    for path, of_processes in zip(arrays, zip(*all_gather(own), strict=True), strict=True):
        totals[path] = sum(first for first, _, _ in of_processes) % 2**64
        copies = {(held, total) for _, held, total in of_processes}
        if len(copies) > len({held for held, _ in copies}):
            unequal.append(path)
    return totals, unequal


def digest_inputs(arrays: Mapping[str, Any], ordered: bool = True) -> dict[str, int]:
    """:func:`digests_by_path` for arrays on devices or on the host, which stay in use.

    It holds one array on the host at a time. If each process has its own copy of an array, only
    process 0's counts. Without ``ordered`` all ``w(i)`` are 1, so that the digest stays the same if
    the elements are rearranged, or padded with zeros.
    """
    digest = digest_shard if ordered else _unordered_digest

    def own_part(x: Any) -> int:
        is_global = isinstance(x, jax.Array) and not x.is_fully_addressable
        if not is_global and jax.process_index() != 0:
            return 0
        if not isinstance(x, jax.Array):
            return digest(np.asarray(x), ())
        # JAX keeps the host's copy as long as the array object, so new objects share the buffers.
        x = _unwrap_keys(x)
        buffers = [shard.data for shard in x.addressable_shards]
        x = jax.make_array_from_single_device_arrays(x.shape, x.sharding, buffers)
        return sum(_digest_shards([x], all_replicas=False, digest=digest)[0].values())

    if not arrays:
        return {}
    return dict(
        zip(arrays, _sum_over_processes(all_gather([*map(own_part, arrays.values())])), strict=True)
    )


def _sum_over_processes(per_process: Sequence[Sequence[int]]) -> list[int]:
    return [sum(of_array) % 2**64 for of_array in zip(*per_process, strict=True)]


def _digest_shards(
    arrays: Sequence[jax.Array], all_replicas: bool, digest: Callable[..., int] | None = None
) -> list[dict[ShardOffset, int]]:
    """For each array, the sums of this process's shards by their position.

    These are the shards of replica 0, or one copy of every shard that the process holds.
    """
    chosen: list[dict[ShardOffset, jax.Array]] = [{} for _ in arrays]
    for own, array in zip(chosen, arrays, strict=True):
        for shard in sorted(array.addressable_shards, key=lambda x: x.replica_id):
            if (all_replicas or shard.replica_id == 0) and _get_offset(shard) not in own:
                own[_get_offset(shard)] = data = _unwrap_keys(shard.data)
                data.copy_to_host_async()  # transfers overlap with the sums below
    digest = digest or digest_shard
    return [{at: digest(np.asarray(x), at) for at, x in own.items()} for own in chosen]


def _get_offset(shard: jax.Shard) -> ShardOffset:
    return tuple(x.start or 0 for x in shard.index)


def digest_shard(values: npt.NDArray[Any], starts: Sequence[int]) -> int:
    """The part of the sum that belongs to one shard.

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
    """Odd hashes of ``size`` indices of a dim from ``start`` on, by the finalizer of SplitMix64."""
    z = np.arange(start, start + size, dtype=np.uint64) + np.uint64(dim << 56)
    z *= np.uint64(0x9E3779B97F4A7C15)
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return (z ^ (z >> np.uint64(31))) | np.uint64(1)


def _as_words(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """The bits as unsigned integers; an element wider than 64 bits becomes a trailing dim."""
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
