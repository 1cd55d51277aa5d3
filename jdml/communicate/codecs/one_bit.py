"""1-bit quantization: the sign of each element, and one or two magnitudes for each block."""

import dataclasses
from typing import ClassVar, Literal

import jax
import jax.numpy as jnp

from jdml._checks import check_choice
from jdml.communicate.codecs.block_codes import BlockCodes, Grid, check_block
from jdml.communicate.codecs.lifting import lift, lift_for, lower
from jdml.communicate.codecs.reductions import bits_of, float_of, largest, total

SCALES = ("mean", "mean_per_sign")


@dataclasses.dataclass(frozen=True)
class OneBit(BlockCodes):
    """See :func:`one_bit`."""

    block: int = 1024
    scale: str = "mean"

    fill: ClassVar[Literal["zeros", "wrap"]] = "wrap"
    lines_per_block: ClassVar[int] = 8
    width = 1

    def __post_init__(self) -> None:
        check_block("one_bit", self.block, multiple_of=8)
        check_choice("one_bit", "scale", self.scale, SCALES)

    @property
    def scale_bytes(self) -> int:
        return 4 if self.scale == "mean" else 8

    def measure(self, blocks: jax.Array) -> dict[str, jax.Array]:
        # `lift` rescales each block, and `lower` undoes that. In between, the largest element lies
        # between 2^-80 and 2^80, so sums do not overflow and no significant element underflows.
        peak = largest(blocks)
        scaling = lift_for(peak)
        scaled = lift(blocks, jax.tree.map(lambda x: x[..., None], scaling))
        if self.scale == "mean":
            return {"mean": lower(total(jnp.abs(scaled)) / self.block, scaling)}
        num_negative = total((bits_of(blocks) >> 31) & 1)  # Bit 31 is the sign.
        negative = total(jnp.minimum(scaled, 0)) / jnp.maximum(num_negative, 1)
        positive = total(jnp.maximum(scaled, 0)) / jnp.maximum(self.block - num_negative, 1)
        zero_or_nan = peak - peak  # 0, or NaN if the block has an infinity
        return {
            "negative": lower(negative + zero_or_nan, scaling),
            "positive": lower(positive + zero_or_nan, scaling),
        }

    def grid(self, scales: dict[str, jax.Array]) -> dict[str, jax.Array]:
        return scales

    def to_codes(self, x: jax.Array, grid: Grid, noise: jax.Array | None) -> jax.Array:
        return bits_of(x) >> 31

    def from_codes(self, codes: jax.Array, grid: Grid) -> jax.Array:
        if self.scale == "mean":
            # Setting the sign bit is also exact for subnormal numbers, unlike a multiplication.
            return float_of(bits_of(grid["mean"]) | (codes.astype(jnp.int32) << 31))
        return jnp.where(codes == 0, grid["positive"], grid["negative"])


def one_bit(block: int = 1024, scale: str = "mean") -> OneBit:
    """Scaled signs: ``s sgn(x_i)`` with ``s = ||x||_1 / n``, for each block of n elements.

    With this scale the codec is a contraction:
    ``||C(x) - x||^2 = (1 - ||x||_1^2 / (n ||x||_2^2)) ||x||^2``. The factor is at most
    ``1 - 1 / n``, and about 0.36 for Gaussian elements. The codec is biased: use it with
    :func:`jdml.communicate.error_feedback`.

    Zeros are sent with the sign of their bits; a block of zeros is exact. Means of subnormal
    numbers are rounded to multiples of 2^-149, and means of the largest f32 do not overflow. If a
    block has a NaN or infinity, the whole block decodes to NaN or infinity.

    Args:
      block: Number of consecutive elements that share a scale; a multiple of 8, and of 1024 to fill
        whole TPU lanes.
      scale: ``"mean"`` has one magnitude per block. ``"mean_per_sign"`` sends the mean of the
        elements that are at least zero, and the mean of those below; these two values have the
        smallest possible error.

    Raises:
      ValueError: ``block`` is not a positive multiple of 8, or ``scale`` is unknown.

    Bits per element on the wire: ``1 + 32 / block`` (0.0322 of f32 at 1024), eight to a byte; with
    a mean per sign ``1 + 64 / block`` (0.0332).

    Reference: Karimireddy et al., "Error feedback fixes SignSGD", ICML 2019 (scaled sign); Seide et
    al., "1-bit stochastic gradient descent", Interspeech 2014 (mean per sign, computed per column).
    """
    return OneBit(block, scale)
