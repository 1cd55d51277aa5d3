"""Represents vectors as matrices of whole TPU tiles, for collectives and codecs.

A TPU stores a matrix in tiles of 8 × 128 elements. A few long rows, one for each worker, therefore
have a different memory layout than the same elements arranged as quantization blocks. Each
conversion copies all data, with code whose size grows with the data. For a leaf of 67 MB, a
two-phase int8 all-reduce over four workers was a program of 33 to 84 MB, which took 40 to 60 s to
compile (v5e, libtpu 0.0.51). If the arrays keep the shape ``[rows, blocks, block]`` throughout, it
is 1 MB and takes 2 s. On a CPU both layouts are the same.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax

from jdml.communicate.codecs.base import Codec, Payload
from jdml.sharding.platforms import platform, stored_on_cpu

LANES = 128
"""Number of elements in a row of a tile."""
SUBLANES = 8
"""Number of rows in a tile."""

Exchange = Callable[..., tuple[jax.Array, jax.Array | None]]
"""``(vector, axis, codec, key, feedback) -> (mean, error or None)``: see ``TOPOLOGIES``."""


def tile_width(codec: Codec) -> int | None:
    """Returns the width of the matrix that represents a vector for this codec.

    This is the codec's block size, or ``LANES`` for an elementwise codec. Returns None if the
    blocks do not align with the rows of a tile.
    """
    if codec.elementwise:
        return LANES
    width = getattr(codec, "block", None) or codec.granularity
    fits = width % LANES == 0 and codec.granularity % width == 0
    return width if fits else None


def filled_up(num_rows: int, multiple: int) -> int | None:
    """Rounds ``num_rows`` up to a multiple; ``None`` if this would add more than 1 %."""
    missing = -num_rows % multiple
    return None if 100 * missing > num_rows else num_rows + missing


@dataclasses.dataclass(frozen=True)
class InTiles(Codec):
    """A codec for rows that are matrices, with lengths in blocks of ``width`` elements.

    ``encode_rows`` takes ``[num_rows, length, width]``, and ``decode_rows`` returns this shape. The
    payload equals that of the original codec for ``length * width`` elements.
    """

    codec: Codec
    width: int
    multiple: int = 1
    """Row lengths are also a multiple of this, so that on TPU rows consist of whole tiles."""

    @property
    def needs_key(self) -> bool:  # type: ignore[override]
        return self.codec.needs_key

    @property
    def granularity(self) -> int:
        return math.lcm(max(self.codec.granularity // self.width, 1), self.multiple)

    def encode_rows(self, rows: jax.Array, key: jax.Array | None = None) -> Payload:
        if not self.codec.elementwise:
            rows = rows.reshape(rows.shape[0], -1)
        return self.codec.encode_rows(rows, key)

    def decode_rows(self, payload: Payload, length: int) -> jax.Array:
        rows = self.codec.decode_rows(payload, length * self.width)
        return rows.reshape(-1, length, self.width)

    def decode_sum(self, payload: Payload, length: int, divisor: int = 1) -> jax.Array:
        total = self.codec.decode_sum(payload, length * self.width, divisor)
        return total.reshape(length, self.width)

    def payload_bytes(self, length: int) -> int:
        return self.codec.payload_bytes(length * self.width)


def in_tiles(exchange: Exchange) -> Exchange:
    """Wraps ``exchange`` so that it gets vectors as matrices, if the codec's blocks allow it.

    The arrays that ``exchange`` gets then have an additional last dim. Results and payloads do not
    change. On TPU, chunks of long vectors are padded to whole tiles, which adds at most 1 %.
    """

    def tiled(
        vector: jax.Array, axis: Any, codec: Codec, key: Any, feedback: Any
    ) -> tuple[jax.Array, jax.Array | None]:
        width, num_workers = tile_width(codec), int(jax.lax.axis_size(axis))
        if width is None or vector.size % width:
            return exchange(vector, axis, codec, key, feedback)
        matrix, multiple = vector.reshape(-1, width), 1
        if platform() == "tpu" and filled_up(len(matrix), SUBLANES * num_workers):
            multiple = SUBLANES
        elif codec.padded_length(1) < max(width, codec.granularity) and len(matrix) % (
            num_workers * max(codec.granularity // width, 1)
        ):
            # The codec can send short blocks, and the matrix does not split into whole blocks per
            # worker. Padding it would enlarge the payload, so the vector is sent as it is.
            return exchange(vector, axis, codec, key, feedback)
        # The residual can then overwrite the values, because both have the same shape.
        matrix = stored_on_cpu(matrix) if feedback else matrix
        out = exchange(matrix, axis, InTiles(codec, width, multiple), key, feedback)
        if platform() != "gpu":
            # Without the barrier, XLA would reshape every operand of the last decoding step to the
            # shape of the leaf. A CPU would also decode again in each kernel of the optimizer.
            out = jax.tree.map(jax.lax.optimization_barrier, out)
        mean, error = out
        return mean.reshape(-1), None if error is None else error.reshape(-1)

    return tiled
