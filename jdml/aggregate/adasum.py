"""Adasum: gradients that agree are averaged, gradients that are orthogonal are added."""

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, Resume, described
from jdml.aggregate.transformation import transformation
from jdml.communicate import Wire, on_shards
from jdml.communicate.buckets import BUCKET_ELEMENTS, group_into_buckets
from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.lifting import over
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.codecs.reductions import bits_of, float_of
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.collectives.derivatives import refuse_derivative
from jdml.communicate.collectives.payloads import Uncompressed, gather, in_chunks, key_of, scatter
from jdml.communicate.wire import varying_axes
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.methods import accepts_user_axis

_EXPONENT = 0x7F800000  # the exponent bits of a float32


@accepts_user_axis
def adasum(axis: Axis, codec: Codec | None = None) -> optax.GradientTransformationExtraArgs:
    """Replaces each gradient with the adaptive sum over all workers; first in the Optax chain.

    The adaptive sum of two gradients is ``(1 - ab / 2|a|^2) a + (1 - ab / 2|b|^2) b``, leaf by
    leaf. It is the mean if they are equal, and the sum if they are orthogonal. The gradients of K
    workers are combined pairwise, in a binary tree over the workers in order.

    Each worker receives one chunk of every gradient (all-to-all), combines the chunks level by
    level, and shares the result (all-gather). This takes as many bytes as a ring all-reduce, plus
    one small all-reduce of inner products for each level. The result is accurate up to rounding for
    gradients of any magnitude, also if they nearly cancel.

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      codec: ``None`` for exact values, or a codec, for both phases. Error feedback is not
        supported, because the sum is not linear in the workers' gradients.

    State kept: none.

    Bytes each worker sends, for K workers and d elements (each leaf padded to a multiple of K):
    ``2 (K-1)/K 4d``, or ``2 (K-1) c`` with a codec whose payload for ``d / K`` elements has c
    bytes. Each leaf adds ``8 (K-1)`` for its magnitudes and ``32 (K-1)^2 / K`` for the inner
    products.

    Raises:
      ValueError: ``codec`` is not a codec.

    Reference: Maleki et al., "Scaling Distributed Training with Adaptive Summation", MLSys 2021.
    """
    check_exchange("adasum", axis, codec, "two_phase")
    if codec is not None and not isinstance(codec, Codec):
        raise ValueError(
            f"adasum(codec={format_codec(codec)}): error feedback is not supported, because the "
            "adaptive sum is not linear. Use the codec alone, such as int8()."
        )
    wire_format = Uncompressed() if codec is None else codec

    def exchange(tree: PyTree, key: jax.Array | None) -> tuple[PyTree]:
        num_workers = jax.lax.axis_size(axis)
        if num_workers == 1:
            return (jax.tree.map(lambda g: jax.lax.pmean(g, axis), tree),)
        leaves, treedef = jax.tree.flatten(tree)
        kinds = [varying_axes(leaf) for leaf in leaves]
        sums = [jnp.zeros_like(leaf) for leaf in leaves]
        buckets = group_into_buckets(kinds, [leaf.size for leaf in leaves], BUCKET_ELEMENTS)
        for number, members in enumerate(buckets):
            # Each leaf is split into K chunks, so that the chunks of all workers contain the same
            # number of elements of each leaf.
            vectors = (leaves[i].astype(jnp.float32).reshape(-1) for i in members)
            parts = [in_chunks(vector, num_workers, Uncompressed()) for vector in vectors]
            combined = _combine(parts, axis, wire_format, key_of(key, number))
            for i, part in zip(members, combined, strict=True):
                whole = part.reshape(-1)[: leaves[i].size].reshape(leaves[i].shape)
                sums[i] = whole.astype(leaves[i].dtype)
        return (jax.tree.unflatten(treedef, sums),)

    def update(
        updates: PyTree, state: Any, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[Any, Any]:
        (combined,) = on_shards(exchange, wire, (updates,), (wire.key,))
        if codec is not None:
            combined = refuse_derivative("adasum", combined, updates, "Use codec=None.")
        return combined, state

    def convert(state: Any, resume: Resume) -> Any:
        if resume.saved_workers != resume.num_workers:
            resume.say(
                f"adasum now combines {resume.num_workers} gradients, not {resume.saved_workers}; "
                "where they are orthogonal it sums them, so the step size changes"
            )
        return state

    settings = {"codec": codec}
    description = MethodDescription("adasum", "gradients", settings=settings, convert=convert)
    method = transformation("adasum", axis, lambda params: optax.EmptyState(), update)
    return described(method, description)


def _combine(
    parts: Sequence[jax.Array], axis: Axis, codec: Codec, key: jax.Array | None
) -> list[jax.Array]:
    """Computes the adaptive sum over ``axis``, leaf by leaf.

    Args:
      parts: Leaves, each f32 ``[K, chunk]``.
      axis: The worker axis.
      codec: The codec for both phases.
      key: Random key, for codecs with random rounding.

    Returns:
      The sums, shaped like ``parts``.
    """
    worker = jax.lax.axis_index(axis)
    ends = list(itertools.accumulate(part.shape[1] for part in parts))
    rows = parts[0] if len(parts) == 1 else jnp.concatenate(parts, axis=1)
    rows = jnp.pad(rows, ((0, 0), (0, codec.padded_length(rows.shape[1]) - rows.shape[1])))
    length = rows.shape[1]
    scatter_key = gather_key = None
    if key is not None:
        scatter_key, gather_key = jax.random.split(jax.random.fold_in(key, worker))

    # Phase 1: an all-to-all gives worker k the chunk k of every worker.
    payload = jax.lax.optimization_barrier(codec.encode_rows(rows, scatter_key))
    received = scatter(payload, axis)
    worker_chunks = jax.lax.optimization_barrier(codec.decode_rows(received, length))

    # Inner products are summed over the workers' chunks and over the shards of the other axes.
    axes = tuple(sorted(varying_axes(worker_chunks) | set(entry_to_axes(axis))))
    sums = adaptive_sum(jnp.split(worker_chunks[:, : ends[-1]], ends[:-1], axis=1), axes)
    chunk = jnp.pad(jnp.concatenate(sums), (0, length - ends[-1]))[None]

    # Phase 2: all-gather the combined chunks.
    chunk_payload = jax.lax.optimization_barrier(codec.encode_rows(chunk, gather_key))
    gathered = codec.decode_rows(gather(chunk_payload, axis), length)
    return jnp.split(gathered[:, : ends[-1]], ends[:-1], axis=1)


class _Level(NamedTuple):
    """The vectors at one level of the tree, scaled by powers of two.

    The scaling prevents the squares of very small or very large elements from underflow and
    overflow.

    Attributes:
      parts: The scaled vectors; for each leaf, f32 ``[num, size]``.
      units: ``[num, leaves]``, the scale by which each leaf of each vector must be multiplied.
    """

    parts: list[jax.Array]
    units: jax.Array


def adaptive_sum(parts: Sequence[jax.Array], axes: tuple[str, ...]) -> list[jax.Array]:
    """Computes the adaptive sum of K vectors, leaf by leaf.

    For two vectors, with ``d = a + b`` and the projection ``P_a`` onto ``a``, it is::

        (1 - ab / 2|a|^2) a + (1 - ab / 2|b|^2) b  =  3/2 d - 1/2 (P_a d + P_b d)

    If ``a`` is close to ``-b``, the left side is a difference of two large vectors, which loses
    precision. The right side, which is used here, has no such cancellation: no term is longer than
    ``3/2 |d|``, and the sum is at least ``1/2 |d|``.

    Args:
      parts: This device's shard of the vectors; for each leaf, f32 ``[K, size]``.
      axes: Mesh axes over which the vectors are sharded.

    Returns:
      This device's shard of the sum; for each leaf, ``[size]``.
    """

    def join(a: _Level, b: _Level) -> _Level:
        units = jnp.maximum(a.units, b.units)
        total = _add(_scale(a.parts, a.units / units), _scale(b.parts, b.units / units))
        squares = [_dots(x.parts, x.parts) for x in (a, b)]
        dots = [_dots(x.parts, total) for x in (a, b)]
        a_dot_a, b_dot_b, a_dot_d, b_dot_d = jax.lax.psum(jnp.stack(squares + dots), axes)
        # P_a d + P_b d, where d is ``total``. ``over`` divides, and gives 0 for a zero divisor.
        projected = _add(
            _scale(a.parts, over(a_dot_d, a_dot_a)), _scale(b.parts, over(b_dot_d, b_dot_b))
        )
        joined = [1.5 * t - 0.5 * p for t, p in zip(total, projected, strict=True)]
        return _Level(joined, units)

    largest = jnp.stack([jnp.max(jnp.abs(x), axis=-1, initial=0) for x in parts], axis=-1)
    units = _power_of_two(jax.lax.pmax(largest, axes))
    level = _Level(_scale(parts, 1 / units), units)
    while (num := len(level.units)) > 1:
        paired = num // 2 * 2
        joined = join(_take(level, slice(0, paired, 2)), _take(level, slice(1, paired, 2)))
        unpaired, level = _take(level, slice(paired, num)), joined
        if paired < num:
            level = jax.tree.map(lambda *both: jnp.concatenate(both), joined, unpaired)
    return [x[0] for x in _scale(level.parts, level.units)]


def _take(level: _Level, vectors: slice) -> _Level:
    return _Level([x[vectors] for x in level.parts], level.units[vectors])


def _scale(parts: Sequence[jax.Array], factors: jax.Array) -> list[jax.Array]:
    """Multiplies each leaf of each vector by its entry in ``factors``, ``[num, leaves]``."""
    return [x * factors[:, i, None] for i, x in enumerate(parts)]


def _add(a: Sequence[jax.Array], b: Sequence[jax.Array]) -> list[jax.Array]:
    return [x + y for x, y in zip(a, b, strict=True)]


def _dots(a: Sequence[jax.Array], b: Sequence[jax.Array]) -> jax.Array:
    """The inner product of each leaf of each vector, ``[num, leaves]``."""
    return jnp.stack([jnp.sum(x * y, axis=-1) for x, y in zip(a, b, strict=True)], axis=-1)


def _power_of_two(x: jax.Array) -> jax.Array:
    """The largest power of two up to ``x >= 0``, within 2^-100 … 2^100; 1 if x is not finite."""
    power = jnp.clip(float_of(bits_of(x) & _EXPONENT), 2.0**-100, 2.0**100)
    return jnp.where(jnp.isfinite(x), power, 1)
