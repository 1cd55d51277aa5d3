"""The changes of the open round: downloaded while they are uploaded, checked, and weighed."""

import dataclasses
import math
import statistics
from collections.abc import Callable, Sequence

import numpy as np

from jdml.islands.job import Job, change_key, digest_of, digest_of_parts
from jdml.islands.records import Beacon, Change, LeftOut
from jdml.islands.sender import Offer, Part, square

CLIP = 10.0
"""A change is scaled down to this multiple of the median norm of its round and the one before."""

READINGS = 2
"""A change counts as damaged when it has been read so often without its digest."""


@dataclasses.dataclass
class _Incoming:
    life: int
    parts: dict[int, Part] = dataclasses.field(default_factory=dict)
    change: Change | None = None
    readings: int = 0
    verdict: str | None = None  # "" if it is sound, else what is wrong with it


class Inbox:
    """Collects one change of each island for a round."""

    def __init__(self, job: Job, round: int) -> None:
        self._job, self.round = job, round
        self._numbers = range(len(job.layout.parts))
        self._from: dict[str, _Incoming] = {}

    def add_own(self, offer: Offer) -> None:
        """Adds this island's delivered change."""
        own = offer.change
        if own.name not in self._from:
            parts = {} if self._job.store.is_local else dict(offer.parts)
            self._from[own.name] = _Incoming(own.life, parts, own)

    def fetch(self, beacons: Sequence[Beacon], moved: Callable[[], None]) -> None:
        """Downloads the parts that these islands have uploaded; calls ``moved`` after each."""
        for beacon in beacons:
            known = self._from.get(beacon.name)
            if known is None or (known.life < beacon.life and known.verdict is None):
                known = self._from[beacon.name] = _Incoming(beacon.life)
            if known.life == beacon.life:
                known.change = beacon.change
        uploading = {beacon.name for beacon in beacons}
        unread = {
            name: x
            for name, x in self._from.items()
            if x.verdict is None and (x.change or name in uploading)
        }
        exhausted: set[str] = set()

        def get(task: tuple[int, str]) -> None:
            i, name = task
            if name in exhausted or i in unread[name].parts:
                return
            data = self._job.store.get_lenient(change_key(self.round, name, unread[name].life, i))
            if data is None:
                exhausted.add(name)
            else:
                unread[name].parts[i] = Part(data, digest_of(data), self._square(i, data))
                moved()

        self._job.store.each(get, [(i, name) for i in self._numbers for name in unread])
        for incoming in unread.values():
            self._judge(incoming)

    def _square(self, part: int, data: bytes) -> float:
        if len(data) != self._job.layout.part_bytes(part):
            return math.nan
        try:
            with np.errstate(all="ignore"):
                return sum(square(values) for _, values in self._job.layout.decoded(part, data))
        except IndexError:  # of a damaged sparse part
            return math.nan

    def _judge(self, incoming: _Incoming) -> None:
        if incoming.change is None:
            return
        if self._is_whole(incoming, incoming.change):
            norm = math.sqrt(sum(incoming.parts[i].square for i in self._numbers))
            incoming.verdict = "" if math.isfinite(norm) else "not finite"
            return
        incoming.parts, incoming.readings = {}, incoming.readings + 1
        if incoming.readings == READINGS:
            incoming.verdict = "damaged"

    def _is_whole(self, incoming: _Incoming, change: Change) -> bool:
        digests = [incoming.parts[i].digest for i in sorted(incoming.parts)]
        return digest_of_parts(digests) == change.digest

    def delivered(self) -> set[str]:
        """The islands whose changes are checked, sound or not."""
        return {name for name, x in self._from.items() if x.verdict is not None}

    def unchecked(self) -> set[str]:
        """The islands whose uploads are complete, but must be read again."""
        return {name for name, x in self._from.items() if x.change and x.verdict is None}

    def parts(self, change: Change) -> list[bytes]:
        """The bytes of a change that a record lists; downloads what is not here.

        Raises:
          DamagedError: see :meth:`Job.download`.
        """
        known = self._from.get(change.name)
        if known and known.life == change.life:
            if known.verdict is None:
                known.change = change
                self.fetch([], lambda: None)
            if self._is_whole(known, change):
                return [known.parts[i].data for i in self._numbers]
        return self._job.download(change)

    def weighed(self, before: Sequence[Change]) -> tuple[tuple[Change, ...], tuple[LeftOut, ...]]:
        """The changes for the record, and those left out; ``before`` are the last round's."""
        sound, left_out = [], []
        for name, x in sorted(self._from.items()):
            if x.change and x.verdict:
                left_out.append(LeftOut(name, x.life, x.change.tokens, x.verdict))
            elif x.change and x.verdict == "":
                norm = math.sqrt(sum(x.parts[i].square for i in self._numbers))
                sound.append(dataclasses.replace(x.change, norm=norm))
        tokens = sum(x.tokens for x in sound)
        usual = sound + [x for x in before if x.clip == 1]

        def clip(change: Change) -> float:
            # A norm grows at most in proportion to the steps.
            norms = [x.norm * max(1, change.steps / x.steps) for x in usual]
            limit = CLIP * statistics.median_high([x for x in norms if x] or [0.0])
            return limit / change.norm if change.norm > limit else 1.0

        weighed = (dataclasses.replace(x, weight=x.tokens / tokens, clip=clip(x)) for x in sound)
        return tuple(weighed), tuple(left_out)
