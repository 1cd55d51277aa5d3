"""Encodes and uploads an island's changes, and keeps what the rounds have not received."""

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from jdml.islands.formats import Floats
from jdml.islands.job import Job, change_key, digest_of, digest_of_parts
from jdml.islands.records import Change, Record


class Part(NamedTuple):
    """The bytes of a part, their digest, and the sum of the squares that they decode to."""

    data: bytes
    digest: str
    square: float


def square(values: Floats) -> float:
    """The sum of squares; not finite if an element is not, or is absurdly large."""
    return float(np.einsum("i,i", values, values))


@dataclasses.dataclass
class Offer:
    """An island's work on its way to a round.

    Attributes:
      change: Its description.
      calls: Whether it has all steps of a round.
      position: That of the data after it.
      weights: ``(before, after)`` the work; None once they are encoded.
      parts: The encoded parts.
      stored: The numbers of the parts that are in the store.
      delivered: Whether all are.
      settled: Whether the round is over, and the residual accounts for its outcome.
    """

    change: Change
    calls: bool
    position: Any
    weights: tuple[Floats, Floats] | None
    parts: dict[int, Part] = dataclasses.field(default_factory=dict)
    stored: set[int] = dataclasses.field(default_factory=set)
    delivered: bool = False
    settled: bool = False

    @property
    def is_finite(self) -> bool:
        return all(math.isfinite(part.square) for part in self.parts.values())


class Sender:
    """Has the residual: the compression errors, and changes that no round has accepted."""

    def __init__(self, job: Job, max_age: int) -> None:
        self._job, self._max_age = job, max_age
        self._late: Change | None = None
        self.residual = np.zeros(job.layout.size, np.float32)

    def upload(self, offer: Offer, is_open: Callable[[], bool], moved: Callable[[], None]) -> None:
        """Encodes the offer, and uploads it while its round is open. After an error, call it again.

        ``moved`` is called after each part.
        """
        if self._late is not None:
            self._take_along(offer, self._late)
        change, numbers = offer.change, range(len(self._job.layout.parts))

        def send(i: int) -> None:
            if i not in offer.parts:
                assert offer.weights is not None
                offer.parts[i] = self._encode(i, *offer.weights)
            if i not in offer.stored and is_open():
                key = change_key(change.round, change.name, change.life, i)
                self._job.store.put(key, offer.parts[i].data)
                offer.stored.add(i)
                moved()

        self._job.store.each(send, numbers)
        digest = digest_of_parts(offer.parts[i].digest for i in numbers)
        offer.change, offer.weights = dataclasses.replace(change, digest=digest), None
        offer.delivered = len(offer.stored) == len(numbers)

    def _take_along(self, offer: Offer, late: Change) -> None:
        self._late, new = None, offer.change
        if new.round - 1 - late.base > self._max_age:
            self.residual[:] = 0
            return
        offer.change = dataclasses.replace(
            new,
            base=late.base,
            first=late.first,
            began=late.began,
            steps=late.steps + new.steps,
            tokens=late.tokens + new.tokens,
        )

    def _encode(self, part: int, before: Floats, after: Floats) -> Part:
        layout, decay = self._job.layout, np.float32(self._job.rule.decay)
        pieces, total = [], 0.0
        with np.errstate(all="ignore"):  # what is not finite shows in the norm
            for piece in layout.parts[part]:
                error = self.residual[piece.elements]
                if decay != 1:
                    error *= decay
                error += before[piece.elements] - after[piece.elements]
                pieces.append(layout.encode(piece, error))
                sent = layout.decode(piece, pieces[-1])
                error -= sent
                total += square(sent)
        data = b"".join(pieces)
        return Part(data, digest_of(data), total)

    def settle(self, offer: Offer, record: Record) -> bool:
        """Returns whether the round accepted the offer; if not, the next one takes it along."""
        own = offer.change
        accepted = any((x.name, x.life) == (own.name, own.life) for x in record.changes)
        if not offer.is_finite:
            self.residual[:] = 0
        elif not accepted:
            for i, part in offer.parts.items():
                for place, values in self._job.layout.decoded(i, part.data):
                    self.residual[place] += values
            self._late = own
        return accepted
