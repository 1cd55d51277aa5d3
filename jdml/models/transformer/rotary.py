"""Rotary positions: rotates queries and keys by angles proportional to the position.

References: Su et al., "RoFormer", 2021; Peng et al., "YaRN", 2023; Ding et al., "LongRoPE", 2024.
"""

import math
from dataclasses import dataclass
from typing import Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp

from jdml._checks import check_number

Scaling = Literal["linear", "llama3", "yarn", "longrope", "proportional"]
_OWN_FIELDS = {
    "yarn": ("beta_fast", "beta_slow", "truncate"),
    "longrope": ("short_factors", "long_factors"),
    "proportional": ("share",),
}


@dataclass(frozen=True)
class RopeScaling:
    """Reduces the rotary angles, for longer sequences than in the original training.

    A head's dims are rotated in *pairs*, each with its own frequency. A *turn* is a rotation by 2π.

    Args:
      factor: the factor by which angles are divided.
      kind: ``"linear"`` divides all angles. ``"llama3"`` divides the angles of pairs with fewer
        than ``low_freq_factor`` turns in ``original_seq_len`` positions, does not change those with
        more than ``high_freq_factor`` turns, and interpolates in between. ``"yarn"`` does the same
        between ``beta_slow`` and ``beta_fast`` turns, linearly in the index of the pair.
        ``"longrope"`` has a factor for each pair. ``"proportional"`` divides all angles, and only
        rotates the fastest pairs (Gemma 4).
      low_freq_factor, high_freq_factor: only for ``"llama3"``.
      original_seq_len: the length of the sequences in the original training.
      beta_fast, beta_slow: only for ``"yarn"``.
      truncate: whether ``"yarn"`` interpolates between whole numbers of pairs.
      short_factors, long_factors: of ``"longrope"``, for texts up to ``original_seq_len`` and for
        longer ones.
      share: the fraction of the pairs that ``"proportional"`` rotates.
      amplitude: the factor of cosines and sines. None is ``1 + 0.1 ln(factor)`` for ``"yarn"``,
        ``sqrt(1 + ln(factor) / ln(original_seq_len))`` for ``"longrope"``, and otherwise 1.
      query_growth: queries are multiplied by ``1 + query_growth · ln(1 + ⌊position /
        original_seq_len⌋)`` (Ministral 3).
    """

    factor: float
    kind: Scaling = "llama3"
    low_freq_factor: float = 1.0
    high_freq_factor: float = 4.0
    original_seq_len: int = 8192
    beta_fast: float = 32.0
    beta_slow: float = 1.0
    truncate: bool = True
    short_factors: tuple[float, ...] = ()
    long_factors: tuple[float, ...] = ()
    share: float = 1.0
    amplitude: float | None = None
    query_growth: float = 0.0

    def __post_init__(self) -> None:
        if self.kind not in get_args(Scaling):
            raise ValueError(f"kind must be one of {get_args(Scaling)}, got {self.kind!r}")
        check_number("", "factor", self.factor, above=0)
        if self.kind == "llama3" and not 0 < self.low_freq_factor < self.high_freq_factor:
            raise ValueError(
                f"low_freq_factor={self.low_freq_factor!r} must be positive and less than "
                f"high_freq_factor={self.high_freq_factor!r}"
            )
        if self.kind == "yarn" and not 0 < self.beta_slow <= self.beta_fast:
            raise ValueError(
                f"beta_slow={self.beta_slow!r} must be positive and at most "
                f"beta_fast={self.beta_fast!r}"
            )
        short, long = self.short_factors, self.long_factors
        if not (isinstance(short, tuple) and isinstance(long, tuple)):
            raise ValueError(f"short_factors and long_factors must be tuples, got {short}, {long}")
        if self.kind == "longrope" and (len(short) != len(long) or min(short + long or [0]) <= 0):
            raise ValueError(
                "short_factors and long_factors must be positive numbers, one for each pair; got "
                f"{short} and {long}"
            )
        check_number("", "amplitude", self.amplitude, above=0, optional=True)
        check_number("", "share", self.share, above=0, most=1)
        for kind, names in _OWN_FIELDS.items():
            for name in names if kind != self.kind else ():
                if getattr(self, name) != getattr(RopeScaling, name):
                    raise ValueError(f"{name} needs kind={kind!r}, got kind={self.kind!r}")

    @property
    def used_amplitude(self) -> float:
        """``amplitude``, with None replaced by its value."""
        if self.amplitude is not None:
            return self.amplitude
        stretch = math.log(max(self.factor, 1))
        if self.kind == "longrope":
            return math.sqrt(1 + stretch / math.log(self.original_seq_len))
        return 1 + 0.1 * stretch if self.kind == "yarn" else 1.0

    def __call__(
        self, frequency: jax.Array, base: float = 10_000.0, is_long: jax.Array | bool = False
    ) -> jax.Array:
        """Scales the angles per position, float32 [pairs].

        Args:
          frequency: the angles of ``rotary``.
          base: their base, for ``"yarn"``.
          is_long: for ``"longrope"``, whether the text is longer than ``original_seq_len``; the
            dims of an array are put in front of the result's.
        """
        pairs = len(frequency)
        if self.kind == "linear":
            return frequency / self.factor
        if self.kind == "proportional":
            is_rotated = jnp.arange(pairs) < int(self.share * pairs)
            return jnp.where(is_rotated, frequency / self.factor, 0.0)
        if self.kind == "longrope":
            short, long = (jnp.array(x, "float32") for x in (self.short_factors, self.long_factors))
            return frequency / jnp.where(jnp.asarray(is_long)[..., None], long, short)
        if self.kind == "yarn":
            divided = self._yarn_ramp(pairs, base)
            return divided * frequency / self.factor + (1 - divided) * frequency
        # The remaining kind is "llama3".
        turns = self.original_seq_len * frequency / (2 * math.pi)
        low, high = self.low_freq_factor, self.high_freq_factor
        kept = jnp.clip((turns - low) / (high - low), 0.0, 1.0)
        return (1 - kept) * frequency / self.factor + kept * frequency

    def _yarn_ramp(self, pairs: int, base: float) -> jax.Array:
        """Returns YaRN's weight for each pair, from 0 (unscaled) to 1 (divided by ``factor``)."""
        # The fractional indices of the pairs that make beta_fast and beta_slow turns.
        first, last = (
            pairs * math.log(self.original_seq_len / (2 * math.pi * turns), base)
            for turns in (self.beta_fast, self.beta_slow)
        )
        if self.truncate:
            first, last = math.floor(first), math.ceil(last)
        # The published models were trained with a limit of the number of dims, not of pairs.
        first, last = max(first, 0), min(last, 2 * pairs - 1)
        ramp = (jnp.arange(pairs, dtype=jnp.float32) - first) / (last - first or 0.001)
        return jnp.clip(ramp, 0.0, 1.0)


class Rotary(NamedTuple):
    """Cosine and sine of each position's angles, float32 [seq, head_dim / 2].

    They are [batch, 1, seq, head_dim / 2] if positions differ between examples.
    """

    cos: jax.Array
    sin: jax.Array


def rotary(
    positions: jax.Array,
    head_dim: int,
    base: float,
    scaling: RopeScaling | None = None,
    is_long: jax.Array | bool = False,
) -> Rotary:
    """Angles ``position * base^(-2i / head_dim)`` for pair ``i``; ``positions``: int [..., seq].

    ``is_long``: see ``RopeScaling``; it broadcasts against ``positions``.
    """
    pairs = jnp.arange(head_dim // 2, dtype=jnp.float32)
    frequency = base ** (-2.0 * pairs / head_dim)
    if scaling is not None:
        frequency = scaling(frequency, base, is_long)
    angle = positions.astype(jnp.float32)[..., None] * frequency
    if scaling is None or scaling.used_amplitude == 1:
        return Rotary(jnp.cos(angle), jnp.sin(angle))
    return Rotary(jnp.cos(angle) * scaling.used_amplitude, jnp.sin(angle) * scaling.used_amplitude)


def rotate(x: jax.Array, table: Rotary) -> jax.Array:
    """Rotates the pairs (i, i + n) of ``x`` [batch, heads, seq, head_dim], for n angles.

    Dims from 2n on do not change.
    """
    pairs = table.cos.shape[-1]
    ends = (pairs, 2 * pairs) if 2 * pairs < x.shape[-1] else (pairs,)
    first, second, *rest = jnp.split(x.astype(jnp.float32), ends, axis=-1)
    turned = (
        first * table.cos - second * table.sin,
        second * table.cos + first * table.sin,
    )
    return jnp.concatenate([*turned, *rest], axis=-1).astype(x.dtype)
