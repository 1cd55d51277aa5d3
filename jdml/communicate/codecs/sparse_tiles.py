"""SparseLoCo's message format: the top-k elements of each tile of an array, with 2-bit values.

Unlike a ``Codec``, which encodes the rows that a device holds, :class:`SparseTiles` is defined on
the full, unsharded array, and its tiles depend only on the array's shape. Workers with different
meshes can therefore read each other's messages.
"""

import dataclasses
import math

import jax
import jax.numpy as jnp

from jdml._checks import check_number
from jdml.communicate.codecs.largest import take
from jdml.communicate.codecs.packing import pack, unpack
from jdml.communicate.codecs.sparse import IndexCode

Shape = tuple[int, ...]

_SIDE = 64
_LOW_BITS = 6
# An element's byte has two flags above its low index bits: its sign, and which level it takes.
_NEGATIVE, _LARGE = 1 << _LOW_BITS, 2 << _LOW_BITS


def tile_shape(shape: Shape) -> Shape:
    """The shape of an array's tiles: at most 4,096 elements, and 64 × 64 where that fits.

    The two longest dims get up to 64 elements each. If they are shorter, the tile grows along the
    dims in the order of their lengths. The first of three or more dims comes last, because it
    usually counts layers. A dim is split into equal parts, and padded if they do not divide it.
    """

    def even_side(length: int, limit: int) -> int:
        return math.ceil(length / math.ceil(length / limit)) if length else 1

    order = sorted(range(len(shape)), key=lambda d: (d == 0 and len(shape) > 2, -shape[d]))
    tile = [even_side(n, _SIDE) if d in order[:2] else 1 for d, n in enumerate(shape)]
    for d in order:
        max_side = _SIDE**2 * tile[d] // math.prod(tile)
        power_of_two = 1 << (max_side.bit_length() - 1)  # rounded down
        tile[d] = even_side(shape[d], power_of_two)
    return tuple(tile)


@dataclasses.dataclass(frozen=True)
class SparseTiles:
    """Encodes the largest-magnitude elements of each tile, a fraction ``density`` of the tile.

    From a tile with n elements, ``k = ceil(density n)`` are chosen. Ties go to the element that
    comes first in row-major order. Zeros are not sent. A value is its sign and one of the tile's
    two levels: the mean of the chosen magnitudes that are above their mean, or the mean of the
    others. NaN and infinity are always chosen, and make the levels of their tile not finite.

    A tile takes ``k + 4 ceil((k + (n-1 >> 6)) / 32) + 8`` bytes: for each element one byte with the
    6 low bits of its index and its 2-bit value, the high bits of the indices in unary (Elias-Fano
    coding), and two f32 levels. For 128 of 4,096 elements this is 160 bytes, or 0.3125 bits per
    weight.

    Attributes:
      density: The fraction of each tile that is sent, in (0, 1].
      quantise: With ``False`` the values are sent as f32, in ``4 k`` bytes instead of the levels.
    """

    density: float = 1 / 32
    quantise: bool = True

    def __post_init__(self) -> None:
        density = self.density
        check_number("", "density", density, above=0, most=1, hint="1 / 32 sends one element in 32")

    def message_shape(self, shape: Shape) -> tuple[int, int]:
        """``(tiles, bytes of a tile)`` for an array of this shape."""
        tile = tile_shape(shape)
        parts = self._parts(math.prod(tile)).values()
        return math.prod(tile_grid(shape, tile)), sum(x.size * x.dtype.itemsize for x in parts)

    def encode(self, x: jax.Array, tile: Shape | None = None) -> jax.Array:
        """Encodes a float array as a uint8 message with one row per tile, in row-major order.

        Args:
          x: A full array, or a shard that consists of whole tiles.
          tile: For a shard, the :func:`tile_shape` of the full array.
        """
        rows = _to_rows(x.astype(jnp.float32), tile or tile_shape(x.shape))
        code = self._index_code(rows.shape[1])
        largest, index = jax.lax.top_k(jnp.abs(rows), code.num_slots)
        # Slots without an element come last, and set no bit of the unary code.
        index = jnp.sort(jnp.where(largest == 0, rows.shape[1], index))
        values, encoded = take(rows, index), code.encode(index)
        low = encoded["low"].astype(jnp.int32)
        if self.quantise:
            magnitudes, used = jnp.abs(values), index < rows.shape[1]
            large = magnitudes > _mean(magnitudes, used)
            low |= jnp.where(values < 0, _NEGATIVE, 0) | jnp.where(large, _LARGE, 0)
            values = jnp.concatenate(
                [_mean(magnitudes, used & ~large), _mean(magnitudes, large)], axis=1
            )
        return pack({"high": encoded["upper"], "low": low.astype(jnp.uint8), "values": values})

    def decode(self, message: jax.Array, shape: Shape, tile: Shape | None = None) -> jax.Array:
        """Decodes a message to an f32 array of ``shape``, with zeros where nothing was sent.

        It does no floating-point arithmetic, so all hardware gives the same bits. ``tile`` must
        match the value passed to :meth:`encode`.
        """
        tile = tile or tile_shape(shape)
        length = math.prod(tile)
        parts = unpack(message, self._parts(length))
        low, values = parts["low"].astype(jnp.int32), parts["values"]
        encoded = {"upper": parts["high"], "low": low % (1 << _LOW_BITS)}
        index = self._index_code(length).decode(encoded)
        if self.quantise:
            magnitudes = jnp.where(low & _LARGE > 0, values[:, 1:], values[:, :1])
            values = jnp.where(low & _NEGATIVE > 0, -magnitudes, magnitudes)
        zeros = jnp.zeros(length, jnp.float32)
        rows = jax.vmap(lambda i, v: zeros.at[i].set(v, mode="drop"))(index, values)
        return _from_rows(rows, shape, tile)

    def _index_code(self, length: int) -> IndexCode:
        return IndexCode(length, math.ceil(round(self.density * length, 6)) or 1, _LOW_BITS)

    def _parts(self, length: int) -> dict[str, jax.ShapeDtypeStruct]:
        """The arrays in the message of one tile with ``length`` elements, as shapes and dtypes."""
        code = self._index_code(length)
        return {
            "high": jax.ShapeDtypeStruct((1, code.num_words), jnp.uint32),
            "low": jax.ShapeDtypeStruct((1, code.num_slots), jnp.uint8),
            "values": jax.ShapeDtypeStruct(
                (1, 2 if self.quantise else code.num_slots), jnp.float32
            ),
        }


def _mean(rows: jax.Array, mask: jax.Array) -> jax.Array:
    """The mean of each row's elements in ``mask``, ``[num_rows, 1]``; 0 if there are none."""
    count = jnp.sum(mask.astype(jnp.float32), axis=1, keepdims=True)
    return jnp.sum(jnp.where(mask, rows, 0), axis=1, keepdims=True) / jnp.maximum(count, 1)


def tile_grid(shape: Shape, tile: Shape) -> Shape:
    """The number of tiles along each dim."""
    return tuple(math.ceil(n / t) for n, t in zip(shape, tile, strict=True))


def _to_rows(x: jax.Array, tile: Shape) -> jax.Array:
    """The tiles as rows, ``[tiles, elements of a tile]``."""
    grid = tile_grid(x.shape, tile)
    if x.ndim:
        x = jnp.pad(x, [(0, -n % t) for n, t in zip(x.shape, tile, strict=True)])
    split = x.reshape([n for pair in zip(grid, tile, strict=True) for n in pair])
    tiles = split.transpose([*range(0, split.ndim, 2), *range(1, split.ndim, 2)])
    return tiles.reshape(math.prod(grid), math.prod(tile))


def _from_rows(rows: jax.Array, shape: Shape, tile: Shape) -> jax.Array:
    grid, ndim = tile_grid(shape, tile), len(shape)
    split = rows.reshape(grid + tile).transpose([d + s for d in range(ndim) for s in (0, ndim)])
    padded = split.reshape([g * t for g, t in zip(grid, tile, strict=True)])
    return padded[tuple(slice(n) for n in shape)]
