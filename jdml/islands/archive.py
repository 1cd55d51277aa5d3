"""Stores anchors, from which newcomers start, and removes what they make unnecessary."""

import math
from collections.abc import Callable

import numpy as np

from jdml.islands.island import Island
from jdml.islands.job import ANCHOR_PART, Anchor, Job, anchor_key
from jdml.islands.records import Record, to_json
from jdml.islands.store import TRANSFERS

LEAST_ROUNDS = 8
"""By default, anchors are at least so many rounds apart."""


class Archive:
    """Uploads an anchor a few parts at a time. Two islands that both do so write the same bytes.

    Attributes:
      newest: The newest round whose anchor is known to be stored.
      anchor: The anchor that is being uploaded.
    """

    def __init__(self, job: Job, island: Island) -> None:
        self._job, self._island = job, island
        self.newest: int | None = None
        self.anchor: Anchor | None = None
        self._missing: set[int] = set()

    def is_due(self, anchor: Anchor, record: Record | None) -> bool:
        """Whether this anchor should be stored, by what :meth:`look` last saw."""
        if self.newest is None:
            return True
        if record is None or anchor.round == self._job.spec["num_rounds"]:
            return False
        by_bytes = math.ceil(2 * anchor.values.nbytes / record.bytes) if record.bytes else 0
        apart = self._island.anchor_every or max(LEAST_ROUNDS, by_bytes)
        return anchor.round - self.newest >= apart

    def look(self) -> None:
        """Finds the newest stored anchor."""
        for round in reversed(self._job.numbers("anchors")):
            if self.newest is not None and round <= self.newest:
                return
            if self._job.store.get(anchor_key(round)) is not None:
                self.newest = round

    def begin(self, anchor: Anchor) -> None:
        """Makes this the anchor that :meth:`upload` stores."""
        self._missing = set(range(math.ceil(anchor.values.size / ANCHOR_PART)))
        self.anchor = anchor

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
        store.put(anchor_key(anchor.round), to_json({"digest": anchor.digest}))
        if not self._island.keep_all:
            self._remove_old()
        self.newest, self.anchor = max(anchor.round, self.newest or 0), None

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
