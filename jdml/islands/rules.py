"""What islands send in a round, and how the changes move the anchor."""

import dataclasses
import math
from collections.abc import Iterable
from typing import Literal

import numpy as np

from jdml.islands.formats import Bf16, Exact, Floats, Format, Integers, Largest

CodecName = Literal["none", "bf16", "int8", "int4", "int2"]

_CODECS: dict[str, tuple[Format, int]] = {  # with the elements of a block
    "none": (Exact(), 128),
    "bf16": (Bf16(), 128),
    "int8": (Integers(8), 256),
    "int4": (Integers(4), 128),
    "int2": (Integers(2), 128),
}


@dataclasses.dataclass(frozen=True)
class Rule:
    """The result of :func:`dense` or :func:`sparse`; all islands of a job must have the same."""

    kind: Literal["dense", "sparse"]
    codec: CodecName | None
    density: float | None
    decay: float
    rate: float
    momentum: float

    def __post_init__(self) -> None:
        if self.kind == "dense" and self.codec not in _CODECS:
            raise ValueError(f"codec={self.codec!r}: expected one of {', '.join(_CODECS)}.")
        for name, right, expected in [
            ("density", self.kind == "dense" or 0 < (self.density or 0) <= 1, "in (0, 1]"),
            ("decay", 0 <= self.decay <= 1, "in [0, 1]"),
            ("rate", 0 < self.rate < math.inf, "above 0"),
            ("momentum", 0 <= self.momentum < 1, "in [0, 1)"),
        ]:
            if not right:
                raise ValueError(f"{name}={getattr(self, name)!r}: expected a number {expected}.")

    @property
    def format(self) -> Format:
        """How rows are encoded."""
        return Largest(self.density) if self.density else _CODECS[str(self.codec)][0]

    @property
    def block(self) -> int | None:
        """The number of consecutive elements in a row; None if the rows are tiles."""
        return None if self.density else _CODECS[str(self.codec)][1]

    def step(self, before: Floats, changes: Iterable[tuple[Floats, float, float]]) -> Floats:
        """The outer step, in element-wise f32 operations that give the same bits everywhere.

        Args:
          before: ``[1, n]``, elements of the anchor; with momentum ``[2, n]``.
          changes: At least one ``(decoded change [n], weight, factor that clips it)``.
        """
        mean = np.zeros_like(before[0])
        senders = np.zeros_like(mean) if self.density else None
        for change, weight, clip in changes:
            mean += np.float32(weight * clip) * change
            if senders is not None:
                senders += np.float32(weight) * (change != 0)
        if senders is not None:
            mean /= senders + (senders == 0)
        rate, momentum = np.float32(self.rate), np.float32(self.momentum)
        if not momentum:
            return before - rate * mean
        velocity = momentum * before[1] + mean
        return np.stack([before[0] - rate * (mean + momentum * velocity), velocity])


def dense(codec: CodecName = "int4", rate: float = 1.0, momentum: float = 0.0) -> Rule:
    """Local SGD or DiLoCo between islands, with error feedback.

    Island k sends ``s_k = C(e_k + a - x_k)`` and keeps the error as ``e_k``. With the mean ``d`` of
    the ``s_k``, weighted by their tokens: ``v <- momentum v + d; a <- a - rate (d + momentum v)``.
    On one mesh this is :func:`jdml.aggregate.average_params`.

    Args:
      codec: C, with 32, 16, 8.125, 4.25 or 2.25 bits a weight.
      rate: The outer learning rate; DiLoCo has 0.7.
      momentum: The outer Nesterov momentum; DiLoCo has 0.9.

    Raises:
      ValueError: an argument is out of range.

    Reference: Douillard et al., "DiLoCo", 2023.
    """
    return Rule("dense", codec, None, 1.0, rate, momentum)


def sparse(density: float = 1 / 32, decay: float = 0.95, rate: float = 1.0) -> Rule:
    """SparseLoCo between islands: 0.31 bit a weight, for jobs of a hundred rounds or more.

    Each element is averaged over the islands that sent it, weighted by their tokens. On one mesh
    this is :func:`jdml.aggregate.sparse_loco`, which has the equations.

    Args:
      density: The share of each tile that is sent.
      decay: The factor for the residual in each round.
      rate: The outer learning rate.

    Raises:
      ValueError: an argument is out of range.

    Reference: Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo", 2025.
    """
    return Rule("sparse", None, density, decay, rate, 0.0)
