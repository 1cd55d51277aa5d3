"""What an island knows of the others. Silence is measured with the observer's own clock."""

import math

from jdml.islands.island import Clock, Island
from jdml.islands.job import Job
from jdml.islands.records import Beacon


class Peers:
    """The newest beacons of the other islands, and when each was last seen to change."""

    def __init__(self, job: Job, island: Island, clock: Clock) -> None:
        self._job, self._island, self._clock = job, island, clock
        self._known: dict[str, tuple[Beacon, float]] = {}
        self._names: set[str] = set()
        self._listed, self._looked = -math.inf, clock.now()

    def meet(self, name: str) -> None:
        """Notes a name, which a stale listing may lack."""
        self._names.add(name)

    def look(self, for_newcomers: bool) -> None:
        """Reads the beacons of the living; at times, or if asked, those of all islands."""
        names = {x.name for x in self.living()}
        if for_newcomers or self._clock.now() - self._listed > 2 * self._island.beat:
            names = self._names = self._names | set(self._job.member_names())
            self._listed = self._clock.now()
        found: dict[str, Beacon | None] = {}
        others = sorted(names - {self._island.name})
        self._job.store.each(lambda name: found.update({name: self._job.member(name)}), others)
        now = self._clock.now()
        # While this island could not look, the store may have been out of reach for all.
        blind = max(0.0, now - self._looked - 2 * self._island.beat)
        known = {name: (x, heard + blind) for name, (x, heard) in self._known.items()}
        for name, new in found.items():
            if new is None:
                continue
            if name not in known:  # a wrong wall clock misleads only until the next beacon
                known[name] = new, now - max(0.0, self._clock.wall() - new.time)
            elif (new.life, new.count) > (known[name][0].life, known[name][0].count):
                known[name] = new, now
        self._known, self._looked = dict(sorted(known.items())), now

    def all(self) -> list[Beacon]:
        """All islands that were ever seen."""
        return [beacon for beacon, _ in self._known.values()]

    def living(self) -> list[Beacon]:
        """Those that had given a sign of life within their time of grace at the last look."""
        return [
            beacon
            for beacon, heard in self._known.values()
            if not beacon.gone and self._looked - heard <= max(self._island.grace, 3 * beacon.beat)
        ]
