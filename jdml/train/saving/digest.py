r"""Computes checksums (digests) of arrays that do not depend on how the arrays are sharded.

.. math:: \mathrm{digest}(x) = \sum_i w(i)\, x_i \bmod 2^{64}, \qquad w(i) = \prod_d h_d(i_d)

``x_i`` are the bits of an element as an unsigned integer, ``i`` is its index in the *global* array,
and ``h_d`` are fixed odd 64-bit hashes of an index. The sum does not depend on the order of the
elements, so the digest is the same on any number of devices, and processes add up the sums of their
own shards.

The product of an odd number and a nonzero difference below 2^64 is never 0 modulo 2^64, so a change
of one element is always detected. Changes of several elements are missed with a probability of
about 2^-60, or 2^-32 if only bit 31 changes. That bound does not hold for the higher bits of 64-bit
elements, where two sign flips always cancel. A checkpoint therefore has a second digest for such
arrays, of their *upper* 32 bits. Digests protect against accidents, not against deliberate changes.
"""

import functools
import hashlib
import math
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt

from jdml.runtime.messages import all_sum
from jdml.train.saving.finite import has_invalid_values
from jdml.train.saving.host_shards import HostArray, copy_to_host

Words = npt.NDArray[np.uint64]

_MAX_WEIGHTS = 2**14  # a shard is hashed in blocks, so that the weights stay in the CPU's cache
_BYTES_PER_THREAD, _MAX_THREADS = 2**26, 16


class CheckpointDigests(NamedTuple):
    """The checksums of a checkpoint's arrays, by path.

    Attributes:
      digests: The digest of each array's first replica.
      upper_digests: The digests of the upper halves of 64-bit elements.
      unequal: The arrays whose replicas differ between processes.
      non_finite: The arrays that hold a NaN or an infinity.
    """

    digests: dict[str, int]
    upper_digests: dict[str, int]
    unequal: list[str]
    non_finite: list[str]


def digest_checkpoint(
    arrays: Mapping[str, HostArray], add: Callable[[list[int]], list[int]] = all_sum
) -> CheckpointDigests:
    """Hashes all local shards; ``add`` sums four numbers per array over the processes."""
    num_bytes = sum(shard.values.nbytes for x in arrays.values() for shard in x.shards)
    num_threads = min(num_bytes // _BYTES_PER_THREAD, _MAX_THREADS)
    with ThreadPoolExecutor(max(num_threads, 1), "jdml digest") as pool:
        terms = (pool.map if num_threads > 1 else map)(_get_local_terms, arrays.values())
        sums = add([x for of_array in terms for x in of_array])
    by_path = (dict(zip(arrays, sums[n::4], strict=True)) for n in range(4))
    digests, upper, mismatches, non_finite_shards = by_path
    return CheckpointDigests(
        digests,
        {path: x for path, x in upper.items() if arrays[path].dtype.itemsize >= 8},
        [path for path, x in mismatches.items() if x],
        [path for path, count in non_finite_shards.items() if count],
    )


def _get_local_terms(x: HostArray) -> tuple[int, int, int, int]:
    """Returns this process's terms of four sums.

    These are both digests, a sum that is 0 if the replicas agree, and the non-finite shards' count.
    """
    total = upper_total = mismatch = num_non_finite = 0
    for offset, values, processes in x.shards:
        digest, upper = digest_shard(values, offset), 0
        if x.dtype.itemsize >= 8:
            upper = digest_shard(_as_words(values)[..., None].view(np.uint32)[..., 1], offset)
        # Digests are linear, so without this hash the differences +1 and -1 would cancel.
        mark = int.from_bytes(hashlib.blake2b(f"{offset} {digest} {upper}".encode()).digest()[:8])
        mismatch += mark
        if processes[0] == jax.process_index():
            total, upper_total = total + digest, upper_total + upper
            mismatch -= len(processes) * mark
            num_non_finite += jnp.issubdtype(x.dtype, jnp.inexact) and has_invalid_values(
                values, True
            )
    return total, upper_total, mismatch, num_non_finite


def digest_arrays(arrays: Sequence[jax.Array]) -> list[int]:
    """Returns the digest of each array. All processes must call this, and get the same result.

    It holds one array's local shards on the host at a time. The digest of a typed key array is that
    of its data.
    """
    return all_sum([_sum_first_replica(x, digest_shard) for x in arrays]) if arrays else []


def digest_inputs(arrays: Mapping[str, Any], ordered: bool = True) -> dict[str, int]:
    """Returns ``{path: digest}`` for device or host arrays, like :func:`digest_arrays`.

    If each process has its own copy of an array, only process 0's counts. Without ``ordered`` all
    ``w(i)`` are 1, so that the digest stays the same if the elements are rearranged, or padded with
    zeros.
    """
    digest = digest_shard if ordered else _unordered_digest

    def local_sum(x: Any) -> int:
        is_global = isinstance(x, jax.Array) and not x.is_fully_addressable
        if not is_global and jax.process_index() != 0:
            return 0
        if not isinstance(x, jax.Array):
            return digest(np.asarray(x), ())
        return _sum_first_replica(x, digest)

    if not arrays:
        return {}
    return dict(zip(arrays, all_sum([*map(local_sum, arrays.values())]), strict=True))


def _sum_first_replica(x: jax.Array, digest: Callable[..., int]) -> int:
    """Returns the sum of ``digest`` over the shards whose first replica this process holds."""
    if all(shard.replica_id for shard in x.addressable_shards):
        return 0
    return sum(
        digest(values, offset)
        for offset, values, processes in copy_to_host({"": x})[""].shards
        if x.is_fully_addressable or processes[0] == jax.process_index()
    )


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
    if max((math.prod(words.shape[:-1]), *words.shape[-1:])) > _MAX_WEIGHTS:
        dim = next(dim for dim, size in enumerate(words.shape) if size > 1)
        if words.shape[-1] > _MAX_WEIGHTS:
            dim = words.ndim - 1
        first, second = np.array_split(words, 2, dim)
        later = (*starts[:dim], starts[dim] + first.shape[dim], *starts[dim + 1 :])
        return (digest_shard(first, starts) + digest_shard(second, later)) % 2**64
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


@functools.lru_cache(maxsize=64)
def _weights(dim: int, start: int, size: int) -> Words:
    """Returns odd hashes of ``size`` indices of a dim from ``start``, by SplitMix64's finalizer."""
    z = np.arange(start, start + size, dtype=np.uint64) + np.uint64(dim << 56)
    z *= np.uint64(0x9E3779B97F4A7C15)
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return (z ^ (z >> np.uint64(31))) | np.uint64(1)


def _as_words(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Views the bits as unsigned integers. An element wider than 64 bits becomes a trailing dim."""
    width = values.dtype.itemsize
    if width > 8:
        return values[..., None].view(np.uint64)
    words = values.view(f"u{width}")
    bits = jax.dtypes.itemsize_bits(values.dtype)
    # NumPy stores a 4-bit number in a byte, whose unused bits are undefined.
    return words & np.uint8(2**bits - 1) if bits < 8 else words
