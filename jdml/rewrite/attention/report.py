"""What ``fuse_attention`` replaced, and why the other attention keeps its scores."""

import collections
import dataclasses
import enum
import os
from collections.abc import Iterable
from typing import NamedTuple

from jax.extend.core import JaxprEqn

from jdml.runtime.wording import format_bytes
from jdml.tracing.walk import get_frames


class FusionObstacle(enum.Enum):
    """Why attention is not replaced."""

    WEAK_MASK = "its mask does not make the logits low enough to hide them"
    BIAS = "a bias is added to its scores"
    DROPOUT = "its weights are changed after the softmax, as by dropout"
    VALUE_WIDTH = "its values are not as wide as its keys"
    PRECISION = "it needs a dtype or an algorithm that the kernels lack"
    SPLIT_ACROSS_CALLS = "its parts are in different functions under jax.jit or jax.checkpoint"
    SOFT_CAP = "its scores are capped"
    USED_ELSEWHERE = "its scores are also used elsewhere"
    SOFTMAX_DIM = "its softmax is not over the keys"
    CUSTOM_DERIVATIVE = "its scores pass through a custom derivative"
    OTHER = "it does more to its scores than scale, mask and softmax"
    SHORT = "its sequences are too short to gain from it on these devices"


class CannotFuseError(Exception):
    """Raised with the ``Obstacle`` as its argument."""


def require(condition: bool, obstacle: FusionObstacle) -> None:
    """Raises ``NotProved`` unless the condition holds."""
    if not condition:
        raise CannotFuseError(obstacle)


REMAT_ADVICE = "wrap the attention in jax.checkpoint, which computes them again"
"""The change for attention that jdml's functions cannot compute."""

_UNSUPPORTED_BY_JDML_ATTENTION = (
    FusionObstacle.SOFT_CAP,
    FusionObstacle.USED_ELSEWHERE,
    FusionObstacle.SOFTMAX_DIM,
    FusionObstacle.CUSTOM_DERIVATIVE,
    FusionObstacle.OTHER,
)
_SUGGESTED_ARGUMENTS = {
    FusionObstacle.WEAK_MASK: ", mask=mask",
    FusionObstacle.BIAS: ", bias=bias",
    FusionObstacle.DROPOUT: ", dropout_rng=key, dropout_rate=rate",
    FusionObstacle.PRECISION: ", precision=precision",
}


class Site(NamedTuple):
    """Attention at one line of the model.

    Attributes:
      line: ``file:line``.
      scores_bytes: Bytes of the scores of one call, for the whole batch; 0 for a call of cuDNN.
      reason: Why it keeps its scores; None if it was replaced.
      change: A change of that line that stores no scores, if there is one.
      calls: How often the loss runs it.
    """

    line: str
    scores_bytes: int
    reason: str | None = None
    change: str | None = None
    calls: int = 1

    @property
    def calls_cudnn(self) -> bool:
        """Whether the model calls cuDNN itself there."""
        return not self.scores_bytes


@dataclasses.dataclass(frozen=True)
class AttentionReport:
    """The attention of a loss; ``print`` shows it.

    Attributes:
      replaced: The lines whose attention is fused, with ``line``, ``scores_bytes`` and ``calls``.
      kept: Those that keep their scores, which also have a ``reason`` and a ``change``.
    """

    replaced: tuple[Site, ...] = ()
    kept: tuple[Site, ...] = ()

    @classmethod
    def of(cls, sites: Iterable[Site]) -> "AttentionReport":
        """The report with one entry for equal sites, such as those of a model's layers."""
        calls: collections.Counter[Site] = collections.Counter()
        for site in sites:
            calls[site._replace(calls=1)] += site.calls
        merged = [site._replace(calls=number) for site, number in calls.items()]
        merged.sort(key=lambda site: -site.calls * site.scores_bytes)
        replaced = tuple(site for site in merged if site.reason is None)
        return cls(replaced, tuple(site for site in merged if site.reason is not None))

    def lines(self, num_devices: int = 1) -> list[str]:
        """A line for each site, the replaced ones first, with one device's share of the bytes."""

        def size(site: Site) -> str:
            each = " on each device" if num_devices > 1 else ""
            scores = format_bytes(site.scores_bytes // num_devices)
            return f"{site.calls} × {scores} of scores{each}"

        def outcome(site: Site) -> str:
            if site.calls_cudnn:
                how = f"by itself: {site.reason}" if site.reason else "through jdml"
                return f"calls cuDNN {how}"
            if site.reason is None:
                return f"is fused, saving {size(site)}"
            change = f"; to store none, {site.change}" if site.change else ""
            return f"keeps {size(site)}: {site.reason}{change}"

        return [f"the attention at {x.line} {outcome(x)}" for x in (*self.replaced, *self.kept)]

    def __str__(self) -> str:
        return "\n".join(self.lines()) or "the loss has no attention that stores its scores"


def suggest_change(matmul: JaxprEqn, obstacle: FusionObstacle) -> str | None:
    """The change of one line that avoids the scores of the attention with this second matmul."""
    if obstacle is FusionObstacle.SHORT:
        return None
    if obstacle in _UNSUPPORTED_BY_JDML_ATTENTION:
        return REMAT_ADVICE
    in_flax = [
        frame.function_name
        for frame in get_frames(matmul)
        if "flax" in frame.file_name.split(os.sep) and frame.file_name.endswith("attention.py")
    ]
    if any(name.endswith("__call__") for name in in_flax):
        return "give the layer attention_fn=jdml.models.attention.flax_attention"
    needs_flax = in_flax or obstacle in (FusionObstacle.DROPOUT, FusionObstacle.PRECISION)
    function = "flax_attention" if needs_flax else "dot_product_attention"
    return (
        f"call jdml.models.attention.{function}(q, k, v{_SUGGESTED_ARGUMENTS.get(obstacle, '')}) with arrays "
        "of [batch, positions, heads, dim], and pass on any mask, bias or dropout that it has now"
    )
