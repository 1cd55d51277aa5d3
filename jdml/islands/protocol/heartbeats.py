"""Writes an island's heartbeat, and reads those of the others.

A heartbeat is a small object in the shared store that an island rewrites regularly. The other
islands use it to detect failures and to decide which islands a round should wait for.

In a heartbeat, ``beat`` is the interval in seconds, ``count`` numbers the writes, and ``life``
increases when a new process claims the island's name.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from jdml.islands.job.keys import member_key
from jdml.islands.job.records import Heartbeat, to_json
from jdml.islands.protocol import Context
from jdml.islands.protocol.joining import check_claim

SILENT_BEATS = 5
"""An island is silent after this many missed heartbeats, which take at least ``island.grace``."""


class HeartbeatWriter:
    """Writes the heartbeat; one thread calls :meth:`beat`.

    Args:
      context: The island.
      first: The first heartbeat, from ``claim_name``.
      update: Returns a heartbeat with the island's present state.

    Attributes:
      written: The last heartbeat that the store has.
    """

    def __init__(
        self, context: Context, first: Heartbeat, update: Callable[[Heartbeat], Heartbeat]
    ) -> None:
        self._job, self._clock, self._update = context.job, context.clock, update
        # The times of the last write, and of the last check that this process still owns the name.
        self._written_at = self._checked_at = -math.inf
        self.written = first

    def beat(self) -> float:
        """Writes the heartbeat if it is due or urgent; returns the seconds until the next call."""
        now, store, old = self._clock.now(), self._job.store, self.written
        new = dataclasses.replace(self._update(old), count=old.count + 1, time=self._clock.wall())
        interval = store.rewrite_seconds if _urgent_fields(new) != _urgent_fields(old) else old.beat
        if (pause := self._written_at + interval - now) > 0:
            return pause
        # Another process can have taken over the name only after missed heartbeats.
        was_silent = now - self._written_at > 2 * old.beat
        if was_silent or new.gone or now - self._checked_at > SILENT_BEATS * old.beat:
            check_claim(self._job, old.name, old.life)
            self._checked_at = now
        # Use up the count first, because a write that raises may still have reached the store.
        self.written = dataclasses.replace(old, count=new.count)
        store.put(member_key(old.name), to_json(new))
        self.written, self._written_at = new, now
        return 0.0


def _urgent_fields(x: Heartbeat) -> tuple[object, ...]:
    """The fields that the others must see at once. Waiting and training alternate too often."""
    state = "training" if x.state == "waiting" else x.state
    return state, x.is_behind, x.needs, x.archiving, x.val_round


class _Known(NamedTuple):
    """A heartbeat, when it was last seen to change, and when it was last read."""

    heartbeat: Heartbeat
    heard: float
    read: float


class Peers:
    """The newest heartbeats of the other islands. Silence is measured with this island's clock.

    Only the thread that follows the rounds calls :meth:`refresh`; any thread may ask.
    """

    def __init__(self, context: Context) -> None:
        self._job, self._island, self._clock = context.job, context.island, context.clock
        self._known: dict[str, _Known] = {}  # is replaced, never modified
        self._listed = -math.inf  # The time at which all islands were last listed.

    def refresh(self, since: float, names: Sequence[str] | None = None) -> None:
        """Reads the heartbeats of these islands, or of all, that were not read since that time."""
        if names is None:
            if self._listed >= since:
                return
            names = sorted({*self._known, *self._job.member_names()} - {self._island.name})
            self._read(names)
            self._listed = self._clock.now()
        else:
            self._read([x for x in names if x not in self._known or self._known[x].read < since])

    def discount_outage(self) -> None:
        """Excludes a store outage from the peers' silence, since it may have affected them too."""
        now = self._clock.now()
        self._known = {
            name: x._replace(heard=x.heard + now - x.read, read=now)
            for name, x in self._known.items()
        }

    def _read(self, names: Sequence[str]) -> None:
        heartbeats = {x.name: x for x in self._job.members(names)}
        known, now = dict(self._known), self._clock.now()
        for name in names:
            # An island that has sent a change and has no heartbeat falls silent like any other.
            new = heartbeats.get(name, Heartbeat(name, 0, state="training"))
            old = known.get(name)
            if old is None:  # a wrong wall clock misleads only until the next heartbeat
                age = max(0.0, self._clock.wall() - new.time) if new.life else 0.0
                known[name] = _Known(new, now - age, now)
            elif (new.life, new.count) > (old.heartbeat.life, old.heartbeat.count):
                known[name] = _Known(new, now, now)
            else:
                known[name] = old._replace(read=now)
        self._known = dict(sorted(known.items()))

    def all(self) -> list[Heartbeat]:
        """All islands that were ever seen."""
        return [x.heartbeat for x in self._known.values()]

    def living(self) -> list[Heartbeat]:
        """The islands that had not left or fallen silent when they were last read."""
        return [x.heartbeat for x in self._known.values() if self._is_living(x)]

    def may_deliver(self, name: str) -> bool:
        """Whether an island is worth waiting for: it is working, or nothing is known of it."""
        known = self._known.get(name)
        return known is None or (self._is_living(known) and known.heartbeat.is_working)

    def _is_living(self, x: _Known) -> bool:
        # In long rounds, heartbeats are further apart than island.grace assumes.
        grace = max(self._island.grace, 3 * x.heartbeat.beat)
        return not x.heartbeat.gone and x.read - x.heard <= grace
