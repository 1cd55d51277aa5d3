"""The report of ``fuse_attention``: which attention was fused, and why the rest was not.

Unfused attention stores its [queries, keys] scores for the backward pass. For each such source
line, the report gives their size, the obstacle to fusion, and a suggested code change.
"""

import collections
import dataclasses
import enum
from collections.abc import Iterable
from typing import NamedTuple

from jax.extend.core import JaxprEqn

from jdml.runtime.wording import format_bytes
from jdml.tracing.walk import get_frames, is_in_package


class FusionObstacle(enum.Enum):
    """The reason why an attention is not fused, as worded in the report."""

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
    SHORT = "its sequences are too short to gain from fusion on these devices"


class CannotFuseError(Exception):
    """The signal to abandon one fusion attempt. Its argument is the ``FusionObstacle``."""


def require(condition: bool, obstacle: FusionObstacle) -> None:
    """Raises ``CannotFuseError(obstacle)`` unless the condition holds."""
    if not condition:
        raise CannotFuseError(obstacle)


REMAT_ADVICE = "wrap the attention in jax.checkpoint, which computes them again"
"""The suggestion for attention that jdml's attention functions cannot express."""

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
    """The attention at one source line of the model.

    Attributes:
      line: ``file:line``.
      scores_bytes: The size of one call's scores for the global batch, or 0 for a cuDNN call.
      reason: The reason why the attention was not fused, or None if it was.
      change: A suggested code change that avoids storing the scores, if there is one.
      calls: The number of times the loss runs this line.
    """

    line: str
    scores_bytes: int
    reason: str | None = None
    change: str | None = None
    calls: int = 1

    @property
    def calls_cudnn(self) -> bool:
        """Whether this line calls cuDNN directly."""
        return not self.scores_bytes


@dataclasses.dataclass(frozen=True)
class AttentionReport:
    """A printable summary of the attention in a loss.

    Attributes:
      replaced: The sites that were fused, each with ``line``, ``scores_bytes`` and ``calls``.
      kept: The sites that were left unchanged, which also have a ``reason`` and a ``change``.
    """

    replaced: tuple[Site, ...] = ()
    kept: tuple[Site, ...] = ()

    @classmethod
    def of(cls, sites: Iterable[Site]) -> "AttentionReport":
        """Builds a report, merging equal sites (as from repeated layers) into one entry."""
        calls: collections.Counter[Site] = collections.Counter()
        for site in sites:
            calls[site._replace(calls=1)] += site.calls
        merged = [site._replace(calls=number) for site, number in calls.items()]
        merged.sort(key=lambda site: -site.calls * site.scores_bytes)
        replaced = tuple(site for site in merged if site.reason is None)
        return cls(replaced, tuple(site for site in merged if site.reason is not None))

    def lines(self, num_devices: int = 1) -> list[str]:
        """Returns one message per site, fused sites first, with sizes per device."""

        def format_size(site: Site) -> str:
            per_device = " on each device" if num_devices > 1 else ""
            scores = format_bytes(site.scores_bytes // num_devices)
            return f"{site.calls} × {scores} of scores{per_device}"

        def format_outcome(site: Site) -> str:
            if site.calls_cudnn:
                how = f"by itself: {site.reason}" if site.reason else "through jdml"
                return f"calls cuDNN {how}"
            if site.reason is None:
                return f"is fused, saving {format_size(site)}"
            change = f"; to store none, {site.change}" if site.change else ""
            return f"keeps {format_size(site)}: {site.reason}{change}"

        return [
            f"the attention at {x.line} {format_outcome(x)}" for x in (*self.replaced, *self.kept)
        ]

    def __str__(self) -> str:
        return "\n".join(self.lines()) or "the loss has no attention that stores its scores"


def suggest_change(matmul: JaxprEqn, obstacle: FusionObstacle) -> str | None:
    """Suggests a one-line change that avoids storing the scores, given the second matmul."""
    if obstacle is FusionObstacle.SHORT:
        return None
    if obstacle in _UNSUPPORTED_BY_JDML_ATTENTION:
        return REMAT_ADVICE
    flax_functions = [
        frame.function_name
        for frame in get_frames(matmul)
        if is_in_package(frame.file_name, "flax") and frame.file_name.endswith("attention.py")
    ]
    if any(name.endswith("__call__") for name in flax_functions):
        return "give the layer attention_fn=jdml.models.attention.flax_attention"
    needs_flax = flax_functions or obstacle in (FusionObstacle.DROPOUT, FusionObstacle.PRECISION)
    function = "flax_attention" if needs_flax else "dot_product_attention"
    arguments = _SUGGESTED_ARGUMENTS.get(obstacle, "")
    return (
        f"call jdml.models.attention.{function}(q, k, v{arguments}) with arrays "
        "of [batch, positions, heads, dim], and pass on any mask, bias or dropout that it has now"
    )
