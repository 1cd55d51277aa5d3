"""When an island trains, sends, waits and takes a new anchor. It needs no devices.

The island's weights ``x`` are ``base`` plus the work that it has not sent. When it sends
``base - x``, ``x`` becomes the base. When an anchor ``a`` arrives, ``x <- x + (a - base)`` and
``a`` becomes the base, so that the steps taken meanwhile are carried into the next round.
"""

import math
from typing import Any, Literal

from jdml.islands.formats import Floats
from jdml.islands.job import Anchor
from jdml.islands.member import Member
from jdml.islands.records import Change
from jdml.islands.sender import Offer

Order = Literal["train", "wait", "send", "shift", "reset"]


class Pace:
    """The side of the protocol that the training loop drives.

    Attributes:
      round: The round of the last anchor that the weights have taken.
      step: The step number, which follows the rounds.
    """

    def __init__(self, member: Member, tokens_per_step: int) -> None:
        self._member, self._island, self._spec = member, member.island, member.job.spec
        self._tokens_per_step = tokens_per_step
        self.round = self.step = 0
        self._base: Floats | None = None
        self._anchor: Anchor | None = None  # the one that the last order is about
        self._offer: Offer | None = None
        self._count = self._unsent = 0  # steps
        self._since, self._began = 0, 0.0  # the round and the time at which the unsent steps began

    @property
    def is_finished(self) -> bool:
        """Whether the weights are the anchor of the last round."""
        return self.round == self._spec["num_rounds"] and not self._unsent

    def trained(self, steps: int) -> None:
        """Notes steps."""
        self.step, self._count = self.step + steps, self._count + steps
        self._unsent += steps
        member = self._member
        member.state, member.step = "training", self.step
        member.tokens = self._count * self._tokens_per_step
        member.progressed()

    def forget(self) -> None:
        """Notes that the weights were replaced, so that they must be reset to an anchor."""
        self._base = None

    def order(self) -> Order:
        """What to do next. After ``"send"`` call :meth:`send`; after the last two, :meth:`take`."""
        offer, delay = self._offer, self._island.delay
        if offer is not None:
            is_due = self._base is None or self.step >= self._end_of(offer.change.round + 1)
            if delay is not None and self._unsent >= delay:
                is_due = True
            if not offer.settled or (delay is not None and not is_due):
                return "wait" if is_due else "train"
        anchor = self._anchor = self._member.current
        if anchor is None:
            return "wait"
        if self._base is None or (offer is not None and not offer.is_finite):
            return "reset"
        if anchor.round == self._spec["num_rounds"]:
            return "train" if self.is_finished else "reset"
        if anchor.round > self.round:
            return "reset" if anchor.round - self._since > self._island.max_age else "shift"
        is_called = delay is None and self._member.called > self.round
        has_missed = self.round > self._since
        is_full = self.step >= self._end_of(self.round + 1)
        return "send" if self._unsent and (is_full or is_called or has_missed) else "train"

    def send(self, weights: Floats, loss: float, val_loss: float | None, position: Any) -> None:
        """Hands in the work since the last change; ``weights`` must not be modified afterwards."""
        assert self._base is not None
        member, round = self._member, self.round + 1
        change = Change(
            self._island.name,
            member.life,
            round,
            base=self._since,
            first=self._count - self._unsent + 1,
            last=self._count,
            steps=self._unsent,
            tokens=self._unsent * self._tokens_per_step,
            loss=loss if math.isfinite(loss) else None,
            val_loss=val_loss if val_loss is not None and math.isfinite(val_loss) else None,
            began=self._began,
            ended=member.clock.wall(),
        )
        self._offer = Offer(
            change, self.step >= self._end_of(round), position, (self._base, weights)
        )
        member.hand_in(self._offer)
        self._base, self.step = weights, self._end_of(round)
        self._begin(round)

    def take(self, order: Order) -> tuple[Floats, Floats | None]:
        """``(a, base)`` for a shift by their difference; ``(a, None)`` for a reset to ``a``."""
        anchor, base = self._anchor, self._base
        assert anchor is not None
        self._base, self._offer, self.round = anchor.values[0], None, anchor.round
        self.step = max(self.step if order == "shift" else 0, self._end_of(anchor.round))
        if order == "reset":
            self._begin(anchor.round)
        return anchor.values[0], base if order == "shift" else None

    def _begin(self, round: int) -> None:
        self._unsent, self._since, self._began = 0, round, self._member.clock.wall()

    def _end_of(self, round: int) -> int:
        return int(min(round * self._island.every, self._spec["num_steps"]))
