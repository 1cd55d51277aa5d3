"""E3M0 with one scale for a whole row, embedded in the codes: exactly four bits per element."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np

from jdml.communicate.codecs.base import Codec
from jdml.communicate.codecs.e3m0 import E3M0, octave
from jdml.communicate.codecs.packing import join_planes, split_planes
from jdml.communicate.codecs.reductions import bits_of, largest

_FORMAT = E3M0()
_BYTES = 8  # number of bytes that have one bit of the scale and two elements each
_BITS = np.arange(_BYTES, dtype=np.int32)
_OCTAVES = 5  # powers of two for these elements; with zero and both signs, 11 levels
_LEVELS = 2 * _OCTAVES + 1  # 11 × 11 pairs take 7 bits, which leaves one bit of the byte


@dataclasses.dataclass(frozen=True)
class E3M0Row(Codec):
    """See :func:`e3m0_row`."""

    @property
    def granularity(self) -> int:
        return 2 * _BYTES

    def padded_length(self, length: int) -> int:
        return max(length + length % 2, self.granularity)

    def payload_bytes(self, length: int) -> int:
        return length // 2

    def encode_rows(self, rows: jax.Array, key: jax.Array | None = None) -> jax.Array:
        rows = rows.astype(jnp.float32)
        scale = _FORMAT.of_largest(largest(rows))["exponent"][:, None]
        grid = scale.astype(jnp.int32)
        half = rows.shape[1] // 2
        runs = rows[:, :half], rows[:, half:]
        codes = join_planes([_FORMAT.to_codes(x, grid, None) for x in runs], 4)
        low, high = (_level(x[:, :_BYTES], grid) for x in runs)
        first = low + _LEVELS * high + (((grid >> _BITS) & 1) << 7)
        return jnp.concatenate([first.astype(jnp.uint8), codes[:, _BYTES:]], axis=1)

    def decode_rows(self, payload: jax.Array, length: int) -> jax.Array:
        first = payload[:, :_BYTES].astype(jnp.int32)
        grid = jnp.sum((first >> 7) << _BITS, axis=1, keepdims=True, dtype=jnp.int32)
        pair = first & 127
        levels = [_code(pair % _LEVELS), _code(pair // _LEVELS)]
        codes = jnp.concatenate([join_planes(levels, 4), payload[:, _BYTES:]], axis=1)
        runs = [_FORMAT.from_codes(x, grid) for x in split_planes(codes, 4)]
        return jnp.concatenate(runs, axis=1)


def _level(x: jax.Array, grid: jax.Array) -> jax.Array:
    """0 for zero, 1 to 5 for ``2^(e-4), ..., 2^e``, 6 to 10 for their negatives."""
    power = octave(x, grid, _OCTAVES)
    return jnp.where((power > 0) & (bits_of(x) < 0), power + _OCTAVES, power)


def _code(level: jax.Array) -> jax.Array:
    """Converts a result of :func:`_level` to a code of E3M0, which has two more small powers."""
    negative = level > _OCTAVES
    power = jnp.where(negative, level - _OCTAVES, level)
    return jnp.where(power == 0, 0, power + (7 - _OCTAVES)) | jnp.where(negative, 8, 0)


def e3m0_row() -> E3M0Row:
    """:func:`e3m0` with one scale for a whole row, which is sent inside the codes.

    A row is one message from one worker to another. In a two-phase all-reduce among K workers, it
    has a K-th of the model, or of 2^20 elements of it.

    A byte has two codes. The eight bits of the scale are embedded in the first eight bytes of a
    row. Their elements are limited to zero and five powers of two, ``±2^(e-4), ..., ±2^e``, instead
    of seven. The 11 × 11 possible pairs take seven bits, and the eighth is a bit of the scale. A
    row thus takes exactly half a byte per element.

    The errors are those of :func:`e3m0`, where ``a`` is the absolute maximum of the row:
    ``|error_i| <= |x_i| / 3``, or ``a / 96`` if that is larger; for the first sixteen elements
    ``a / 24``. Smaller elements are sent as zero; use :func:`jdml.communicate.error_feedback` to
    add them in later rounds. A row with a NaN or infinity decodes to NaN.

    The range of the scale is seven octaves below the largest element of all leaves in the row. This
    fits models whose leaves have updates of similar size, as with Adam, and small models, for which
    scales per block would take a noticeable part of the message. Long rows are slow on TPU, because
    they are not divided into blocks (``tiles.py``).

    Bits per element on the wire: 4 (0.125 of f32). A leaf is padded to an even number of elements,
    at least 16.

    Reference: Douillard et al., "Streaming DiLoCo", 2025 (outer gradients in E3M0).
    """
    return E3M0Row()
