"""Inspects data sources, such as PyTorch and Grain loaders, without importing their libraries.

``ResumableLoader`` uses these helpers to find a source's length, and to recognize the same dataset
after a resume.
"""

import sys
import textwrap
from collections.abc import Sequence, Sized
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.sharding.multihost.arrays import compute_checksum, is_global, is_key

_CHECKSUM_LENGTH = 8
_MAX_DIGESTED_BYTES = 100_000_000


class BatchFingerprint(NamedTuple):
    """A summary of a batch. Checkpoints store the fields as a list, in this order.

    The first example has its own digest, so that a dataset is recognized with another batch size.

    Attributes:
      batch_size: The number of examples.
      shapes: The shapes of one example's arrays. With padding, they may depend on the batch size.
      digest: A checksum of the first example; empty if it may be stored only in other processes.
      checksum: The concatenated checksums of the arrays' examples in this process, if known.
    """

    batch_size: int
    shapes: str
    digest: str
    checksum: str = ""

    def shares_array_with(self, other: BatchFingerprint, first: BatchFingerprint) -> bool:
        """Returns whether two batches agree in an array that tells them from the ``first`` one."""
        checksums = (split_checksum(x.checksum) for x in (self, other, first))
        return self == other or any(a == b != c for a, b, c in zip(*checksums, strict=False))


def split_checksum(joined: str) -> list[str]:
    """Returns the checksum of each array, from a field of a fingerprint."""
    return textwrap.wrap(joined, _CHECKSUM_LENGTH)


def fingerprint_batch(batch: PyTree, dims: Sequence[int | None]) -> BatchFingerprint:
    """Returns the fingerprint of a batch whose leaves have these batch dimensions."""
    pairs = zip(jax.tree.leaves(batch), dims, strict=True)
    arrays = [(x, dim) for x, dim in pairs if dim is not None and x.shape[dim]]
    shapes = [x.shape[:dim] + x.shape[dim + 1 :] for x, dim in arrays]
    on_host = ((np.asarray(x), dim) for x, dim in arrays if not (is_global(x) or is_key(x)))
    digest = "".join(compute_checksum(x.take(0, dim)) for x, dim in on_host)
    checksum = "".join(compute_checksum(_get_local_part(x, dim)) for x, dim in arrays)
    size = next((x.shape[dim] for x, dim in arrays), 0)
    return BatchFingerprint(size, str(shapes), digest, checksum)


def _get_local_part(x: Any, dim: int) -> Any:
    """Returns the examples of an array that this process holds."""
    if not is_global(x):
        return x
    x = jax.random.key_data(x) if is_key(x) else x
    shards = {tuple(part.start or 0 for part in s.index): s.data for s in x.addressable_shards}
    return np.concatenate([np.moveaxis(shards[start], dim, 0).ravel() for start in sorted(shards)])


def digest_examples(source: Any) -> int | None:
    """Returns a digest of all examples in any order; None unless it is a small list in NumPy."""
    batches = [jax.tree.leaves(batch) for batch in source] if is_list(source) else []
    arrays = [x for leaves in batches for x in leaves]
    are_plain = all(
        type(x) is np.ndarray and x.ndim and x.size and x.dtype != object for x in arrays
    )
    if not (arrays and are_plain) or sum(x.nbytes for x in arrays) > _MAX_DIGESTED_BYTES:
        return None
    total = 0
    for leaves in batches:
        if len(set(map(len, leaves))) != 1:
            return None
        rows = np.hstack([np.frombuffer(x.tobytes(), np.uint8).reshape(len(x), -1) for x in leaves])
        weights = np.full(rows.shape[1], 0x9E3779B97F4A7C15, np.uint64).cumprod()
        hashes = np.einsum("rc,c->r", rows, weights, dtype=np.uint64, casting="safe")
        total += int(hashes @ hashes)  # Unlike a plain sum, this notices swapped labels.
    return total % 2**64


def is_from(source: Any, package: str) -> bool:
    """Returns whether the source's class is defined in a package."""
    return type(source).__module__.partition(".")[0] == package


def is_list(source: Any) -> bool:
    """Returns whether a source is a plain list or tuple, so that reading it runs no user code."""
    return type(source) in (list, tuple)


def is_safe_to_prefetch(source: Any) -> bool:
    """Returns whether a source's batches cannot depend on the steps taken so far.

    Grain and loaders with worker processes prefetch by themselves. Any other code, such as a
    generator, may read the newest weights, or fill a buffer that an earlier batch still uses.
    """
    is_in_memory = is_list(source) or isinstance(source, np.ndarray | jax.Array)
    return is_in_memory or is_from(source, "grain") or bool(getattr(source, "num_workers", 0))


def may_end_with_other_size(source: Any) -> bool:
    """Returns whether the last batch of an epoch may have other shapes than the first."""
    if is_list(source) and source:
        first, last = ([np.shape(x) for x in jax.tree.leaves(source[i])] for i in (0, -1))
        return first != last
    return not getattr(source, "drop_last", False)


def get_epoch_length(batches: Any) -> int | None:
    """Returns the number of batches per epoch: None if unknown, ``sys.maxsize`` if endless."""
    try:
        length = len(batches) if isinstance(batches, Sized) else None
    except TypeError:  # PyTorch's DataLoader of a stream
        return None
    # Grain's repeat() has the length sys.maxsize, which batching or slicing it then divides.
    return sys.maxsize if length is not None and length > 2**40 else length
