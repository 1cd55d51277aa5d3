"""Stores anchors, from which newcomers start, and removes what they make unnecessary."""

import math
from collections.abc import Callable, Sequence

import numpy as np

from jdml.islands.island import Clock, Island
from jdml.islands.job import ANCHOR_PART, Anchor, DamagedError, Job, anchor_key
from jdml.islands.records import Beacon, Record, to_json
from jdml.islands.store import TRANSFERS

LEAST_ROUNDS = 8
"""By default, anchors are at least so many rounds apart."""


class Archive:
    """An island's use of the stored anchors.

    The job's creator stores the first anchor, and the working island with the first name the later
    ones. If two islands store an anchor at once, they write the same bytes.

    Attributes:
      anchor: The anchor that this island is uploading.
      is_loading: Whether it is downloading one.
    """

    def __init__(self, job: Job, island: Island, clock: Clock | None = None) -> None:
        self._job, self._island, self._clock = job, island, clock or Clock()
        self.anchor: Anchor | None = None
        self.is_loading = False
        self._newest: int | None = None  # of the anchors that are known to be stored
        self._missing: set[int] = set()
        self._served: set[tuple[str, int, int]] = set()
        self._is_needed = False
        self._busy_at = -math.inf
        self._damaged: set[bytes] = set()

    def load(self, after: int, say: Callable[[str], object]) -> Anchor | None:
        """The newest sound anchor of a later round; a damaged upload is downloaded only once."""
        for round in reversed([r for r in self._job.numbers("anchors") if r > after]):
            done = self._job.store.get_lenient(anchor_key(round))
            if done is None or done in self._damaged:
                continue
            say(f"loads the anchor of round {round}")
            self.is_loading = True
            try:
                return self._job.load(round)
            except DamagedError as error:
                self._damaged.add(done)
                say(str(error))
            finally:
                self.is_loading = False
        return None

    def consider(self, anchor: Anchor, record: Record | None, living: Sequence[Beacon]) -> None:
        """Begins an upload that is due or needed and this island's turn, or gives up its own."""
        name, now = self._island.name, self._clock.now()
        busy = [x.name for x in living if x.archiving]
        if self.anchor is not None:
            first = min([name, *busy]) if self.anchor.round else self._job.spec["creator"]
            self.anchor = None if first in busy else self.anchor
        if busy or self.anchor is not None:
            self._busy_at = now
            return
        working = [x.name for x in living if x.state in ("training", "waiting")]
        is_creator = anchor.round == 0 and self._job.spec["creator"] == name
        is_last = anchor.round == self._job.spec["num_rounds"]
        if min(working, default=name) < name and not is_creator and not is_last:
            return
        needs = {(x.name, x.life, x.needs) for x in living if x.needs is not None}
        needs = {need for need in needs - self._served if need[2] <= anchor.round}
        if now - self._busy_at < 2 * self._island.beat:  # they may not have seen the last upload
            needs = set()
        if self._is_due(anchor, record):
            self._look()
        if needs or self._is_due(anchor, record):
            self._served |= needs
            self._is_needed = bool(needs)
            self.begin(anchor)

    def begin(self, anchor: Anchor) -> None:
        """Makes this the anchor that :meth:`upload` stores."""
        self._missing = set(range(math.ceil(anchor.values.size / ANCHOR_PART)))
        self.anchor = anchor

    def is_settled(self, living: Sequence[Beacon]) -> bool:
        """Whether this island may end: an anchor is stored, or another island is uploading one."""
        if self.anchor is not None:
            return self._newest is not None and not self._is_needed
        return self._newest is not None or any(x.archiving for x in living)

    def _is_due(self, anchor: Anchor, record: Record | None) -> bool:
        if self._newest is None:
            return True
        if record is None or anchor.round == self._job.spec["num_rounds"]:
            return False
        by_bytes = math.ceil(2 * anchor.values.nbytes / record.bytes) if record.bytes else 0
        apart = self._island.anchor_every or max(LEAST_ROUNDS, by_bytes)
        return anchor.round - self._newest >= apart

    def _look(self) -> None:
        for round in reversed(self._job.numbers("anchors")):
            if self._newest is not None and round <= self._newest:
                return
            if self._job.store.get_lenient(anchor_key(round)) is not None:
                self._newest = round

    def upload(self, may: Callable[[], bool]) -> None:
        """Uploads some parts, while it ``may``; after the last, removes old objects."""
        anchor, store = self.anchor, self._job.store
        assert anchor is not None

        def put(i: int) -> None:
            if may():
                bits = anchor.values.reshape(-1)[i * ANCHOR_PART :][:ANCHOR_PART].view(np.uint32)
                # Pretrained weights are often bfloat16, and the first momentum is 0.
                data = bits.astype("<u4") if (bits & 0xFFFF).any() else (bits >> 16).astype("<u2")
                store.put(anchor_key(anchor.round, i), data.tobytes())
                self._missing.remove(i)

        store.each(put, sorted(self._missing)[: 4 * TRANSFERS])
        if self._missing:
            return
        done = {"digest": anchor.digest, "author": self._island.name, "time": self._clock.wall()}
        store.put(anchor_key(anchor.round), to_json(done))
        if not self._island.keep_all:
            self._remove_old()
        self._newest, self.anchor = max(anchor.round, self._newest or 0), None
        self._busy_at = self._clock.now()

    def _remove_old(self) -> None:
        """Keeps two anchors, because one may be damaged and a newcomer may be loading the older."""
        job = self._job
        if len(stored := job.anchors()) < 2:
            return
        for round in job.numbers("anchors"):
            if round < stored[-1] and round != stored[-2]:
                job.store.remove(f"anchors/{round:08d}")
        for round in job.numbers("changes"):
            if round <= stored[-2]:
                job.store.remove(f"changes/{round:08d}")
