"""TernGrad: unbiased stochastic quantization to the three values -s, 0 and s."""

import dataclasses
from typing import ClassVar, Literal

import jax
import jax.numpy as jnp

from jdml._checks import check_number
from jdml.communicate.codecs.block_codes import PartsOfLargest, check_block, round_to_int
from jdml.communicate.codecs.reductions import largest


@dataclasses.dataclass(frozen=True)
class TernGrad(PartsOfLargest):
    """See :func:`terngrad`."""

    block: int = 512
    clip: float | None = None

    needs_key: ClassVar[bool] = True  # type: ignore[misc]
    topology: ClassVar[str] = "all_gather"  # type: ignore[misc]
    fill: ClassVar[Literal["zeros", "wrap"]] = "wrap"  # zeros would lower the clipping bound
    width = 2

    def __post_init__(self) -> None:
        check_block("terngrad", self.block)
        hint = "it counts standard deviations, and 2.5 is usual"
        check_number("terngrad", "clip", self.clip, least=1, optional=True, hint=hint)

    def measure(self, blocks: jax.Array) -> dict[str, jax.Array]:
        top = largest(blocks) if self.clip is None else self._root_mean_square(blocks, self.clip)
        return {"largest": top}

    def round(self, x: jax.Array, noise: jax.Array | None) -> jax.Array:
        assert noise is not None
        return round_to_int(jnp.clip(x + noise, -1, 1))

    def part(self, codes: jax.Array) -> jax.Array:
        return ((codes << 6).astype(jnp.int8) >> 6).astype(jnp.float32)


def terngrad(block: int = 512, clip: float | None = None) -> TernGrad:
    """Ternary quantization: ``s sgn(x_i) b_i`` with random ``b_i``, ``P(b_i = 1) = |x_i| / s``.

    ``s`` is the block's absolute maximum. The result is unbiased (probabilities are accurate to
    2^-23), with ``E ||C(x) - x||^2 = s ||x||_1 - ||x||^2`` in a block. This is rarely a
    contraction: do not use it with error feedback, because the residual would grow. Zeros are
    exact, subnormal numbers are supported, and the largest f32 does not overflow. If a block has a
    NaN or infinity, the whole block decodes to NaN or infinity.

    By default :func:`jdml.communicate.all_reduce_mean` averages the payloads of K workers, as the
    paper's server does. This divides the variance by K, and each worker sends ``(K-1) c(d)`` bytes,
    where c is the payload size. With ``topology="two_phase"`` a worker sends K/2 times less, but
    the mean is quantized once more, which gives about K + 1 times the variance (with 8 workers,
    1.82 instead of 0.23 times the squared mean). With 32 or more workers, an all-gather saves no
    bytes over an exact mean.

    Args:
      block: Number of consecutive elements that share ``s``; a whole layer in the paper.
      clip: ``None``, or a number c. Elements are then first clipped to c standard deviations (about
        zero) of their block. This reduces ``s`` and the variance, but adds a bias. The paper uses
        2.5.

    Raises:
      ValueError: ``block`` is not a positive int, or ``clip`` is below 1.

    Bits per element on the wire: ``2 + 32 / block`` (0.0645 of f32 at 512). (Three values need only
    1.58 bits, but a denser packing would need divisions.)

    Reference: Wen et al., "TernGrad: ternary gradients to reduce communication in distributed deep
    learning", NeurIPS 2017.
    """
    return TernGrad(block, clip)
