"""One kind of collective in a step, and the bytes that common collectives send."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Transfer:
    """One kind of collective in a step.

    Attributes:
      what: Description.
      axis: Mesh axis over which the chips exchange; several axes as ``"fsdp+seq"``.
      sent_bytes: Bytes that a chip sends per step, if bandwidth-optimal.
      hidden: Whether the exchange overlaps with matrix products, so that only its excess over their
        time counts.
      times: Number of executions per step.
      pattern: ``"ring"`` for sums and gathers over all chips; ``"neighbour"``; ``"all-to-all"``.
      room: Bytes in the text of a compiled program per byte sent. It is above 1 if the number of
        rows depends on the data, because the program then reserves space for more rows.
      busy: The share of the exchange's time in which the chip sends; in the rest it waits for the
        messages of others.
    """

    what: str
    axis: str
    sent_bytes: float
    hidden: bool
    times: float
    pattern: Literal["ring", "neighbour", "all-to-all"] = "ring"
    room: float = 1.0
    busy: float = 1.0


def all_gather_bytes(size: int, payload: float) -> float:
    """Bytes that each of ``size`` chips sends in an all-gather of shards of ``payload`` bytes."""
    return (size - 1) * payload


def all_reduce_bytes(size: int, payload: float) -> float:
    """Bytes that each of ``size`` chips sends in an all-reduce of arrays of ``payload`` bytes."""
    return 2 * (size - 1) / size * payload
