"""Applies one committed round to an island's copy of the global model.

With few islands, each downloads and averages all changes. With many, the merge is sharded, like a
reduce-scatter and an all-gather through the store: the round's record assigns the parts to mergers.
Each merger averages its parts of all changes and uploads the results, which the other islands
fetch. A merged part is a function of the record and the changes, so any island can create a late
one without a lease.
"""

import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from jdml.islands.encoding.vectors import Vector
from jdml.islands.job import GlobalModel, Job
from jdml.islands.job.keys import merged_key
from jdml.islands.job.outer import OuterStep
from jdml.islands.job.reader import MergedPart, with_checksum
from jdml.islands.job.records import PseudoGradient, Record
from jdml.islands.protocol import Context
from jdml.islands.protocol.inbox import Downloads, Inbox, Spool
from jdml.islands.store import DamagedError, MissingError


def backoff(rank: int) -> float:
    """Returns the number of timeouts after which the backup of this rank takes over from rank 0.

    One island acts after the first timeout, and twice as many after each further one. So one
    failure costs one timeout, many failures cost a few, and the store never gets requests from all
    islands at once.
    """
    return 1 + math.log2(rank) if rank else 0.0


class _Applied(NamedTuple):
    """A part's checksum after the outer step, and whose changes it lacks."""

    checksum: str
    left_out: Sequence[str] = ()


class RoundMerge:
    """The work of one island on a round. Only the thread of ``RoundSync`` uses it.

    The caller polls :meth:`advance` until it returns the new global model.

    Attributes:
      record: The round's record.
      applied: The parts that are done.
      seconds: The time that has been spent in downloading and computing, without waits.
      progressed: The time at which a part was last applied.
    """

    def __init__(self, context: Context, inbox: Inbox, before: GlobalModel, record: Record) -> None:
        job, clock = context.job, context.clock
        self._job, self._name, self._clock, self.record = job, context.island.name, clock, record
        self._before, self._step = before, job.outer_step(before, record)
        sent = {x.name: inbox.sent_parts(x) for x in record.changes}
        self._worker = job.partition.group.create(
            _PartWorker, job, inbox.downloads, sent, record, before.values, self._step.new
        )
        # The time of the last unsuccessful fetch, by part.
        self._missed: dict[int, float] = {}
        self.applied: dict[int, _Applied] = {}
        self.seconds, self.progressed = inbox.seconds, clock.now()

    def advance(self, patience: float, is_behind: bool) -> GlobalModel | None:
        """Applies the parts that are available; returns the new global model after the last.

        Args:
          patience: Seconds without a new part after which late ones begin to be taken over.
          is_behind: Whether the others may have applied this round long ago.

        Raises:
          DamagedError: the round cannot be applied from what the store has.
        """
        began = self._clock.now()
        try:
            if self.record.mergers:
                self._advance_sharded(patience, is_behind)
            else:
                self._job.partition.map(
                    lambda i: self._apply(i, self._worker.merge), self._missing()
                )
        except MissingError:  # a cache may hide the part, unless the round is long over
            if _is_over(self._job, self.record):
                raise
        finally:
            self.seconds += max(0.0, self.progressed - began)
        if self._missing():
            return None
        checksums = {part: x.checksum for part, x in self.applied.items()}
        return self._job.model_after(self._before, self._step, checksums)

    def _missing(self) -> list[int]:
        return [part for part in self.record.parts if part not in self.applied]

    def _apply(self, part: int, method: Callable[[int], _Applied | None]) -> bool:
        """Calls a method of the worker in the part's process; returns whether it was applied."""
        if (applied := self._job.partition.call(part, method)) is not None:
            self.applied[part], self.progressed = applied, self._clock.now()
        return applied is not None

    def _advance_sharded(self, patience: float, is_behind: bool) -> None:
        """Creates this island's parts, fetches the others, and takes over those that are late."""
        map_parts, worker = self._job.partition.map, self._worker

        def fetch_or_create(part: int, may_exist: bool = True) -> None:
            if not (may_exist and self._apply(part, worker.fetch)):
                self._apply(part, worker.create)

        # Parts are created one at a time in each process; the last argument sets that limit.
        assigned = [i for i in self._missing() if self._rank(i) == 0]
        map_parts(lambda i: fetch_or_create(i, is_behind), assigned, 1)
        has_missed = False

        def fetch(part: int) -> None:
            nonlocal has_missed
            if not has_missed and not self._apply(part, worker.fetch):  # stop at the first miss
                has_missed, self._missed[part] = True, self._clock.now()

        # The part that was missed last comes last, so that a dead merger hides no other parts.
        map_parts(
            fetch, sorted(self._missing(), key=lambda part: self._missed.get(part, -math.inf))
        )
        waited = self._clock.now() - self.progressed
        if is_behind and self._missing() and _is_over(self._job, self.record):
            waited = math.inf  # the mergers have moved on, so nobody else will create the parts
        overdue = [i for i in self._missing() if waited > patience * backoff(self._rank(i))]
        map_parts(fetch_or_create, overdue, 1)

    def _rank(self, part: int) -> int:
        """Returns 0 if this island is the part's merger, and 1, 2, … if it is a backup."""
        mergers = self.record.mergers
        if self._name not in mergers:
            return len(mergers)
        # Parts are assigned round-robin, and the assignment shifts by one in each round.
        return (mergers.index(self._name) - part - self.record.round) % len(mergers)


def _is_over(job: Job, record: Record) -> bool:
    """Whether an island has applied the round, so that nothing more will appear."""
    return bool(job.digest(record))


class _PartWorker:
    """Applies a round to single parts, in the process that holds them.

    ``sent`` has, by the names of the accepted islands, the parts that need no download. ``vectors``
    are those of the global model before the round and after it.
    """

    def __init__(
        self,
        job: Job,
        downloads: Downloads,
        sent: Mapping[str, Spool | None],
        record: Record,
        *vectors: Sequence[Vector],
    ) -> None:
        self._job, self._downloads, self._sent = job, downloads, sent
        self._record, self._step = record, OuterStep(job.layout, record, *vectors)

    def merge(self, part: int) -> _Applied:
        """Applies all changes, in a merge that is not sharded."""
        changes = [(x, self._download(part, x)) for x in self._record.changes_of(part)]
        return _Applied(self._step.from_changes(part, changes))

    def fetch(self, part: int) -> _Applied | None:
        """Applies the merged part; None if the store does not have it yet."""
        try:
            merged = self._job.merged_part(self._record.round, part)
        except MissingError:
            return None
        except DamagedError:
            merged = self._compute(part)
        return _Applied(self._step.from_merged(part, merged.data), merged.left_out)

    def create(self, part: int) -> _Applied:
        """Computes the merged part, stores it and applies it."""
        merged, key = self._compute(part), merged_key(self._record.round, part)
        data = self._job.layout.drop_zero_rows(part, self._job.rule.merged, merged.data)
        computed = with_checksum(key, " ".join(merged.left_out).encode() + b"\n" + data)
        # Another writer may have left out different damaged changes, so the stored part wins.
        with contextlib.suppress(DamagedError):
            if (stored := self._job.store.create(key, computed)) != computed:
                merged = self._job.merged_part(self._record.round, part, stored)
        return _Applied(self._step.from_merged(part, merged.data), merged.left_out)

    def _download(self, part: int, change: PseudoGradient) -> bytes:
        return self._downloads.get(part, change, self._sent[change.name])

    def _compute(self, part: int) -> MergedPart:
        """Downloads and merges one part of all changes, leaving out the damaged ones."""

        def get(change: PseudoGradient) -> tuple[PseudoGradient, bytes]:
            try:
                return change, self._download(part, change)
            except DamagedError as error:
                # Once the round is over, leaving a change out would give other bits.
                if isinstance(error, MissingError) or _is_over(self._job, self._record):
                    raise
                return change, b""

        changes = self._job.store.map(get, self._record.changes_of(part))
        merged = self._job.merge(part, [(x, data) for x, data in changes if data])
        return MergedPart(merged, [x.name for x, data in changes if not data])
