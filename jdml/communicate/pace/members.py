"""The parameter server's records of its workers: incarnations, clocks and received pushes.

Locks and waiting are left to the server. The pushes of a worker are numbered. Its **clock** is the
number of pushes that have arrived without a gap. With these numbers the server recognizes
duplicates, and a push that arrives before an earlier one does not advance the clock too far.
"""

import dataclasses
from collections import Counter
from collections.abc import Iterable
from typing import Any, NamedTuple

from jdml.communicate.pace.errors import Evicted


class Pulled(NamedTuple):
    """The record of a pull, kept until the update that is based on it has arrived.

    Attributes:
      min_clock: The slowest member's clock at the time of the pull.
      leaves: The pulled parameters if the server's rule needs them, else None.
    """

    min_clock: int
    leaves: Any


@dataclasses.dataclass
class WorkerRecord:
    """The record of one worker.

    Attributes:
      incarnation: Number of restarts of the worker.
      clock: Number of pushes that have arrived without a gap, which is also the sequence number of
        the next push.
      last_seen: Time of its last call, on the server's clock.
      ahead: Sequence numbers of pushes that arrived before an earlier one.
      waiting: Number of its calls that are blocked at the server; meanwhile its lease cannot
        expire.
      refused: Sequence numbers of pushes that arrived too late and were ignored.
      pulled: Its pulls, by version, on which later updates may still be based.
      why: The reason for its eviction, or "" if it is a member.
    """

    incarnation: int
    clock: int
    last_seen: float
    waiting: int = 0
    ahead: set[int] = dataclasses.field(default_factory=set)
    refused: set[int] = dataclasses.field(default_factory=set)
    pulled: dict[int, Pulled] = dataclasses.field(default_factory=dict)
    why: str = ""

    @property
    def live(self) -> bool:
        return not self.why

    def has(self, seq: int) -> bool:
        """Whether the push with this number has arrived before."""
        return seq < self.clock or seq in self.ahead


class Members:
    """The records of all workers that ever registered."""

    def __init__(self) -> None:
        self._all: dict[int, WorkerRecord] = {}
        self._at_clock: Counter[int] = Counter()  # number of members, by clock
        self.num_live = 0
        self.min_clock = 0
        """Smallest clock of all current members; it never decreases."""

    def register(self, worker: int, incarnation: int, now: float) -> WorkerRecord:
        """Registers a worker.

        A new worker starts at the smallest clock of the members, and a returning worker at its
        previous clock if that is larger.
        """
        known = self._all.get(worker)
        clock = self.min_clock
        if known is not None:
            if incarnation == known.incarnation and known.live:
                raise ValueError(
                    f"worker {worker} is already registered, with incarnation {incarnation}: two "
                    "workers must not share a number, and a restarted worker needs a larger "
                    "incarnation."
                )
            if incarnation <= known.incarnation:
                raise Evicted(self._replaced_message(worker, incarnation, known))
            # Pushes that the old incarnation skipped will never arrive.
            clock = max([clock, known.clock, *(seq + 1 for seq in known.ahead)])
            if known.live:
                # ``min_clock`` is not updated here, because the new incarnation may be as far
                # behind.
                self._drop(known)
        member = self._all[worker] = WorkerRecord(incarnation, clock, now)
        self.num_live += 1
        self._at_clock[clock] += 1
        self._advance()
        return member

    def find(self, worker: int, incarnation: int | None = None) -> WorkerRecord:
        """The record of a member.

        Raises:
          Evicted: the worker is not a member, or has another incarnation number.
        """
        member = self._all.get(worker)
        if member is None:
            raise Evicted(f"worker {worker} is not registered; call register(worker, incarnation).")
        if incarnation is not None and incarnation != member.incarnation:
            raise Evicted(self._replaced_message(worker, incarnation, member))
        if member.why:
            raise Evicted(f"worker {worker} (incarnation {member.incarnation}): {member.why}")
        return member

    def count(self, member: WorkerRecord, seq: int, base_version: int) -> None:
        """Records a push, and advances the clock over all pushes that arrived without a gap."""
        member.ahead.add(seq)
        before = member.clock
        while member.clock in member.ahead:
            member.ahead.discard(member.clock)
            member.clock += 1
        if member.clock == before:
            return
        self._move(before, member.clock)
        # Later pushes are based on this version or a newer one, so older pulls can be deleted.
        for version in [v for v in member.pulled if v < base_version]:
            del member.pulled[version]

    def skip_to(self, member: WorkerRecord, clock: int) -> None:
        """Advances a member's clock to ``clock``; skipped pushes will never arrive."""
        if clock > member.clock:
            before, member.clock = member.clock, clock
            member.ahead = {seq for seq in member.ahead if seq >= clock}
            self._move(before, clock)

    def evict(self, worker: int, why: str) -> bool:
        """Removes a worker; returns whether it was a member."""
        member = self._all.get(worker)
        if member is None or not member.live:
            return False
        self._drop(member)
        self._advance()
        member.why = why
        member.pulled.clear()
        return True

    def live(self) -> Iterable[tuple[int, WorkerRecord]]:
        return ((worker, m) for worker, m in self._all.items() if m.live)

    def last_incarnation(self, worker: int) -> int:
        """The highest incarnation number that ever registered, or -1."""
        member = self._all.get(worker)
        return -1 if member is None else member.incarnation

    def is_live(self, worker: int) -> bool:
        member = self._all.get(worker)
        return member is not None and member.live

    def _drop(self, member: WorkerRecord) -> None:
        """Removes a member from the counts, but keeps its record."""
        self.num_live -= 1
        self._at_clock[member.clock] -= 1

    def _move(self, before: int, after: int) -> None:
        """Updates the counts and ``min_clock`` after one member's clock has advanced."""
        self._at_clock[before] -= 1
        self._at_clock[after] += 1
        if before == self.min_clock:
            self._advance()

    def _advance(self) -> None:
        """Raises ``min_clock`` to the clock of the slowest member."""
        if self.num_live == 0:
            return
        while not self._at_clock[self.min_clock]:
            self._at_clock.pop(self.min_clock, None)
            self.min_clock += 1

    @staticmethod
    def _replaced_message(worker: int, incarnation: int, known: WorkerRecord) -> str:
        return (
            f"worker {worker}: incarnation {incarnation} was replaced; {known.incarnation} is "
            "registered."
        )

    def to_state(self) -> dict[str, Any]:
        """Converts the records to plain data for :meth:`from_state`."""
        return {
            "min_clock": self.min_clock,
            "members": [
                {
                    "worker": worker,
                    "incarnation": m.incarnation,
                    "clock": m.clock,
                    "ahead": sorted(m.ahead),
                    "refused": sorted(m.refused),
                    "pulled": [(v, p.min_clock, p.leaves) for v, p in m.pulled.items()],
                    "why": m.why,
                }
                for worker, m in self._all.items()
            ],
        }

    @classmethod
    def from_state(cls, state: dict[str, Any], now: float) -> Members:
        members = cls()
        members.min_clock = state["min_clock"]
        for entry in state["members"]:
            member = WorkerRecord(
                incarnation=entry["incarnation"],
                clock=entry["clock"],
                last_seen=now,
                ahead=set(entry["ahead"]),
                refused=set(entry["refused"]),
                pulled={v: Pulled(m, leaves) for v, m, leaves in entry["pulled"]},
                why=entry["why"],
            )
            members._all[entry["worker"]] = member
            if member.live:
                members.num_live += 1
                members._at_clock[member.clock] += 1
        return members
