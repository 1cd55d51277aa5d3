"""Decides when the open round is complete, and commits it by creating its record.

Any island with an offer may commit the round; the store's create-if-absent write picks one winner.
With many islands, one polls the offers and the others take over only if it is late, so that the
requests per island do not grow with their number. Clocks and listings only affect which islands are
waited for, never the agreement.

A change is *full* if it has all steps of a round. *Lockstep* means that ``island.delay`` is set.

Offers are identified by a ``ChangeKey``, ``(island name, life, round)``.
"""

import dataclasses
import zlib

from jdml.islands.job.keys import record_key
from jdml.islands.job.reader import SMALL_AT_ONCE
from jdml.islands.job.records import (
    ChangeKey,
    LeftOut,
    Outcome,
    PseudoGradient,
    Record,
    Settled,
    create,
)
from jdml.islands.protocol import Context
from jdml.islands.protocol.heartbeats import Peers
from jdml.islands.protocol.inbox import Inbox
from jdml.islands.protocol.joining import check_job
from jdml.islands.protocol.merge import backoff
from jdml.islands.protocol.policy import NOTICEABLE, next_record
from jdml.islands.protocol.sender import Offer
from jdml.islands.store import DamagedError

FEW = 3
"""With at most this many islands, all poll the offers of the first round. In later rounds, all
poll unless the merge is sharded.
"""


class RoundCommitter:
    """One island's view of the round after ``last``. Only the thread of ``RoundSync`` uses it.

    Attributes:
      waiting_for: The islands that the round waits for, in words.
      lacks_islands: Whether fewer than ``island.min`` are training.
      first_full_change: In the first round, a full change of another island; no record tells
        yet how long a round is.
    """

    def __init__(self, context: Context, peers: Peers, inbox: Inbox, last: Record) -> None:
        self._job, self._island, self._clock = context.job, context.island, context.clock
        self._context, self._peers, self._inbox, self._last = context, peers, inbox, last
        self._round, self._opened = last.round + 1, self._clock.now()
        # A cache of the offers that were read, which lasts across attempts.
        self._changes: dict[ChangeKey, PseudoGradient | None] = {}  # None if the offer is damaged
        self.waiting_for = f"round {self._round}"
        self.lacks_islands = False
        self.first_full_change: PseudoGradient | None = None

    def attempt(self, own: Offer | None, cycle: float) -> Record | None:
        """Commits the round if it is complete; returns the record that the store has then.

        The caller polls this method. It checks for this island's turn (``_rank``), reads the offers
        (``_readable``), checks that no island must be waited for (``_awaited``), and creates the
        record (``_commit``). It returns None, rather than waiting, if a step cannot finish yet.

        Args:
          own: This island's undecided change, if it is announced.
          cycle: The seconds that a round takes when nobody is late.
        """
        cycle = max(cycle, 2 * NOTICEABLE)
        offers = self._offers(own) if self._last.round == 0 else None
        if offers and own is None and self.first_full_change is None:
            self.first_full_change = next(
                (x for x in self._read_offers(offers[:1]) if x.is_full), None
            )
        rank = self._rank(offers)
        waited = self._clock.now() - own.time if own else 0.0
        # A backup waits at least a quarter of a round for the island whose turn it is.
        if rank and waited < backoff(rank) * cycle / 4:
            return None
        offers = self._offers(own) if offers is None else offers
        # Lockstep and the first round must not overlook an island that has just begun.
        is_careful = self._island.delay is not None or self._last.round == 0
        interval = max(cycle, self._island.beat)
        self._peers.refresh(own.time if own and is_careful else self._clock.now() - interval)
        offers = self._readable(offers)
        if own is None:
            return None
        offered = {key[0] for key in offers if not self._has_missed(self._changes[key])}
        self.waiting_for = self._awaited(own, offered, cycle)
        return None if self.waiting_for else self._commit(offers)

    def _rank(self, offers: list[ChangeKey] | None) -> int:
        """Returns 0 if it is this island's turn to commit, and 1, 2, … for the backups."""
        name, last = self._island.name, self._last
        if offers is not None:
            names = [x[0] for x in offers]  # the first round has no record to go by
            if name not in names:
                return 1
            return names.index(name) if len(names) > FEW else 0
        if not last.mergers:
            return 0
        names = [x.name for x in last.changes if x.is_full and x.round == last.round]
        if name not in names:
            return len(names)
        # The turn is drawn anew in each round, so that no island's link carries all the polling.
        return (names.index(name) - zlib.crc32(str(self._round).encode())) % len(names)

    def _offers(self, own: Offer | None) -> list[ChangeKey]:
        """The newest undecided offer of each island."""
        keys = self._job.offers()  # the listing may be stale, so known offers are added
        keys += [(name, x.life, x.round) for name, x in self._last.settled.items() if x.rest]
        if own is not None:
            keys.append(own.change.key)
            self._changes[own.change.key] = own.change
        newest = {key[0]: key for key in sorted(keys)}
        # An offer for a later round shows that this one is committed; the next poll finds that.
        return [x for x in newest.values() if x[2] <= self._round and not self._last.is_settled(*x)]

    def _read_offers(self, offers: list[ChangeKey]) -> list[PseudoGradient]:
        def get(key: ChangeKey) -> None:
            try:
                if change := self._job.offer(key):
                    self._changes[key] = change
            except DamagedError:
                self._changes[key] = None

        self._job.store.map(get, [x for x in offers if x not in self._changes], SMALL_AT_ONCE)
        return [x for key in offers if (x := self._changes.get(key))]

    def _readable(self, offers: list[ChangeKey]) -> list[ChangeKey]:
        """Returns the offers that can be decided now; an unsharded merge verifies them first."""
        usable, unseen = self._usable(offers), set()
        if not self._last.mergers and not self._is_sharded(usable):
            unseen = {x.name for x in usable if self._inbox.is_sound(x) is None}
        return [x for x in offers if x in self._changes and x[0] not in unseen]

    def _is_sharded(self, changes: list[PseudoGradient]) -> bool:
        return self._job.is_sharded(len(changes), len(self._last.next_parts))

    def _usable(self, offers: list[ChangeKey]) -> list[PseudoGradient]:
        """The changes that this round can accept, each with the parts that it would take."""
        accepted = (x for x in self._read_offers(offers) if self._verdict(x) == "accepted")
        changes = (x.only(self._on_offer(x) & {*self._last.next_parts}) for x in accepted)
        return [x for x in changes if x.parts]

    def _on_offer(self, change: PseudoGradient) -> set[int]:
        """The parts of a change that no round has taken."""
        return {*(self._last.rest_of(*change.key) or change.numbers)}

    def _has_missed(self, change: PseudoGradient | None) -> bool:
        return change is not None and self._last.outcome(change) == "missed"

    def _verdict(self, change: PseudoGradient) -> Outcome:
        """Decides on a change; rejects it if not finite, or stale before any part is merged."""
        if self._has_missed(change):
            return "missed"
        sweeps, step = change.expires  # the change is stale once the job is past both
        last = self._last
        is_young = last.sweeps < sweeps or last.step <= step or last.rest_of(*change.key)
        return "accepted" if change.norm is not None and is_young else "refused"

    def _awaited(self, own: Offer, offered: set[str], cycle: float) -> str:
        """The islands that the round waits for, in words; empty if this island may commit it.

        The round first waits for expected islands that have no offer yet, until the deadline if
        there is one. It then waits, without a deadline, until ``island.min`` islands are present.
        Only this second check updates ``lacks_islands``.
        """
        island, last, now = self._island, self._last, self._clock.now()
        if island.name not in offered:
            return "its own change, which the store does not list"
        # Only a full, punctual change shows that the round's work is done. An island with such a
        # change waits only as long as its training can continue. Without one, or in lockstep, the
        # island is "patient": it waits without a deadline.
        is_patient = island.delay is not None or not own.change.is_full
        is_patient = is_patient or own.change.round < self._round
        deadline = max(own.time + cycle / 2, self._opened + last.work_seconds)
        if self._job.is_automatic:  # islands send between steps, so equal ones are a step apart
            deadline += own.change.step_seconds
        # Islands whose step outlasts a round are waited for only if nothing is lost by it.
        expected = {x.name for x in last.changes if x.step_seconds <= cycle or is_patient}
        # An island that just missed a fragment is waited for too, or it might miss them all.
        recent = {name: x for name, x in last.settled.items() if x.round >= last.round - 2}
        expected |= {name for name, x in recent.items() if x.outcome == "missed"}
        if is_patient or last.round == 0:
            expected |= {x.name for x in self._peers.living() if x.round >= last.round - 1}
        missing = sorted(filter(self._peers.may_deliver, expected - offered))
        # Heartbeats are read again less and less often, so that a long wait costs few requests.
        refresh_cutoff = now - min(max(NOTICEABLE / 2, (now - own.time) / 2), island.beat)
        if missing and is_patient:
            self._peers.refresh(refresh_cutoff, missing)
        if missing and (is_patient or now < deadline):
            return ", ".join(missing)
        if len(offered) < island.min:
            self._peers.refresh(refresh_cutoff)
        living = self._peers.living()
        # No round waits for a step that is longer than a round, but such an island counts.
        present = offered | {x.name for x in living if x.state == "slow"}
        self.lacks_islands = len(present | {x.name for x in living if x.is_working}) < island.min
        if len(present) >= island.min:
            return ""
        absent = [
            f"{x.name} ({x.state if x in living or x.gone else 'silent'})"
            for x in self._peers.all()
            if x.name not in present
        ]
        who = ", ".join(absent) or "no other island has joined"
        return f"{island.min - len(present)} more of at least {island.min} islands: {who}"

    def _commit(self, offers: list[ChangeKey]) -> Record | None:
        """Decides on each offer, and creates the round's record unless another island was first.

        Returns the stored record, or None if a part of a change is not visible in the store yet.
        """
        job, last = self._job, self._last
        changes = self._usable(offers)
        damaged = {key[0] for key in offers if self._changes[key] is None}
        if not self._is_sharded(changes):  # otherwise each merger checks its parts
            verdicts = {x.name: self._inbox.is_sound(x) for x in changes}
            if None in verdicts.values():
                return None
            damaged |= {name for name, is_sound in verdicts.items() if not is_sound}
            changes = [x for x in changes if x.name not in damaged]
        settled, left_out = dict(last.settled), []
        for key in offers:
            (name, life, round), change = key, self._changes[key]
            outcome = "refused" if change is None or name in damaged else self._verdict(change)
            settled[name] = Settled(life, round, outcome)
            if change is not None and outcome == "accepted":
                rest = self._on_offer(change) - {*last.next_parts}
                settled[name] = Settled(life, round, outcome, sorted(rest))
            elif change is None or name in damaged or change.norm is None:
                reason = "damaged" if name in damaged else "not finite"
                left_out.append(LeftOut(name, life, change.tokens if change else 0, reason))
        record = next_record(job, last, changes, self._context.num_steps, self._peers.living())
        record = dataclasses.replace(
            record,
            author=self._island.name,
            time=self._clock.wall(),
            left_out=tuple(left_out),
            settled=settled,
            every=record.every if self._island.delay is None else job.least_every,
        )
        check_job(job, self._island.name, self._context.incarnation)
        return create(job.store, record_key(self._round), record, job.parse_record)
