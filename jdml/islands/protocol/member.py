"""Connects the protocol components of one island, and derives the state in its heartbeat.

The background work consists of four activities: writing heartbeats, uploading changes, following
the rounds, and storing model snapshots. ``MemberRunner`` runs each in a thread.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Literal

from jdml.islands.hosts.rpc import RpcError
from jdml.islands.job import GlobalModel
from jdml.islands.job.records import Heartbeat, State
from jdml.islands.protocol import Context
from jdml.islands.protocol.archive import ModelArchive
from jdml.islands.protocol.heartbeats import HeartbeatWriter
from jdml.islands.protocol.joining import Claim
from jdml.islands.protocol.round_sync import (
    SHORTEST_PAUSE,
    CommittedModel,
    OnModel,
    RoundSync,
    Source,
)
from jdml.islands.protocol.scheduler import LATE_MARGIN, StepSettings, SyncScheduler
from jdml.islands.protocol.sender import Sender

SHORTEST_SLOW_STEP = 1.0
"""The minimum seconds per step of a ``"slow"`` island. Such an island counts for ``island.min``
even if it has not delivered a change.
"""


class Member:
    """The protocol components of one island.

    Args:
      context: The island.
      claim: The result of ``claim_name``.
      first: The global model of round 0, if the island has it.
      steps: The size and merge weight of the island's steps.
      on_model: Gets each new global model.

    Attributes:
      activities: The functions for :meth:`attempt`, one for each thread.
      end: How the training has ended; the training sets this.
      error: The fatal error of an activity, which the training thread raises.
    """

    def __init__(
        self,
        context: Context,
        claim: Claim,
        first: GlobalModel | None,
        steps: StepSettings,
        on_model: OnModel,
    ) -> None:
        self.context, self.job, self.island = context, context.job, context.island
        self._clock, self._wake = context.clock, context.wake
        self.sender, self.archive = Sender(context, list(claim.offers)), ModelArchive(context)

        def note(new: CommittedModel, source: Source) -> None:
            if source == "replayed":
                self.archive.note(*new)
            on_model(new, source)

        self.rounds = RoundSync(context, first, self.sender, note)
        self.scheduler = SyncScheduler(context, steps, self.sender, self.rounds)
        self.heartbeat = HeartbeatWriter(context, claim.heartbeat, self._updated_heartbeat)
        self.activities = (self._beat, self.sender.send, self.rounds.sync, self._store_models)
        self.end: Literal["left", "finished"] | None = None
        self.error: Exception | None = None
        # Since when each activity has failed, and how; each thread writes its own entry.
        self._failing: list[tuple[float, OSError] | None] = [None] * len(self.activities)

    def attempt(self, activity: Callable[[], float]) -> float:
        """Calls an activity, and returns the seconds until it should be called again.

        An ``OSError`` other than ``RpcError`` is retried with a growing pause, of at most one
        heartbeat interval. Any other exception is stored in ``error``, and the pause is infinite.
        """
        number = self.activities.index(activity)
        try:
            pause = activity()
        except Exception as error:
            if not isinstance(error, OSError) or isinstance(error, RpcError):
                self.error = error  # the training raises it
                self._wake()
                return math.inf
            now = self._clock.now()
            earlier_failure = self._failing[number]
            since = earlier_failure[0] if earlier_failure else now
            self._failing[number] = since, error
            return min(max((now - since) / 2, 2 * SHORTEST_PAUSE), self.island.beat)
        self._failing[number] = None
        return pause

    @property
    def trouble(self) -> str:
        """A description of the problem that blocks the island; empty if there is none."""
        for _, error in filter(None, self._failing):
            return f"the store: {error}"
        rounds, needs = self.rounds, self.rounds.needs
        if needs is not None and not rounds.is_loading:
            return f"a stored model from another island, because {needs[1]}"
        return rounds.falls_behind and f"its link: {rounds.falls_behind}"

    @property
    def waiting_for(self) -> str:
        """The reason why training waits, for log messages and the heartbeat."""
        if self.rounds.current is None:
            return self.trouble or f"the newest round; it has round {self.rounds.round}"
        return self.trouble or (
            "its upload" if self.sender.is_busy else self.rounds.committer.waiting_for
        )

    @property
    def may_finish(self) -> bool:
        """Whether the store will have a model without this island."""
        return self.archive.is_settled(self.rounds.peers.living())

    def _beat(self) -> float:
        pause = self.heartbeat.beat()
        # Until a step has been measured, only the passing of time shows that it is slow.
        is_measuring = self.scheduler.count and not self.scheduler.step_seconds
        return min(pause, SHORTEST_SLOW_STEP / 4) if is_measuring else pause

    def _store_models(self) -> float:
        """Stores a global model if one is due or needed, while no change is being uploaded."""
        archive, current = self.archive, self.rounds.current
        previous_upload, could_finish_before = archive.uploading, self.may_finish
        if current is not None:
            archive.consider(*current, self.rounds.peers.living())

        def is_link_free() -> bool:
            return not self.sender.is_busy or self.scheduler.is_finished

        # A new upload waits for one call, so that the heartbeat can announce it.
        if archive.uploading is not None and previous_upload is not None:
            archive.upload(is_link_free)
        if archive.uploading is not previous_upload or self.may_finish != could_finish_before:
            self._wake()
        return 0.0 if archive.uploading is not None and is_link_free() else self.island.beat

    def _state(self) -> State:
        """Returns the state for the heartbeat, which is the first of these that applies.

        1. ``end``, if training has ended; "joining" before the first step of this launch.
        2. "stalled": the island needs a stored model, the store keeps failing, or a step hangs.
        3. "slow": a step is too long for the rounds, and ``island.delay`` is not set.
        4. "waiting" between steps, and "training" during a step.
        """
        scheduler, now = self.scheduler, self._clock.now()
        if self.end or not scheduler.count:
            return self.end or "joining"
        began, call_seconds = (
            scheduler.step_began,
            scheduler.step_seconds * scheduler.steps.per_call,
        )
        elapsed = 0.0 if began is None else now - began
        failing_seconds = max(
            (now - since for since, _ in filter(None, self._failing)), default=0.0
        )
        if self.rounds.needs or failing_seconds > self.island.grace:
            return "stalled"
        if elapsed > max(self.island.grace, 3 * call_seconds):  # its step seems to hang
            return "stalled"
        round_seconds = self.rounds.round_seconds
        is_slow = round_seconds and (call_seconds or elapsed) > max(
            LATE_MARGIN * round_seconds, SHORTEST_SLOW_STEP
        )
        if is_slow and self.island.delay is None:
            return "slow"
        return "waiting" if began is None else "training"

    def _updated_heartbeat(self, old: Heartbeat) -> Heartbeat:
        scheduler, rounds, store, state = self.scheduler, self.rounds, self.job.store, self._state()
        offer, needs = self.sender.offer, rounds.needs
        val_round, val_loss = scheduler.validation or (old.val_round, old.val_loss)
        return dataclasses.replace(
            old,
            beat=max(self.island.beat, rounds.round_seconds / 4),
            state=state,
            note=f"waiting for {self.waiting_for}" if state == "waiting" else "",
            round=rounds.round,
            step=scheduler.step,
            tokens=scheduler.count * scheduler.steps.tokens,
            is_behind=rounds.is_behind,
            upload_seconds=offer.change.upload_seconds if offer else 0.0,
            fetch_seconds=rounds.expected_fetch_seconds,
            needs=needs[0] if needs and not rounds.is_loading else None,
            archiving=self.archive.uploading is not None,
            val_loss=val_loss,
            val_round=val_round,
            requests=store.requests,
            bytes_up=store.bytes_up,
            bytes_down=store.bytes_down,
        )
