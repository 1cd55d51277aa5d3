"""Keeps an island's copy of the global model up to date with the committed rounds.

``RoundSync`` starts from the initial weights or an anchor. It then polls the store for the next
round's record, or commits the round itself, applies the changes that the record lists, and compares
the model's digest with that of the other islands.
"""

import math
from collections.abc import Callable
from typing import Literal, NamedTuple

from jdml.islands.job import GlobalModel
from jdml.islands.job.keys import anchor_key, digest_key
from jdml.islands.job.records import Record, create
from jdml.islands.protocol import Context, per_sweep
from jdml.islands.protocol.committer import RoundCommitter
from jdml.islands.protocol.heartbeats import Peers
from jdml.islands.protocol.inbox import Inbox
from jdml.islands.protocol.merge import RoundMerge
from jdml.islands.protocol.policy import NOTICEABLE
from jdml.islands.protocol.sender import Offer, Sender
from jdml.islands.store import DamagedError

SHORTEST_PAUSE = 0.01

ATTEMPTS = 2
"""After this many failures to apply a round, the island waits for a stored model instead."""


class CommittedModel(NamedTuple):
    """A global model, and the record of its round."""

    model: GlobalModel
    record: Record


Source = Literal["replayed", "loaded", "mismatch"]
"""The origin of a global model. A ``"mismatch"`` has the wrong digest, and is not used."""

OnModel = Callable[[CommittedModel, Source], object]


class RoundSync:
    """Follows the rounds; one thread calls :meth:`sync`, and only it writes the attributes.

    Attributes:
      current: The newest global model that the training may adopt. It is not updated while the
        island is catching up.
      round: The last round that was applied.
      needs: If it cannot continue without a stored model: the earliest useful round, and the
        reason.
      committer: Its view of the open round.
      fetch_seconds: The time for downloading and applying the rounds of a sweep.
      is_loading: Whether it is downloading a stored model.
      falls_behind: Why it does not catch up, if it does not.
    """

    def __init__(
        self, context: Context, first: GlobalModel | None, sender: Sender, on_model: OnModel
    ) -> None:
        self._job, self._island, self._clock = context.job, context.island, context.clock
        self._context, self._sender, self._on_model = context, sender, on_model
        self.peers = Peers(context)
        self.is_loading = False
        self._busy_since = math.inf  # The start of the running sync() call; inf between calls.
        self.current: CommittedModel | None = None
        self.needs: tuple[int, str] | None = None
        self.round, self.fetch_seconds, self.falls_behind = 0, 0.0, ""
        self._damaged: set[bytes] = set()  # the done.json of stored models
        self._has_tried_loading = False
        self._rounds_behind = 0  # rounds in a row that were committed before it asked for them
        self._lag = math.inf, 0  # a time at which it was catching up, and by how many rounds
        start = self._job.committed(0)
        # The newest model that this island has. It becomes self.current once the island has caught
        # up.
        self._applied = None if first is None else CommittedModel(first, start)
        self._open(start)

    def _open(self, last: Record) -> None:
        """Begins the round after ``last``."""
        # The fraction of the model that this round covers.
        self._share = self._job.share(last.next_parts)
        self._inbox = Inbox(self._context, self._sender.sent_parts)
        self.committer = RoundCommitter(self._context, self.peers, self._inbox, last)
        self._merge: RoundMerge | None = None  # Set once the round's record is known.
        self._failures = 0  # Failed attempts to apply this round.
        self._opened = self._clock.now()
        # The time of the next poll, and the offer for which it was chosen.
        self._poll: tuple[float, Offer | None] = -math.inf, None

    @property
    def is_behind(self) -> bool:
        """Whether the others commit rounds before this island has applied the last."""
        return self._rounds_behind >= 2

    @property
    def expected_fetch_seconds(self) -> float:
        """``fetch_seconds``, or more if a download is lasting longer, so that the others know."""
        running = 0.0 if self.is_loading else self._clock.now() - self._busy_since
        return max(self.fetch_seconds, running / self._share)

    @property
    def link_seconds(self) -> float:
        """The time of this island's transfers in the open round."""
        offer = self._sender.offer
        return self._share * (self.fetch_seconds + (offer.change.upload_seconds if offer else 0.0))

    @property
    def round_seconds(self) -> float:
        """The seconds that a round takes when nobody is late; 0 while that is not known."""
        work = self._applied.record.work_seconds if self._applied else 0.0
        offer = self._sender.offer
        if not work and (change := offer.change if offer else self.committer.first_full_change):
            work = change.steps * change.step_seconds
        return max(work, self.link_seconds)

    def sync(self) -> float:
        """Does what can be done now; returns the seconds after which to call it again."""
        self._busy_since = self._clock.now()
        try:
            return self._sync()
        except OSError:
            self.peers.discount_outage()
            raise
        finally:
            self._busy_since = math.inf

    def _sync(self) -> float:
        """Advances as far as possible through these steps; returns the seconds to wait.

        1. Load a stored model, on the first call or if ``needs`` is set.
        2. Read or commit the record of the open round.
        3. Apply the round's changes, which may take several calls, and open the next round.
        """
        if not self._has_tried_loading or self.needs:
            if loaded := self._load(self._applied.model.round if self._applied else -1):
                self._rounds_behind += 1  # further rounds have been committed during the download
                self._move_to(CommittedModel(loaded, self._job.committed(loaded.round)), "loaded")
            self._has_tried_loading = True
        if self._applied is None:
            self._need(0, "this island's initial weights differ by rounding")
        if self._applied is None or self._failures >= ATTEMPTS:
            return self._pause(self._opened)
        if self._merge is None:
            if (record := self._next_record(self._applied)) is None:
                return self._poll[0] - self._clock.now()
            if record.num_steps > self._context.num_steps:
                raise ValueError(
                    f"The job in {self._job.store.name} was extended to {record.num_steps} steps; "
                    "start this island again with that number."
                )
            self._merge = RoundMerge(self._context, self._inbox, self._applied.model, record)
        return self._apply(self._merge)

    def _load(self, after: int) -> GlobalModel | None:
        """Loads the newest intact model after round ``after``; a damaged one is tried only once."""
        for round in reversed([r for r in self._job.numbers("anchors") if r > after]):
            done = self._job.store.get_lenient(anchor_key(round))
            if done is None or done in self._damaged:
                continue
            self._context.log(f"loading the global model of round {round}")
            self.is_loading = True
            try:
                return self._job.load(round)
            except DamagedError as error:
                self._damaged.add(done)
                self._context.log(str(error))
            finally:
                self.is_loading = False
        return None

    def _next_record(self, applied: CommittedModel) -> Record | None:
        """Reads or commits the next record; returns None to wait for the next poll."""
        last, pending_offer, now = applied.record, self._sender.offer, self._clock.now()
        if pending_offer is not None and last.outcome(pending_offer.change) is not None:
            pending_offer = None
        if now < self._poll[0] and pending_offer is self._poll[1]:
            return None
        is_finished = last.step >= self._context.num_steps
        if not is_finished and (record := self._job.read_record(last.round + 1)):
            is_first_poll = self._poll[0] == -math.inf
            self._rounds_behind += 1 if is_first_poll else 0
            return record
        # There is no newer round, so the island has caught up.
        self._rounds_behind, self._lag, self.falls_behind = 0, (math.inf, 0), ""
        self._publish(applied)
        # Among the last round's islands, the first by name stores a model for islands that need
        # one, so it reads their heartbeats. At the end, if no model is stored, every island must
        # know whether another is uploading one.
        is_first = self._island.name == min((x.name for x in last.changes), default=None)
        if is_first or (is_finished and not self._job.anchors()):
            self.peers.refresh(now - max(self._island.beat, self.round_seconds / 2))
        if not is_finished and (
            record := self.committer.attempt(pending_offer, self.round_seconds)
        ):
            return record
        if pending_offer is not None:
            pause = self._pause(pending_offer.time)
        else:  # the round ends without this island only if something is wrong
            pause = max(
                self.round_seconds / 3, min((now - self._opened) / 3, self._island.beat), 0.1
            )
        self._poll = self._clock.now() + pause, pending_offer
        return None

    def _pause(self, since: float) -> float:
        """Returns the polling interval for a wait that began at time ``since``.

        The interval is a small fraction of the wait so far, of the transfers, or of the round.
        """
        backing_off = min((self._clock.now() - since) / 3, self._island.beat)
        # The next fragment waits for this one, so then the link is idle during every pause.
        of_transfers = self.link_seconds / 8 if self._share == 1 else 0.0
        return max(SHORTEST_PAUSE, of_transfers, self.round_seconds / 30, backing_off)

    def _apply(self, merge: RoundMerge) -> float:
        """Advances the merge, and adopts its result if intact; returns the seconds to wait."""
        record, store = merge.record, self._job.store
        # With fewer parts than changes, a merger downloads more than one change's bytes.
        load = max(1.0, len(record.changes) / len(record.parts))
        patience = max(NOTICEABLE, load * self.link_seconds, self.round_seconds / 8)
        try:
            if (model := merge.advance(patience, self._rounds_behind > 0)) is None:
                return self._pause(merge.progressed)
            # The first island to finish a round stores the digest, and the others compare.
            digest = record.digest or create(store, digest_key(record.round), model.digest, str)
            if model.digest != digest:
                if not self.needs:
                    self._on_model(CommittedModel(model, record), "mismatch")
                raise DamagedError(f"its model of round {record.round} differs from the others'")
        except DamagedError as error:
            self._merge, self._failures = None, self._failures + 1
            self._need(record.round, str(error))
            return SHORTEST_PAUSE
        for name in sorted({name for x in merge.applied.values() for name in x.left_out}):
            self._context.log(f"round {record.round} left out a damaged part of {name}'s change")
        self.fetch_seconds = per_sweep(self.fetch_seconds, merge.seconds, self._share)
        self._move_to(CommittedModel(model, record), "replayed")
        if self.is_behind:
            self._measure_lag()
        return 0.0

    def _measure_lag(self) -> None:
        """Checks whether the island is catching up; the others lengthen rounds if they can."""
        now = self._clock.now()
        previous_time, previous_lag = self._lag
        # Two measurements are some replayed rounds apart, so that a gain can show.
        if 0 <= now - previous_time < max(self._island.grace / 2, 4 * self.fetch_seconds):
            return
        self.peers.refresh(now - self._island.beat)
        lag = max((x.round for x in self.peers.all()), default=0) - self.round
        self._lag = now, lag
        was_logged = bool(self.falls_behind)
        self.falls_behind = ""
        if previous_time < now and lag >= max(previous_lag, 2):
            seconds = self._share * self.fetch_seconds
            self.falls_behind = (
                f"it needs {seconds:.2g} s to fetch a round, and is {lag} rounds behind"
            )
            if not was_logged:
                self._context.log(
                    f"cannot catch up, so it is not training: {self.falls_behind}. It needs a "
                    "faster link, or a job with a larger --islands.every or a smaller codec."
                )

    def _need(self, round: int, why: str) -> None:
        if self.needs is None:
            self.needs = round, why
            self._context.wake()

    def _move_to(self, new: CommittedModel, source: Source) -> None:
        self._applied, self.round, self.needs = new, new.record.round, None
        self._open(new.record)
        self._on_model(new, source)
        if self._rounds_behind == 0:
            self._publish(new)

    def _publish(self, new: CommittedModel) -> None:
        if self.current is not new:
            self.current = new
            self._context.wake()
