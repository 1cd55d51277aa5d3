"""Block-wise integers of 8, 4 or 2 bits: one or two f32 scales per block of elements.

To avoid f32 underflow and overflow, a block is multiplied by a power of two before it is quantized
(``lift``), and divided by it after decoding (``lower``). ``over(a, b)`` is ``a / b``, or 0 if b is
0.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp

from jdml._checks import check_choice
from jdml.communicate.codecs import reductions
from jdml.communicate.codecs.block_codes import BlockCodes, check_block, round_to_int
from jdml.communicate.codecs.lifting import Lift, lift, lift_for, lift_one, lower, over

SCALINGS = ("absmax", "two_sided")
ROUNDINGS = ("nearest", "stochastic")


@dataclasses.dataclass(frozen=True)
class BlockInt(BlockCodes):
    """See :func:`int8`, :func:`int4` and :func:`int2`."""

    bits: int
    block: int
    scaling: str = "absmax"
    rounding: str = "nearest"

    def __post_init__(self) -> None:
        name = f"int{self.bits}"
        check_block(name, self.block)
        check_choice(name, "scaling", self.scaling, SCALINGS)
        check_choice(name, "rounding", self.rounding, ROUNDINGS)

    @property
    def needs_key(self) -> bool:  # type: ignore[override]
        return self.rounding == "stochastic"

    @property
    def width(self) -> int:
        return self.bits

    @property
    def fused(self) -> bool:
        return self.scaling == "absmax" and self.rounding == "nearest"

    @property
    def has_nan_code(self) -> bool:
        return self.scaling == "absmax"  # Two-sided levels use all codes.

    @property
    def scale_bytes(self) -> int:
        return 4 if self.scaling == "absmax" else 8

    @property
    def num_steps(self) -> int:
        """Number of steps from zero to the largest value, or from the lowest to the highest."""
        # The levels are symmetric (-128 means NaN), so decode(encode(-x)) = -decode(encode(x)).
        return 2 ** (self.bits - 1) - 1 if self.scaling == "absmax" else 2**self.bits - 1

    def measure(self, blocks: jax.Array) -> dict[str, jax.Array]:
        if self.scaling == "absmax":
            return {"largest": reductions.largest_finite(blocks)}
        low, high = reductions.ends(blocks)
        return {"low": low, "high": high}

    def grid(self, scales: dict[str, jax.Array]) -> tuple[Lift, jax.Array | None, jax.Array]:
        """Returns the scaling of a block, and its scaled lowest and highest value.

        The lowest value is None for symmetric levels.
        """
        if self.scaling == "absmax":
            factor = lift_for(scales["largest"])
            return factor, None, lift_one(scales["largest"], factor)
        factor = lift_for(reductions.larger(scales["low"], scales["high"]))
        return factor, lift_one(scales["low"], factor), lift_one(scales["high"], factor)

    def to_codes(self, x: jax.Array, grid: Any, noise: jax.Array | None) -> jax.Array:
        factor, low, high = grid
        if low is None:
            steps = lift(x, factor) * over(self.num_steps, high)
        else:
            steps = (lift(x, factor) - low) * over(self.num_steps, high - low)
        if noise is not None:
            least = -self.num_steps if low is None else 0
            clipped = jnp.clip(steps + noise, least, self.num_steps)
            steps = jnp.where(jnp.isinf(steps), steps, clipped)
        # In 8 bits, 128 is also -128.
        return round_to_int(steps, self.num_steps + 1 if self.has_nan_code else None)

    def from_codes(self, codes: jax.Array, grid: Any) -> jax.Array:
        factor, low, high = grid
        if low is None:
            # Sign-extend the codes to 8 bits.
            unused_bits = 8 - self.bits
            codes = (codes << unused_bits).astype(jnp.int8) >> unused_bits
        # For each possible number of steps, the last level is exactly 1, so the extreme values of a
        # block are decoded exactly.
        fraction = codes.astype(jnp.float32) * jnp.float32(1 / self.num_steps)
        # The selection and the minimum also keep XLA from combining the constants of the two
        # multiplications, which would add a rounding error to the last level.
        if low is None:
            return lower(jnp.where(fraction < -1, jnp.nan, fraction) * high, factor)
        fraction = jnp.minimum(fraction, 1)
        # The clip prevents an overflow by rounding, since a bound may be the largest f32.
        return lower(jnp.clip(low * (1 - fraction) + high * fraction, low, high), factor)


def int8(block: int = 256, scaling: str = "absmax", rounding: str = "nearest") -> BlockInt:
    """Block-wise int8 quantization: ``q = round(127 x / a)`` with the block's absolute maximum a.

    The error is ``|decode(q)_i - x_i| <= a / 254``, besides f32 rounding. The codec is therefore a
    contraction: ``||C(x) - x||^2 <= c / (1 + c) ||x||^2`` with ``c = (n - 1) / 254^2`` for a block
    of n elements. Zeros and the largest element of a block are decoded exactly. Subnormal numbers
    are supported and rounded to multiples of 2^-149; blocks below ``127 * 2^-149`` are exact. The
    largest f32 does not overflow. A NaN or infinity is sent as the code -128 and decodes to NaN; a
    is the maximum of the other elements.

    Examples:
      >>> import jax.numpy as jnp
      >>> from jdml.communicate.codecs import int8
      >>> codec, x = int8(), jnp.linspace(-1, 1, 1024)
      >>> encoded = codec.encode(x)
      >>> x.nbytes, encoded.nbytes
      (4096, 1040)
      >>> print(f"{jnp.abs(codec.decode(encoded) - x).max():.4f}")
      0.0039

    Args:
      block: Number of consecutive elements that share a scale.
      scaling: ``"absmax"`` has levels that are symmetric about zero. ``"two_sided"`` has 256 levels
        from the smallest to the largest element of the block, for blocks that are not centered on
        zero. Its error is at most ``(max - min) / 510``; both extremes and constant blocks are
        exact, but zeros in other blocks are not. No code is left for NaN, so a NaN or infinity
        spreads to its whole block.
      rounding: ``"nearest"``, or ``"stochastic"`` for unbiased rounding (to 2^-17 of a level),
        which needs a key; ``E error_i^2 <= (a / 254)^2``. In an all-reduce, the mean over K workers
        is rounded once more, which gives K + 1 times the variance. ``topology="all_gather"`` avoids
        this, but sends K/2 times as many bytes.

    Raises:
      ValueError: ``block`` is not a positive int, or an option is unknown.

    Bits per element on the wire: ``8 + 32 / block`` (0.254 of f32 at 256); two-sided ``8 + 64 /
    block``.

    Reference: Dettmers et al., "8-bit Optimizers via Block-wise Quantization", ICLR 2022
    (block-wise absolute-maximum scaling; here with linear levels).
    """
    return BlockInt(8, block, scaling, rounding)


def int4(block: int = 128, scaling: str = "absmax", rounding: str = "nearest") -> BlockInt:
    """Block-wise int4 quantization; like :func:`int8`, with seven levels on each side of zero.

    ``|error| <= a / 14``; for two-sided scaling ``(max - min) / 30``. Two codes share a byte, so
    rows are padded to a multiple of ``2 * block``.

    Bits per element on the wire: ``4 + 32 / block`` (0.133 of f32 at 128); two-sided ``4 + 64 /
    block``.
    """
    return BlockInt(4, block, scaling, rounding)


def int2(block: int = 128, scaling: str = "absmax", rounding: str = "nearest") -> BlockInt:
    """Block-wise 2-bit quantization; like :func:`int8`, with the levels -a, 0 and a.

    ``|error| <= a / 2``; for two-sided scaling ``(max - min) / 6``. Four codes share a byte, so
    rows are padded to a multiple of ``4 * block``. Two-sided scaling has four levels, which need
    not include zero.

    Bits per element on the wire: ``2 + 32 / block`` (0.070 of f32 at 128); two-sided ``2 + 64 /
    block``.
    """
    return BlockInt(2, block, scaling, rounding)
