"""Update rules for islands: the compression of their updates, and the outer optimizer.

In each round, every island sends a change: its weights before some local steps minus its weights
after them. The outer optimizer applies the weighted mean of the changes to the global model, as if
it were a gradient.

A change is encoded in *rows* that share their scales: blocks of consecutive elements, or tiles of a
weight if the change is sparse.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from typing import Literal

import numpy as np
from jax.dtypes import bfloat16

from jdml._checks import check_number
from jdml.islands.encoding.formats import Floating, Floats, Integers, Largest, RowFormat

CodecName = Literal["none", "bf16", "int8", "int4", "int2"]

_CODECS: dict[str, tuple[RowFormat, int]] = {  # (format, elements per block)
    "none": (Floating(np.float32), 128),
    "bf16": (Floating(bfloat16), 128),
    "int8": (Integers(8), 256),
    "int4": (Integers(4), 128),
    "int2": (Integers(2), 128),
}


@dataclasses.dataclass(frozen=True)
class Rule:
    """The result of :func:`auto`, :func:`dense` or :func:`sparse`; the same on all islands.

    Without a ``rate`` and a ``momentum``, the island that commits a round chooses them for that
    round.
    """

    kind: Literal["dense", "sparse"]
    codec: CodecName | None
    density: float | None
    decay: float
    rate: float | None
    momentum: float | None

    def __post_init__(self) -> None:
        if self.kind != "sparse" and self.codec not in _CODECS:
            raise ValueError(f"codec={self.codec!r}: expected one of {', '.join(_CODECS)}.")
        if self.kind == "sparse" or self.density is not None:
            check_number("", "density", self.density, above=0, most=1)
        check_number("", "decay", self.decay, most=1)
        if self.rate is not None:
            check_number("", "rate", self.rate, above=0)
        if self.momentum is not None:
            check_number("", "momentum", self.momentum, below=1)

    @property
    def format(self) -> RowFormat:
        """The byte format of a change."""
        return Largest(self.density) if self.density else _CODECS[str(self.codec)][0]

    @property
    def block(self) -> int | None:
        """The number of consecutive elements in a row; None if the rows are tiles."""
        return None if self.density else _CODECS[str(self.codec)][1]

    @property
    def merged(self) -> RowFormat:
        """The format of a merged change. It is finer, because it has no error feedback."""
        if self.codec in ("none", "bf16"):
            return self.format
        return Integers(4 if self.codec == "int2" else 8)

    @property
    def num_vectors(self) -> int:
        """The vectors in a global model: the weights, and the velocity if there can be momentum."""
        return 1 if self.momentum == 0 else 2

    def step(self, before: Floats, changes: Iterable[tuple[Floats, float, float]]) -> Floats:
        """Elements of the global model after a round with these changes.

        Args:
          before: ``[1, n]``, elements of the global model; with momentum ``[2, n]``.
          changes: ``(decoded change [n], weight, factor that clips it)`` of each island.

        Raises:
          ValueError: the rule has no fixed rate and momentum.
        """
        if self.rate is None or self.momentum is None:
            raise ValueError(
                "This rule's rate and momentum differ between rounds; use Job.replay, which takes "
                "them from a round's record."
            )
        mean = weighted_mean(changes, len(before[0]), is_sparse=bool(self.density))
        return np.stack(outer_step(list(before), mean, self.rate, self.momentum))


def weighted_mean(
    changes: Iterable[tuple[Floats, float, float]], size: int, *, is_sparse: bool
) -> Floats:
    """The merged change. A sparse element is averaged over the islands that have sent it.

    ``changes`` is as in :meth:`Rule.step`. The weights of dense changes are not normalized here.

    Like :func:`outer_step` it uses only element-wise f32 operations, which give the same bits on
    every machine.
    """
    mean = np.zeros(size, np.float32)
    senders = np.zeros_like(mean) if is_sparse else None
    for values, weight, clip in changes:
        mean += np.float32(weight * clip) * values
        if senders is not None:
            senders += np.float32(weight) * (values != 0)
    if senders is not None:
        mean /= senders + (senders == 0)  # divides by 1 where no island sent the element
    return mean


def outer_step(rows: Sequence[Floats], mean: Floats, rate: float, momentum: float) -> list[Floats]:
    """SGD on the weights ``rows[0]``, with Nesterov momentum if there is a velocity ``rows[1]``."""
    if len(rows) == 1:
        return [rows[0] - np.float32(rate) * mean]
    velocity = np.float32(momentum) * rows[1] + mean
    return [rows[0] - np.float32(rate) * (np.float32(momentum) * velocity + mean), velocity]


def auto(codec: CodecName = "int4") -> Rule:
    """:func:`dense`, with an outer rate and momentum that adapt to the islands and the rounds.

    An island that is alone has rate 1 and no momentum, and so trains as without a store.
    The settings suit inner optimizers that normalize their steps, such as AdamW and Muon; with
    SGD, use :func:`dense`.

    Args:
      codec: The compression of the changes.

    Raises:
      ValueError: the codec is unknown.
    """
    return Rule("dense", codec, None, 1.0, None, None)


def dense(codec: CodecName = "int4", rate: float = 1.0, momentum: float = 0.0) -> Rule:
    """Local SGD or DiLoCo between islands, with error feedback.

    Island k sends ``s_k = C(e_k + a - x_k)`` and keeps the error as ``e_k``. With the mean ``d`` of
    the ``s_k``, weighted by their tokens: ``v <- momentum v + d; a <- a - rate (d + momentum v)``.
    Here ``a`` is the global model, ``x_k`` the island's weights, and ``v`` the outer velocity.
    On one mesh this is :func:`jdml.aggregate.average_params`.

    Args:
      codec: C, with 32, 16, 8.125, 4.25 or 2.25 bits per weight.
      rate: The outer learning rate; DiLoCo has 0.7.
      momentum: The outer Nesterov momentum; DiLoCo has 0.9.

    Raises:
      ValueError: an argument is out of range.

    Reference: Douillard et al., "DiLoCo", 2023.
    """
    return Rule("dense", codec, None, 1.0, rate, momentum)


def sparse(density: float = 1 / 32, decay: float = 0.95, rate: float = 1.0) -> Rule:
    """SparseLoCo between islands: 0.31 bits per weight, for jobs of a hundred rounds or more.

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
