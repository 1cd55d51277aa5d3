"""Base classes of block-wise quantizers: a few scales per block, and a short code per element.

A *block* is a group of consecutive elements that share a scale. If several codes fit into a byte,
the row is split into as many equal segments, called *runs*, and each byte holds one code from each
run. A *grid* holds the parameters that map between a block's codes and values.

Padding to whole blocks enlarges the payload of a small model. 28,768 elements among eight workers
are rows of 3,596; with blocks of 512 and two codes per byte, they would be padded to 4,096, a
seventh more. :class:`ShortRows` instead splits such a row into runs of equal length. Each run is
padded with zeros only for encoding, and the codes of these zeros are not sent.

``lift`` multiplies a block by a power of two, so that f32 arithmetic on it neither underflows nor
overflows, and ``lower`` undoes this. ``over(a, b)`` is ``a / b``, or 0 where b is 0.
"""

import abc
from collections.abc import Sequence
from typing import Any, ClassVar

import jax
import jax.numpy as jnp

from jdml._checks import check_int
from jdml.communicate.codecs.base import Codec, fill_up, sum_rows
from jdml.communicate.codecs.lifting import Lift, lift, lift_for, lift_one, lower, over
from jdml.communicate.codecs.packing import cut, join_planes, split_planes
from jdml.communicate.codecs.reductions import bits_of, largest, largest_finite, magnitude, total
from jdml.communicate.kernels import blocks as kernel
from jdml.sharding.platforms import platform

Grid = Any
"""Parameters that map between codes and values: a pytree of f32 arrays, one number per block."""

_OFFSET = 1.5 * 2**23
_OFFSET_BITS = 0x4B400000


class BlockCodes(Codec):
    """A quantizer with codes of 1, 2, 4 or 8 bits, and a separate grid for each block.

    Several short codes share a byte. With ``p`` codes per byte, a row is split into ``p`` runs of
    whole blocks, and each byte has one code of each run.

    XLA compiles encoding and decoding to a single vectorized CPU loop each if two rules hold. Runs
    must be sliced before any computation, so that each is read sequentially, and arrays must keep
    the shape ``[rows, blocks, block]`` until the end. With a reshape or a later slice the same
    arithmetic is ten times slower.
    """

    block: int
    lines_per_block: ClassVar[int] = 1
    """Number of equal segments (lines) in a block; a run consists of whole lines.

    Codecs with large blocks use more than one line."""

    @property
    @abc.abstractmethod
    def width(self) -> int:
        """Number of bits in a code: 1, 2, 4 or 8."""

    @property
    def scale_bytes(self) -> int:
        """Bytes of the scales that are sent for each block."""
        return 4

    @abc.abstractmethod
    def measure(self, blocks: jax.Array) -> dict[str, jax.Array]:
        """Computes the scales of blocks ``[rows, blocks, block]``, each ``[rows, blocks]``.

        If an element of a block is not finite, neither are its scales, unless the codec
        :attr:`has_nan_code`.
        """

    @abc.abstractmethod
    def grid(self, scales: dict[str, jax.Array]) -> Grid:
        """Computes the grid from the scales; sender and receiver both do so."""

    @abc.abstractmethod
    def to_codes(self, x: jax.Array, grid: Grid, noise: jax.Array | None) -> jax.Array:
        """Quantizes x to integers whose low ``width`` bits are the codes.

        ``noise`` is uniform in [-1/2, 1/2), for stochastic rounding.
        """

    @abc.abstractmethod
    def from_codes(self, codes: jax.Array, grid: Grid) -> jax.Array:
        """Converts ``uint8`` codes to f32; the result is not finite where the scales are not."""

    @property
    def has_nan_code(self) -> bool:
        """Whether NaN and infinity get a code that decodes to NaN, and the scales ignore them."""
        return False

    @property
    def fused(self) -> bool:
        """Whether the fused TPU kernel supports this codec.

        It does if the scales depend only on the absolute maximum of a block (``of_largest``), no
        random numbers are used, a block is one line, and ``of_largest``, ``grid`` and ``to_codes``
        are elementwise f32 and int32 arithmetic.
        """
        return False

    def of_largest(self, top: jax.Array) -> dict[str, jax.Array]:
        """Computes the scales from the blocks' absolute maxima; only for ``fused`` codecs."""
        return {"largest": top}

    def _codes_of(self, x: jax.Array, top: jax.Array) -> jax.Array:
        return self.to_codes(x, self.grid(self.of_largest(top)), None)

    @property
    def granularity(self) -> int:
        return self.block * (8 // self.width) // self.lines_per_block

    def encode_rows(self, rows: jax.Array, key: jax.Array | None = None) -> dict[str, jax.Array]:
        rows = rows.astype(jnp.float32)
        shape = (rows.shape[0], rows.shape[1] // self.block, self.block)
        blocks = rows.reshape(shape)
        if self.fused and kernel.runs_here() and kernel.fits(shape, self.width):
            codes, top = kernel.encode_blocks(blocks, self.width, self._codes_of, self.has_nan_code)
            return {"codes": codes, **self.of_largest(top)}
        scales = self.measure(blocks)
        # Split the values and their grids into runs, quantize each run to a plane of codes, and
        # pack the planes into bytes.
        lines = rows.reshape(rows.shape[0], -1, self.block // self.lines_per_block)
        runs = cut((lines, self._grid_of_lines(scales)), 8 // self.width)
        noise: Sequence[jax.Array | None] = [None] * len(runs)
        if self.needs_key:
            assert key is not None
            noise = uniform(key, lines.shape, len(runs))
        planes = [self.to_codes(x, g, u) for (x, g), u in zip(runs, noise, strict=True)]
        return {"codes": join_planes(planes, self.width), **scales}

    def decode_rows(self, payload: dict[str, jax.Array], length: int) -> jax.Array:
        runs = self._decode_runs(payload["codes"], self._grid_of_lines(payload))
        return jnp.concatenate(runs, axis=1).reshape(-1, length)

    def decode_sum(self, payload: dict[str, jax.Array], length: int, divisor: int = 1) -> jax.Array:
        total = self._sum(payload, length)
        return total if divisor == 1 else total / divisor

    def _sum(self, payload: dict[str, jax.Array], length: int) -> jax.Array:
        num_rows = payload["codes"].shape[0]
        # A GPU fuses the sum with the decoding in any case, and one decoder is less to compile.
        if num_rows > 32 or platform() == "gpu":
            return sum_rows(self.decode_rows(payload, length))
        # Rows are sliced before decoding (see the class docstring), and summed run by run.
        parts = payload["codes"], self._grid_of_lines(payload)  # the same kernels for all rows
        rows = [jax.tree.map(lambda x, k=k: x[k : k + 1], parts) for k in range(num_rows)]
        runs = [self._decode_runs(*row) for row in rows]
        totals = [sum(run[1:], run[0]) for run in zip(*runs, strict=True)]
        return jnp.concatenate(totals, axis=1).reshape(length)

    def _decode_runs(self, packed: jax.Array, grid: Grid) -> list[jax.Array]:
        codes = split_planes(packed, self.width)
        return [self.from_codes(c, g) for c, g in zip(codes, cut(grid, len(codes)), strict=True)]

    def _grid_of_lines(self, payload: dict[str, jax.Array]) -> Grid:
        """The grid of each line, ``[rows, lines, 1]``, from the payload's scales."""
        scales = {name: x for name, x in payload.items() if name != "codes"}

        def of_lines(x: jax.Array) -> jax.Array:
            return jnp.repeat(x, self.lines_per_block, axis=1)[..., None]

        return jax.tree.map(of_lines, self.grid(scales))

    def payload_bytes(self, length: int) -> int:
        return length * self.width // 8 + self.scale_bytes * (length // self.block)

    def _root_mean_square(self, blocks: jax.Array, clip: float | None = None) -> jax.Array:
        """Returns the root mean square (RMS) of each block.

        With ``clip``, returns ``min(clip * RMS, absolute maximum)`` instead.
        """
        top = largest(blocks)
        scaling = lift_for(top)
        lifted = lift_one(top, scaling)
        normalized = (
            lift(blocks, jax.tree.map(lambda x: x[..., None], scaling)) * over(1, lifted)[..., None]
        )
        relative_rms = jnp.sqrt(total(normalized * normalized) / self.block)
        return lower(
            lifted * (relative_rms if clip is None else jnp.minimum(clip * relative_rms, 1)),
            scaling,
        )


class PartsOfLargest(BlockCodes):
    """Quantizes ``x / a``, where ``a`` is the absolute maximum of the block, sent as f32."""

    top: ClassVar[float] = 1
    """The value to which the largest element is scaled before :meth:`round`."""

    @abc.abstractmethod
    def round(self, x: jax.Array, noise: jax.Array | None) -> jax.Array:
        """Rounds numbers to codes.

        They lie between ``-top`` and ``top``, up to a rounding error.
        """

    @abc.abstractmethod
    def part(self, codes: jax.Array) -> jax.Array:
        """Converts ``uint8`` codes to values between -1 and 1."""

    def measure(self, blocks: jax.Array) -> dict[str, jax.Array]:
        return {"largest": largest_finite(blocks) if self.has_nan_code else largest(blocks)}

    def grid(self, scales: dict[str, jax.Array]) -> tuple[Lift, jax.Array]:
        scaling = lift_for(scales["largest"])
        return scaling, lift_one(scales["largest"], scaling)

    def to_codes(self, x: jax.Array, grid: Grid, noise: jax.Array | None) -> jax.Array:
        scaling, scaled_max = grid
        return self.round(lift(x, scaling) * over(self.top, scaled_max), noise)

    def from_codes(self, codes: jax.Array, grid: Grid) -> jax.Array:
        scaling, scaled_max = grid
        # Blocks with NaN or infinity stay not finite: 0 × NaN and 0 × ∞ are NaN.
        return lower(self.part(codes) * scaled_max, scaling)


def check_block(name: str, block: Any, multiple_of: int = 1) -> None:
    """Raises ``ValueError`` unless ``block`` is a valid number of elements per scale."""
    check_int(
        name,
        "block",
        block,
        hint="it is the number of consecutive elements that share a scale, often 256",
    )
    if block % multiple_of:
        raise ValueError(
            f"{name}(block={block}): expected a multiple of {multiple_of}, such as "
            f"{-(-block // multiple_of) * multiple_of}: that many elements share a byte."
        )


class ShortRows(BlockCodes):
    """Base class of quantizers that avoid sending the padding of short rows.

    The scale must be unaffected by added zeros, as a maximum is.

    Short blocks need an additional copy of the row. Long rows are therefore padded to whole blocks.
    """

    most_fill: ClassVar[float] = 1 / 512
    """A row is padded to whole blocks if this adds at most this fraction of its length."""

    @property
    def _num_runs(self) -> int:
        return 8 // self.width

    def padded_length(self, length: int) -> int:
        length += -length % self._num_runs
        fill = -length % self.granularity
        return length + fill if fill <= self.most_fill * length else length

    def payload_bytes(self, length: int) -> int:
        run_length = length // self._num_runs
        num_blocks = self._num_runs * -(-run_length // self.block)
        return run_length + self.scale_bytes * num_blocks

    def encode_rows(self, rows: jax.Array, key: jax.Array | None = None) -> dict[str, jax.Array]:
        num_rows, length = rows.shape
        if length % self.granularity == 0:
            return super().encode_rows(rows, key)
        runs = rows.reshape(num_rows, self._num_runs, -1)
        run_length = length // self._num_runs
        payload = super().encode_rows(self._whole_blocks(runs).reshape(num_rows, -1), key)
        return payload | {"codes": payload["codes"].reshape(num_rows, -1)[:, :run_length]}

    def decode_rows(self, payload: dict[str, jax.Array], length: int) -> jax.Array:
        if length % self.granularity == 0:
            return super().decode_rows(payload, length)
        return self._decode_short(super().decode_rows, payload, length)

    def _sum(self, payload: dict[str, jax.Array], length: int) -> jax.Array:
        if length % self.granularity == 0:
            return super()._sum(payload, length)
        return self._decode_short(super()._sum, payload, length)

    def _whole_blocks(self, x: jax.Array) -> jax.Array:
        return fill_up(x, x.shape[-1] + -x.shape[-1] % self.block, "zeros")

    def _decode_short(self, decode: Any, payload: dict[str, jax.Array], length: int) -> jax.Array:
        """Decodes whole blocks, with code 0 for the padding, and strips each run's padding."""
        codes = self._whole_blocks(payload["codes"])
        blocks = codes.reshape(len(codes), -1, self.block)
        rows = decode(payload | {"codes": blocks}, self._num_runs * codes.shape[1])
        runs = rows.reshape(-1, self._num_runs, codes.shape[1])
        return runs[:, :, : length // self._num_runs].reshape(*rows.shape[:-1], length)


def round_to_int(x: jax.Array, nan_code: int | None = None) -> jax.Array:
    """Rounds x to nearest, ties to even; the result is in the low 16 bits of an int32.

    ``|x|`` must be less than 2^15. NaN and infinity give ``nan_code``, which must exceed all finite
    x; without it, their result is arbitrary. Adding 1.5 × 2^23 to a float leaves the rounded
    integer in its last bits. A dtype conversion takes twice as long, because it also handles
    numbers out of range.
    """
    if nan_code is None and platform() == "gpu":
        # The sum below would lose its lowest byte there; see ``packing._planes``.
        return jnp.round(x).astype(jnp.int32)
    # jnp.round makes the codes equal on all devices. Without it, a device that fuses the sum with a
    # preceding multiplication would round once, and others twice.
    shifted = jnp.round(x) + jnp.float32(_OFFSET)
    if nan_code is None:
        return bits_of(shifted)
    # As unsigned integers, the bits of NaN and of both infinities are above those of the offset.
    # The TPU kernel keeps to int32, and needs one more instruction to drop their sign.
    is_tpu = platform() == "tpu"
    bits = magnitude(shifted) if is_tpu else jax.lax.bitcast_convert_type(shifted, jnp.uint32)
    return jnp.minimum(bits, _OFFSET_BITS + nan_code).astype(jnp.int32)


def uniform(key: jax.Array, shape: tuple[int, ...], num_runs: int = 1) -> list[jax.Array]:
    """Uniform random numbers in [-1/2, 1/2), f32 multiples of 2^-24.

    Returns an array of ``shape``, split along dim 1 into ``num_runs`` arrays.

    This is a counter-based generator (Salmon et al., "Parallel random numbers: as easy as 1, 2, 3",
    SC 2011). It applies the finalizer of MurmurHash3 (Appleby 2011) twice: to the element's
    position and one word of the key, then to the result and another word. It is not suitable for
    cryptography. It only uses integer arithmetic, so all devices produce the same bits. Because it
    is elementwise, XLA fuses it with the code that uses it: it reaches 15 GB/s of f32 on one CPU
    core, ``jax.random.uniform`` 0.5. The numbers repeat after 2^32 elements.
    """
    words = jax.random.bits(key, (2,), jnp.uint32)
    num_rows, length, block = shape
    run_shape = (num_rows, length // num_runs, block)
    row, index, element = (jax.lax.broadcasted_iota(jnp.uint32, run_shape, d) for d in range(3))
    runs = []
    for k in range(num_runs):
        start = row * jnp.uint32(length) + jnp.uint32(k * run_shape[1])
        position = (start + index) * jnp.uint32(block) + element
        bits = mix_bits(mix_bits(position ^ words[0]) ^ words[1])
        # Use the top 24 bits, which f32 represents exactly.
        runs.append((bits >> 8).astype(jnp.int32).astype(jnp.float32) * jnp.float32(2.0**-24) - 0.5)
    return runs


def mix_bits(x: jax.Array) -> jax.Array:
    """The finalizer of MurmurHash3."""
    x = (x ^ (x >> 16)) * jnp.uint32(0x85EBCA6B)
    x = (x ^ (x >> 13)) * jnp.uint32(0xC2B2AE35)
    return x ^ (x >> 16)
