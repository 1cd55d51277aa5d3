"""QSGD: unbiased stochastic quantization relative to the Euclidean norm of each block."""

import dataclasses
import math
from typing import ClassVar

import jax
import jax.numpy as jnp

from jdml._checks import check_int
from jdml.communicate.codecs.block_codes import BlockCodes, Grid, check_block, round_to_int
from jdml.communicate.codecs.lifting import Lift, lift, lift_for, lift_one, lower, over


@dataclasses.dataclass(frozen=True)
class Qsgd(BlockCodes):
    """The codec that :func:`qsgd` creates and documents.

    To avoid underflow and overflow, ``lift`` multiplies each block by 2^100, 1 or 2^-100, and
    ``lower`` undoes this.
    """

    levels: int
    block: int = 512

    needs_key: ClassVar[bool] = True  # type: ignore[misc]
    topology: ClassVar[str] = "all_gather"  # type: ignore[misc]

    def __post_init__(self) -> None:
        hint = "1, 7 and 127 fill codes of 2, 4 and 8 bits, and smaller blocks reduce the variance"
        check_int("qsgd", "levels", self.levels, most=127, hint=hint)
        check_block("qsgd", self.block)

    @property
    def width(self) -> int:
        return 2 if self.levels == 1 else 4 if self.levels <= 7 else 8

    def measure(self, blocks: jax.Array) -> dict[str, jax.Array]:
        # The root mean square is used, because the norm of a block may exceed the largest f32.
        return {"rms": self._root_mean_square(blocks)}

    def grid(self, scales: dict[str, jax.Array]) -> tuple[Lift, jax.Array, jax.Array]:
        """Returns the scaling of blocks, their scaled norms, and the scaled largest f32."""
        scaling = lift_for(scales["rms"])
        limit = jnp.where(scaling.factor < 1, jnp.finfo(jnp.float32).max * 2.0**-100, jnp.inf)
        return scaling, lift_one(scales["rms"], scaling) * math.sqrt(self.block), limit

    def to_codes(self, x: jax.Array, grid: Grid, noise: jax.Array | None) -> jax.Array:
        assert noise is not None
        scaling, norm, _ = grid
        steps = lift(x, scaling) * over(self.levels, norm)  # levels / norm, or 0 if norm is 0
        return round_to_int(jnp.clip(steps + noise, -self.levels, self.levels))

    def from_codes(self, codes: jax.Array, grid: Grid) -> jax.Array:
        scaling, norm, limit = grid
        # Sign-extend the codes from `width` bits to 8.
        unused = 8 - self.width
        codes = (codes << unused).astype(jnp.int8) >> unused
        fraction = codes.astype(jnp.float32) * jnp.float32(1 / self.levels)
        return lower(jnp.clip(fraction * norm, -limit, limit), scaling)


def qsgd(levels: int, block: int = 512) -> Qsgd:
    """Stochastic quantization: ``||x|| sgn(x_i) q_i``, with q_i a multiple of ``1 / levels``.

    ``|x_i| / ||x||`` is randomly rounded up or down to q_i, so that the result is unbiased (to
    2^-17 of a level). For a block of n elements,
    ``E ||C(x) - x||^2 <= min(n / levels^2, sqrt(n) / levels) ||x||^2``. If this factor is above 1,
    the codec is not a contraction: do not use it with error feedback, because the residual would
    grow. Zeros are exact, and subnormal numbers are supported. Results above the largest f32 are
    clipped to it. If a block has a NaN or infinity, the whole block decodes to NaN or infinity.

    By default :func:`jdml.communicate.all_reduce_mean` averages the payloads of K workers, as the
    paper does. This divides the variance by K, and each worker sends ``(K-1) c(d)`` bytes, where c
    is the payload size. With ``topology="two_phase"`` a worker sends K/2 times less, but the mean
    is quantized once more, which gives about K + 1 times the variance (with 8 workers and 7 levels,
    1.99 instead of 0.24 times the squared mean). An all-gather saves no bytes over an exact mean
    with at least 8, 16 or 32 workers, for codes of 8, 4 or 2 bits.

    The scale that is sent is ``||x|| / sqrt(n)``. The paper uses Elias codes of variable length.
    Here all codes have the same length, because collectives need payloads of a fixed size.

    Args:
      levels: Number of levels above zero, 1 to 127.
      block: Number of consecutive elements that share a norm; a *bucket* in the paper.

    Raises:
      ValueError: ``levels`` is not an int from 1 to 127, or ``block`` not a positive int.

    Bits per element on the wire: ``w + 32 / block`` with ``w`` = 2 for one level, 4 for up to 7, 8
    for up to 127 (0.252 of f32 at 127 levels, 0.127 at 7).

    Reference: Alistarh et al., "QSGD: communication-efficient SGD via gradient quantization and
    encoding", NeurIPS 2017.
    """
    return Qsgd(levels, block)
