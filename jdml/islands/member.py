"""The protocol of one island, without threads, devices or a clock of its own.

It has four activities. Each makes a few requests and returns the seconds until it should be called
again. They may run at the same time, in any order, and stop at any request:

- ``beat`` writes the island's beacon;
- ``send`` uploads its change, and settles it when the round is over;
- ``follow`` applies committed rounds, downloads the changes of the open one, and tries to close it;
- ``keep`` stores anchors.

A change is uploaded for one round, and a round's record is created once. So no change counts twice
and all islands have the same anchors, whatever the timing. Clocks only decide who is waited for.
"""

import dataclasses
import math
from collections.abc import Callable

from jdml.islands.archive import Archive
from jdml.islands.inbox import READINGS, Inbox
from jdml.islands.island import Clock, Island
from jdml.islands.job import Anchor, DamagedError, Job, member_key, parse, record_key
from jdml.islands.joining import check_claim, check_job
from jdml.islands.peers import Peers
from jdml.islands.records import Beacon, Record, State, to_json
from jdml.islands.sender import Offer, Sender

POLLS = 20
"""While nothing is on its way, the store is asked about so often in a round."""

SHORTEST_PAUSE = 0.02


class Member:
    """An island's part in a job.

    Args:
      job: The job.
      island: The island's settings.
      beacon: Its first beacon, from ``claim_name``.
      first: The anchor of round 0, if the island has it.
      clock: The time.
      say: Gets lines for the user.
      obtained: Gets each new anchor, and ``"replayed"``, ``"loaded"`` or ``"mismatch"``.
      wake: Is called when an activity, or the training, has something new to do.

    Attributes:
      current: The newest anchor after which no round was committed when the island looked.
      offer: The island's last change.
      called: The last round for which another island has done all steps.
      waits: For whom the open round waits.
      state: What the training does; it also sets ``step`` and ``tokens``.
      error: Why the island cannot go on.
    """

    def __init__(
        self,
        job: Job,
        island: Island,
        beacon: Beacon,
        first: Anchor | None,
        clock: Clock,
        say: Callable[[str], object],
        obtained: Callable[[Anchor, str], object],
        wake: Callable[[], object],
    ) -> None:
        self.job, self.island, self.clock, self.life = job, island, clock, beacon.life
        self._say, self._obtained, self._wake = say, obtained, wake
        self.peers = Peers(job, island, clock)
        self.sender, self.archive = Sender(job, island.max_age), Archive(job, island, clock)
        self.activities = (self.beat, self.send, self.follow, self.keep)
        self.current: Anchor | None = None
        self.offer: Offer | None = None
        self.called, self.waits = 0, "the newest anchor"
        self.state: State = "joining"
        self.step = self.tokens = 0
        self.error: Exception | None = None
        self._beacon, self._position = beacon, beacon.position
        self._anchor = first
        self._record: Record | None = None
        self._inbox = Inbox(job, 1)
        self._needs: tuple[int, str] | None = None  # a stored anchor from this round on, and why
        self._has_looked = False  # for a stored anchor, as a newcomer does
        self._looked_for = 0  # the round in which it last looked for newcomers
        self._failures = 0  # to apply the next round
        self._said: set[str] = set()
        self._failing: dict[str, tuple[float, OSError]] = {}
        self._written = self._checked = -math.inf
        self._progress = self._moved = self._opened = self._answered = clock.now()
        self._round_seconds = 0.0

    def attempt(self, activity: Callable[[], float]) -> float:
        """Calls an activity; a request that fails is repeated by the next call."""
        try:
            pause = activity()
        except OSError as error:
            since = self._failing.get(activity.__name__, (self.clock.now(),))[0]
            self._failing = self._failing | {activity.__name__: (since, error)}
            return self._between((self.clock.now() - since) / 2)
        except Exception as error:  # the training raises it
            self.error = error
            self._wake()
            return math.inf
        if activity.__name__ in self._failing:
            self._failing = {k: v for k, v in self._failing.items() if k != activity.__name__}
        return pause

    @property
    def trouble(self) -> str:
        """What keeps the island from using the store, if anything."""
        for _, error in self._failing.values():
            return f"the store: {error}"
        if self.clock.now() - self._answered > self.island.grace:
            return f"the store: {self.job.store.name} does not answer"
        needs = self._needs
        if needs is None or self.archive.is_loading:
            return ""
        return f"an anchor from another island, because {needs[1]}"

    def progressed(self) -> None:
        """Notes a step or a transfer."""
        self._progress = self.clock.now()

    def hand_in(self, offer: Offer) -> None:
        """Takes the next change, after the last one is settled."""
        assert self.offer is None or self.offer.settled
        self.offer = offer
        self._transferred()
        self._wake()

    def _transferred(self) -> None:
        self._progress = self._moved = self.clock.now()

    def _between(self, seconds: float) -> float:
        return min(max(seconds, SHORTEST_PAUSE), self.island.beat)

    def _say_once(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self._say(line)

    def beat(self) -> float:
        """Writes the beacon if it is due, or if it has news for the other islands."""
        now, store, old = self.clock.now(), self.job.store, self._beacon
        new = self._news(now)

        def essence(x: Beacon) -> tuple[object, ...]:
            state = "training" if x.state == "waiting" else x.state
            return state, x.sending, x.change, x.needs, x.archiving

        urgent = essence(new) != essence(old) or new.round > max(old.round + 1, old.sending)
        pause = self._written + (store.rewrite_seconds if urgent else self.island.beat) - now
        if pause > 0:
            return pause
        if now - self._checked >= self.island.beat or new.gone:
            check_claim(self.job, old.name, old.life)
            self._checked = now
        self._beacon = dataclasses.replace(old, count=new.count)  # the reply may be lost
        store.put(member_key(old.name), to_json(new))
        self._beacon, self._written, self._answered = new, now, self.clock.now()
        return 0.0

    @property
    def has_left(self) -> bool:
        """Whether the store has the island's last beacon."""
        return self._beacon.gone

    def _news(self, now: float) -> Beacon:
        offer, state, store = self.offer, self.state, self.job.store
        if offer and offer.delivered:
            self._position = offer.position
        has_delivered = offer is not None and offer.delivered and not offer.settled
        oldest = min((since for since, _ in self._failing.values()), default=now)
        idle = now - min(oldest, now if has_delivered else self._progress)
        if state in ("training", "waiting") and (self._needs or idle > self.island.grace):
            state = "stalled"
        return dataclasses.replace(
            self._beacon,
            count=self._beacon.count + 1,
            time=self.clock.wall(),
            state=state,
            note=f"waits for {self.trouble or self.waits}" if self.state == "waiting" else "",
            round=self.current.round if self.current else 0,
            step=self.step,
            tokens=self.tokens,
            sending=offer.change.round if offer else 0,
            calls=offer.calls if offer else False,
            change=offer.change if offer and offer.delivered else None,
            needs=self._needs[0] if self._needs and not self.archive.is_loading else None,
            archiving=self.archive.anchor is not None,
            position=self._position,
            requests=store.requests,
            bytes_up=store.bytes_up,
            bytes_down=store.bytes_down,
        )

    def send(self) -> float:
        """Uploads the offer, and settles it when the island has the anchor of its round."""
        offer = self.offer
        if offer is None or offer.settled:
            return math.inf
        round = offer.change.round
        if offer.weights is not None:
            self.sender.upload(offer, lambda: self._inbox.round <= round, self._transferred)
            self._wake()
        if self.current is None or self.current.round < round:
            return math.inf
        record = self._record
        if record is None or record.round != round:
            record = self._committed(round)
        if not self.sender.settle(offer, record) and offer.is_finite:
            self._say(f"round {round} was closed without this island's change")
        self.progressed()
        offer.settled = True
        self._wake()
        return math.inf

    def _committed(self, round: int) -> Record:
        if (record := self.job.record(round)) is None:
            raise OSError(f"{self.job.store.name}/{record_key(round)} is missing")
        return record

    def follow(self) -> float:
        """Applies the next round if it is committed; otherwise works towards it."""
        if not self._has_looked or self._needs:
            loaded = self.archive.load(self._anchor.round if self._anchor else -1, self._say_once)
            if loaded is not None:
                self._move_to(loaded, self.job.record(loaded.round), "loaded")
            self._has_looked = True
        anchor = self._anchor
        if anchor is None:
            self._need(0, "this island's first weights differ by rounding")
        if anchor is None or self._failures >= READINGS:
            return self._between((self.clock.now() - self._moved) / 4)
        is_last = anchor.round == self.job.spec["num_rounds"]
        record = None if is_last else self.job.record(anchor.round + 1)
        if record is not None:
            return self._apply(anchor, record)
        if self.current is not anchor:
            self.current = anchor
            self._wake()
        offer, round = self.offer, anchor.round + 1
        if offer is not None and offer.change.round != round:
            offer = None
        self.peers.look(for_newcomers=offer is not None and self._looked_for < round)
        self._looked_for = round if offer else self._looked_for
        self._compare_streams()
        living = self.peers.living()
        senders = [x for x in self.peers.all() if x.sending == round and (x.change or x in living)]
        if any(x.calls for x in senders):
            self.called = round
        if offer and offer.delivered:
            self._inbox.add_own(offer)
        self._inbox.fetch(senders, self._transferred)
        self.waits = self._awaited(anchor.round)
        if not self.waits:
            return self._close(anchor)
        now = self.clock.now()
        pause = max(self._round_seconds, now - self._opened) / POLLS
        return self._between(min(pause, (now - self._moved) / 4) if offer else pause)

    def _compare_streams(self) -> None:
        for peer in self.peers.living():
            if peer.stream and peer.stream == self._beacon.stream:
                self._say_once(
                    f"has the same first batch as {peer.name}, so both do the same work; give "
                    "each its own data, or order the data with island.seed()"
                )

    def _awaited(self, last: int) -> str:
        """For whom the round after ``last`` waits; empty if this island may close it."""
        delivered, living = self._inbox.delivered(), self.peers.living()
        working = {
            x.name
            for x in living
            if x.state in ("training", "waiting") and max(x.round, x.sending) >= last - 1
        }
        if names := sorted((working | self._inbox.unchecked()) - delivered - {self.island.name}):
            return ", ".join(names)
        if self.island.name not in delivered:
            return "its own upload"
        missing = self.island.min - len(delivered)
        if missing <= 0:
            return ""
        absent = [
            f"{x.name} ({x.state if x in living or x.gone else 'silent'})"
            for x in self.peers.all()
            if x.name not in delivered
        ]
        who = ", ".join(absent) or "no other has joined"
        return f"{missing} more of at least {self.island.min} islands: {who}"

    def _close(self, anchor: Anchor) -> float:
        changes, left_out = self._inbox.weighed(self._record.changes if self._record else ())
        parts = [self._inbox.parts(x) for x in changes]
        new = self.job.advance(anchor, changes, parts)
        size = sum(len(part) for own in parts for part in own)
        own = Record(
            new.round, self.island.name, self.clock.wall(), new.digest, changes, left_out, size
        )
        store, key = self.job.store, record_key(new.round)
        check_job(self.job, self.island.name, self.life)
        record = parse(store, key, store.create(key, to_json(own)), Record.parse)
        return self._apply(anchor, record, new if new.digest == record.digest else None)

    def _apply(self, anchor: Anchor, record: Record, new: Anchor | None = None) -> float:
        try:
            if new is None:
                parts = [self._inbox.parts(x) for x in record.changes]
                new = self.job.advance(anchor, record.changes, parts)
            if new.digest != record.digest:
                if not self._needs:
                    self._obtained(new, "mismatch")
                raise DamagedError(f"its anchor of round {record.round} differs from the record's")
        except DamagedError as error:
            self._failures += 1
            self._need(record.round, str(error))
            return SHORTEST_PAUSE
        for x in record.left_out:
            self._say(f"round {record.round} left out the change of {x.name}: it is {x.reason}")
        for change in record.changes:
            self.peers.meet(change.name)
            if change.clip < 1:
                self._say(
                    f"round {record.round} scaled the change of {change.name} by "
                    f"{change.clip:.2g}: it is much larger than the others"
                )
        self._round_seconds = self.clock.now() - self._opened
        self._move_to(new, record, "replayed")
        return 0.0

    def _need(self, round: int, why: str) -> None:
        if self._needs is None:
            self._needs = round, why
            self._wake()

    def _move_to(self, anchor: Anchor, record: Record | None, how: str) -> None:
        self._anchor, self._record, self._needs, self._failures = anchor, record, None, 0
        self._inbox, self.waits = Inbox(self.job, anchor.round + 1), f"round {anchor.round + 1}"
        self._transferred()
        self._opened = self.clock.now()
        self._obtained(anchor, how)

    def keep(self) -> float:
        """Stores an anchor if one is due or needed, while no change is being uploaded."""

        def may() -> bool:
            return self.offer is None or self.offer.weights is None

        before = self.archive.anchor, self.may_finish
        if self.current is not None:
            self.archive.consider(self.current, self._record, self.peers.living())
        if self.archive.anchor is not None and before[0] is not None and may():
            self.archive.upload(may)
        if self.archive.anchor is not before[0] or self.may_finish != before[1]:
            self._wake()
        return 0.0 if self.archive.anchor is not None and may() else self.island.beat

    @property
    def may_finish(self) -> bool:
        """Whether the model can be had without this island."""
        return self.archive.is_settled(self.peers.living())
