"""Buckets: small leaves are concatenated, so that they share one collective.

Every collective has a fixed latency, so sending many small gradients separately is slow. The
all-reduce, gossip and PowerSGD flatten the leaves of a pytree into a few vectors (buckets),
exchange each vector, and split the results back into leaves.
"""

import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml.communicate.codecs.base import Codec, fill_up
from jdml.communicate.tiles import SUBLANES, filled_up, tile_width
from jdml.communicate.transport import worth_duplex
from jdml.communicate.wire import varying_axes
from jdml.sharding.platforms import platform

BUCKET_ELEMENTS = 1 << 20
"""A leaf with at least this many elements is sent alone, because joining it would only copy it."""

_fill_up = jax.jit(fill_up, static_argnums=(1, 2), inline=jax.Inline.JAX_EARLY)
"""JAX traces this only once for all leaves of one length."""


def sum_dtype(leaf: jax.Array) -> np.dtype[Any]:
    """Returns the dtype for exact sums of a real leaf: f64 for f64, and otherwise f32."""
    return np.dtype(np.float64 if jnp.result_type(leaf) == np.float64 else np.float32)


def widen(leaf: jax.Array) -> jax.Array:
    """Casts a real leaf to its :func:`sum_dtype`, which never rounds it."""
    return leaf.astype(sum_dtype(leaf))


def map_in_buckets(
    exchange: Callable[[int, jax.Array], tuple[jax.Array, ...]],
    leaves: Sequence[jax.Array],
    codec: Codec,
    bucket_elements: int = BUCKET_ELEMENTS,
    num_results: int = 1,
    *,
    keeps_float64: bool = False,
) -> tuple[list[jax.Array], ...]:
    """Joins leaves into 1-D f32 vectors, and applies a function to each vector.

    Args:
      exchange: A function of the bucket's index and of its f32 vector. It returns vectors of the
        same length.
      leaves: Float arrays of any shape.
      codec: Each leaf is padded to a length that the codec supports, usually whole blocks, so that
        no block contains elements of two leaves.
      bucket_elements: Largest length of a bucket with more than one leaf.
      num_results: Number of vectors that ``exchange`` returns.
      keeps_float64: Whether f64 leaves get f64 vectors and results, for an uncompressed exchange.

    Returns:
      One list of f32 leaves for each vector that ``exchange`` returns. Empty leaves stay empty.
    """
    # With a width, matrices are flattened in the memory order of TPUs if possible; see _flat.
    width = tile_width(codec) if platform() == "tpu" else None

    def dtype_of(leaf: jax.Array) -> np.dtype[Any]:
        return sum_dtype(leaf) if keeps_float64 else np.dtype(np.float32)

    outputs = [[jnp.zeros(x.shape, dtype_of(x)) for x in leaves] for _ in range(num_results)]
    # Only leaves that vary over the same mesh axes are joined. Otherwise JAX's types would no
    # longer show that a replicated leaf is replicated.
    kinds = [(varying_axes(leaf), dtype_of(leaf)) for leaf in leaves]
    lengths = [codec.padded_length(leaf.size) for leaf in leaves]
    for number, members in enumerate(group_into_buckets(kinds, lengths, bucket_elements)):
        bucket = [leaves[i] for i in members]
        results = exchange(number, _join(bucket, codec, width, dtype_of(bucket[0])))
        for out, vector in zip(outputs, results, strict=True):
            start = 0
            for i in members:
                length = _length(leaves[i].shape, width)
                out[i] = _unflatten(_cut(vector, start, length), leaves[i].shape, width)
                start += codec.padded_length(length)
    return tuple(outputs)


def group_into_buckets(
    kinds: Sequence[Hashable], lengths: Sequence[int], limit: int
) -> list[list[int]]:
    """Groups indices of equal kind, in order, up to a total length; skips those of length 0."""
    groups: list[list[int]] = []
    # For each kind, the group that is being filled and its total length.
    open_groups: dict[Hashable, tuple[list[int], int]] = {}
    for i, (kind, length) in enumerate(zip(kinds, lengths, strict=True)):
        if length == 0:
            continue
        members, filled = open_groups.get(kind, ([], 0))
        if not members or filled + length > limit:
            members, filled = [], 0
            groups.append(members)
        members.append(i)
        open_groups[kind] = (members, filled + length)
    return groups


def _join(
    leaves: Sequence[jax.Array], codec: Codec, width: int | None, dtype: np.dtype[Any]
) -> jax.Array:
    """Concatenates flat leaves in ``dtype``, each padded for the codec."""
    flat = [_flat(leaf.astype(dtype), width) for leaf in leaves]
    parts = [_fill_up(x, codec.padded_length(x.size), codec.fill) for x in flat]
    if len(parts) == 1:
        return parts[0]
    joined = jnp.concatenate(parts)
    # XLA's CPU backend concatenates with bulk copies only if it has not fused the concatenation
    # with a later padding. Otherwise it copies element by element, while the links between
    # processes are idle.
    return jax.lax.optimization_barrier(joined) if worth_duplex(joined) else joined


def _cut(vector: jax.Array, start: int, length: int) -> jax.Array:
    """Returns ``vector[start : start + length]``."""
    if platform() != "cpu" or start == 0:
        return vector[start : start + length]
    # XLA's CPU backend compiles equal kernels only once. With a constant offset, each leaf would
    # have a kernel of its own, and so would the part of the optimizer that is fused with it.
    offset = jax.lax.optimization_barrier(np.uint32(start))
    return jax.lax.dynamic_slice(vector, [offset], [length])


def _flat(leaf: jax.Array, width: int | None) -> jax.Array:
    """Flattens a leaf to a vector, row by row or in the memory order of TPUs.

    A TPU stores a matrix in tiles of eight rows. In both orders the vector consists of blocks of
    ``width`` elements from single rows. In the TPU order, the first blocks of eight rows come
    before their second blocks, so that no data move. The last tile may be padded with zeros.
    """
    rows = _padded_row_count(leaf.shape, width)
    if rows is None:
        return leaf.reshape(-1)
    assert width is not None
    matrix = leaf.reshape(-1, leaf.shape[-1])
    if rows > len(matrix):
        matrix = jnp.pad(matrix, ((0, rows - len(matrix)), (0, 0)))
    tiles = matrix.reshape(rows // SUBLANES, SUBLANES, leaf.shape[-1] // width, width)
    return tiles.swapaxes(1, 2).reshape(-1)


def _unflatten(vector: jax.Array, shape: tuple[int, ...], width: int | None) -> jax.Array:
    """The inverse of :func:`_flat`."""
    rows = _padded_row_count(shape, width)
    if rows is None:
        return vector.reshape(shape)
    assert width is not None
    blocks = shape[-1] // width
    tiles = vector.reshape(rows // SUBLANES, blocks, SUBLANES, width)
    matrix = tiles.swapaxes(1, 2).reshape(rows, shape[-1])
    return matrix[: math.prod(shape[:-1])].reshape(shape)


def _length(shape: tuple[int, ...], width: int | None) -> int:
    """Length of the vector that :func:`_flat` returns."""
    rows = _padded_row_count(shape, width)
    return math.prod(shape) if rows is None else rows * shape[-1]


def _padded_row_count(shape: tuple[int, ...], width: int | None) -> int | None:
    """Returns the row count, padded to full tiles; None if the TPU order is not cheap to use."""
    if width is None or len(shape) < 2 or shape[-1] % width:
        return None
    rows = math.prod(shape[:-1])
    # Stacked matrices are contiguous only if each consists of whole tiles.
    if len(shape) > 2 and shape[-2] % SUBLANES:
        return None
    return filled_up(rows, SUBLANES)


def joined_mean(
    xs: Sequence[jax.Array], axis: str | tuple[str, ...], small: int = BUCKET_ELEMENTS
) -> list[jax.Array]:
    """Exact means of f32 or f64 arrays over an axis; concatenates those below ``small`` elements.

    If another mesh axis is automatic, arrays may be sharded over it, and concatenating them would
    need a gather. All arrays are then passed to one ``psum``, and XLA decides which of them share a
    collective.
    """
    means = [jnp.zeros(x.shape, x.dtype) for x in xs]
    mesh = jax.sharding.get_abstract_mesh()
    if any(size > 1 for name, size in mesh.shape.items() if name not in mesh.manual_axes):
        nonempty = [i for i, x in enumerate(xs) if x.size]
        for i, mean in zip(nonempty, jax.lax.pmean([xs[i] for i in nonempty], axis), strict=True):
            means[i] = mean
        return means
    # Only arrays of one dtype that vary over the same axes are joined, to preserve their types.
    joined: dict[Hashable, list[int]] = {}
    for i, x in enumerate(xs):
        if x.size >= small:
            means[i] = jax.lax.pmean(x, axis)
        elif x.size:
            joined.setdefault((varying_axes(x), x.dtype), []).append(i)
    for members in joined.values():
        vector = jnp.concatenate([xs[i].reshape(-1) for i in members])
        vector = jax.lax.pmean(vector, axis)
        start = 0
        for i in members:
            means[i] = _cut(vector, start, xs[i].size).reshape(xs[i].shape)
            start += xs[i].size
    return means
