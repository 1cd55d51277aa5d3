"""E3M0: 4-bit floats with a sign and a 3-bit exponent, relative to the scale of a block or row.

The code works on the bits of f32 numbers: bit 31 is the sign, bits 23 to 30 are the exponent plus
127, and the rest is the mantissa. ``magnitude(x)`` returns the bits of ``|x|``. For a scale
``2^e``, ``grid`` is the biased exponent ``e + 127``. A 4-bit *code* has the sign in bit 3, and
below it a number k, which stands for ``2^(e - 7 + k)``, or for zero if k is 0.
"""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np

from jdml.communicate.codecs.base import Codec
from jdml.communicate.codecs.block_codes import Grid, ShortRows, check_block
from jdml.communicate.codecs.packing import join_planes, split_planes
from jdml.communicate.codecs.reductions import bits_of, float_of, largest, magnitude

_HALF = 1 << 22  # half of the mantissa; adding it rounds 1.5 and more up to the next power of two
_NOT_A_NUMBER = 255
_GREATEST = 254  # 2^127, the largest power of two in f32
_LEAST = 7  # 2^-120; the smallest of the seven powers is then the smallest normal number


@dataclasses.dataclass(frozen=True)
class E3M0(ShortRows):
    """See :func:`e3m0`."""

    block: int = 512

    fused = True
    width = 4
    scale_bytes = 1

    def __post_init__(self) -> None:
        check_block("e3m0", self.block)

    def measure(self, blocks: jax.Array) -> dict[str, jax.Array]:
        return self.of_largest(largest(blocks))

    def of_largest(self, top: jax.Array) -> dict[str, jax.Array]:
        bits = magnitude(top)
        exponent = jnp.clip((bits + _HALF) >> 23, _LEAST, _GREATEST)
        finite = bits < _NOT_A_NUMBER << 23
        return {"exponent": jnp.where(finite, exponent, _NOT_A_NUMBER).astype(jnp.uint8)}

    def grid(self, scales: dict[str, jax.Array]) -> jax.Array:
        return scales["exponent"].astype(jnp.int32)

    def to_codes(self, x: jax.Array, grid: Grid, noise: jax.Array | None) -> jax.Array:
        return octave(x, grid, 7) | ((bits_of(x) >> 28) & 8)  # moves the sign from bit 31 to bit 3

    def from_codes(self, codes: jax.Array, grid: Grid) -> jax.Array:
        # Blocks with NaN or infinity decode to NaN: 0 × NaN is NaN.
        scale = float_of(jnp.where(grid == _NOT_A_NUMBER, 0x7FC00000, grid << 23))
        code = codes.astype(jnp.int32)
        power = jnp.where(code & 7 == 0, 0, ((code & 7) + 120) << 23)  # the bits of 2^(k - 7)
        return float_of(power | ((code & 8) << 28)) * scale


def octave(x: jax.Array, grid: Grid, num: int) -> jax.Array:
    """The code of ``|x|``: 0 for zero, or k from 1 to ``num`` for the power ``2^(e - num + k)``."""
    # Integer arithmetic gives the same result for subnormal numbers on every device.
    size = magnitude(x)
    code = jnp.clip(((size + _HALF) >> 23) - grid + num, 1, num)
    # Values between zero and the smallest power are rounded at the middle.
    middle = jnp.maximum((grid - num) << 23, _HALF)
    return jnp.where(size < middle, 0, code)


def e3m0(block: int = 512) -> E3M0:
    """Rounds each element to zero or the nearest of the powers ``±2^(e-6), ..., ±2^e``.

    Each block sends its own e, the exponent of the power of two nearest to its absolute maximum
    ``a``. It takes one byte with the value ``e + 127``, the scale format E8M0 of the OCP. Since the
    scale is a power of two, it adds no rounding error, and large blocks are as accurate as small
    ones for all elements within seven octaves of ``a``.

    Elements are rounded to the nearest power, with ties away from zero. The error is at most
    ``|x_i| / 3``, or ``2^(e-7) <= a / 96`` if that is larger. ``e`` is ``log2 a``, rounded up from
    1.5 times a power of two, and clipped to -120 … 127. Numbers above 1.5 × 2^127 are therefore
    sent as 2^127, without overflow. Numbers below 2^-127 are sent as zero, and other subnormal
    numbers as 2^-126. Zeros and the powers of two within the range are exact. A block with a NaN or
    infinity decodes to NaN; its scale is the byte 255, as in E8M0.

    Rows are padded to whole pairs of blocks (two codes share a byte) if this adds at most 1/512.
    Shorter rows end in short blocks, so that the payload of a small model is not padded. A block
    may then contain the end of one leaf and the beginning of the next. In such a block, elements
    that are 2^-8 times as large as their neighbors are sent only through
    :func:`jdml.communicate.error_feedback`. :func:`e3m0_row` has one scale for a whole message,
    which takes no extra bytes.

    Args:
      block: Number of consecutive elements that share a scale.

    Raises:
      ValueError: ``block`` is not a positive int.

    Bits per element on the wire: ``4 + 8 / block`` (0.1255 of f32 at 512). A row of ``n`` elements
    with short blocks takes ``4 n + 16 ceil(n / (2 block))`` bits in total.

    Reference: Douillard et al., "Streaming DiLoCo", 2025 (outer gradients in E3M0); Open Compute
    Project, "Microscaling Formats (MX) Specification", 2023 (E8M0).
    """
    return E3M0(block)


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
        halves = rows[:, :half], rows[:, half:]
        # Byte i holds element i of both halves of the row.
        codes = join_planes([_FORMAT.to_codes(x, grid, None) for x in halves], 4)
        # The first 8 bytes instead hold two base-11 digits, and bit i of the scale as the top bit.
        low, high = (_level(x[:, :_BYTES], grid) for x in halves)
        header = low + _LEVELS * high + (((grid >> _BITS) & 1) << 7)
        return jnp.concatenate([header.astype(jnp.uint8), codes[:, _BYTES:]], axis=1)

    def decode_rows(self, payload: jax.Array, length: int) -> jax.Array:
        header = payload[:, :_BYTES].astype(jnp.int32)
        grid = jnp.sum((header >> 7) << _BITS, axis=1, keepdims=True, dtype=jnp.int32)
        pair = header & 127
        levels = [_code(pair % _LEVELS), _code(pair // _LEVELS)]
        codes = jnp.concatenate([join_planes(levels, 4), payload[:, _BYTES:]], axis=1)
        halves = [_FORMAT.from_codes(x, grid) for x in split_planes(codes, 4)]
        return jnp.concatenate(halves, axis=1)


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
    holds 1/K of the model, or of a bucket of 2^20 elements.

    A byte has two codes. The eight bits of the scale are embedded in the first eight bytes of a
    row. Their elements are limited to zero and five powers of two, ``±2^(e-4), ..., ±2^e``, instead
    of seven. The 11 × 11 possible pairs take seven bits, and the eighth is a bit of the scale. A
    row thus takes exactly half a byte per element.

    The errors are those of :func:`e3m0`, where ``a`` is the absolute maximum of the row:
    ``|error_i| <= |x_i| / 3``, or ``a / 96`` if that is larger; ``a / 24`` for the first eight
    elements of each half of the row. Smaller elements are sent as zero; use
    :func:`jdml.communicate.error_feedback` to add them in later rounds. A row with a NaN or
    infinity decodes to NaN.

    The range of the scale is seven octaves below the largest element of all leaves in the row. This
    fits models whose leaves have updates of similar size, as with Adam, and small models, for which
    scales per block would take a noticeable part of the message. Long rows are slow on TPU, because
    they are not divided into blocks (``tiles.py``).

    Bits per element on the wire: 4 (0.125 of f32). A leaf is padded to an even number of elements,
    at least 16.

    Reference: Douillard et al., "Streaming DiLoCo", 2025 (outer gradients in E3M0).
    """
    return E3M0Row()
