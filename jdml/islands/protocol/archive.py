"""Stores snapshots of the global model, and deletes the objects that they make obsolete.

An island that joins late loads an anchor and replays the changes of the rounds after it. The
interval between anchors is counted in sweeps.
"""

import collections
import math
from collections.abc import Callable, Sequence

import numpy as np

from jdml.islands.encoding import stored_model
from jdml.islands.encoding.vectors import Vector
from jdml.islands.job import GlobalModel, Job
from jdml.islands.job.keys import anchor_key
from jdml.islands.job.reader import SMALL_AT_ONCE, change_keys
from jdml.islands.job.records import Heartbeat, Record, to_json
from jdml.islands.protocol import Context
from jdml.islands.store import TRANSFERS

LEAST_SWEEPS = 8
"""The minimum of the default interval between stored models, in sweeps."""


def sweeps_apart(job: Job, num_changes: int) -> int:
    """The sweeps between stored models: replaying them takes about twice a model's bytes."""
    is_sharded = job.is_sharded(num_changes)
    replayed = job.merged_bytes if is_sharded else max(num_changes, 1) * job.change_bytes
    # A power of two, so that the due rounds stay the same when an island comes or goes.
    # The factor 8 is twice the 4 bytes of a float32.
    by_bytes: int = 2 ** round(math.log2(8 * job.rule.num_vectors * job.layout.size / replayed))
    return max(LEAST_SWEEPS, by_bytes)


class ModelArchive:
    """Uploads stored models; one thread calls all methods but :meth:`note`.

    The job's creator stores the initial model. Later models are stored by the island that commits
    the round at which one is due. :meth:`consider` describes two further cases. Two islands that
    store a model at once write the same bytes.

    An upload has three phases: :meth:`note` queues a model that is due, :meth:`consider` decides
    whether to :meth:`begin`, and repeated calls of :meth:`upload` write the model's objects,
    followed by a marker that it is complete.

    Attributes:
      uploading: The model that this island is uploading.
    """

    def __init__(self, context: Context) -> None:
        self._job, self._island, self._clock = context.job, context.island, context.clock
        self._num_steps = context.num_steps
        self.uploading: GlobalModel | None = None
        self._is_stored = False  # whether the store is known to have a model
        self._missing: set[int] = set()  # the indices of the objects that remain to be uploaded
        # The requests for a model that were taken on, as (island, incarnation, earliest round).
        self._served: set[tuple[str, int, int]] = set()
        self._is_needed = False  # whether the current upload answers such a request
        self._busy_at = -math.inf  # when any island was last seen uploading
        self._due = collections.deque[GlobalModel](maxlen=1)  # the newest model queued by note()

    def note(self, model: GlobalModel, record: Record) -> None:
        """Queues a new global model if this island must store it. ``RoundSync`` calls this."""
        is_turn = record.author == self._island.name and record.step < self._num_steps
        apart = self._island.anchor_every or sweeps_apart(self._job, len(record.changes))
        if is_turn and record.sweeps % apart == 0:
            self._due.append(model)

    def consider(self, model: GlobalModel, record: Record, living: Sequence[Heartbeat]) -> None:
        """Starts an upload if it is this island's turn, or abandons one that duplicates another.

        ``living`` has the heartbeats of the other islands. If nobody is uploading, this island
        starts for any of three reasons:

        1. :meth:`note` has queued a model.
        2. Another island requests a model, and this one has the first name of the working islands.
        3. The store has no model, and this island is the round's first contributor by name, or the
           job has reached its last step.
        """
        name, now = self._island.name, self._clock.now()
        uploaders = [x.name for x in living if x.archiving]
        due = self._due.pop() if self._due else None
        if self.uploading is not None:  # of two islands that upload at once, one gives up
            first = min([name, *uploaders]) if self.uploading.round else self._job.spec["creator"]
            self.uploading = None if first in uploaders else self.uploading
        if uploaders or self.uploading is not None:
            self._busy_at = now
            return
        requests = {(x.name, x.life, x.needs) for x in living if x.needs is not None}
        requests = {request for request in requests - self._served if request[2] <= model.round}
        is_first = all(name < x.name for x in living if x.is_working)
        # The islands that ask for a model may not have seen the last upload yet.
        self._is_needed = (
            bool(requests) and is_first and now - self._busy_at >= 2 * self._island.beat
        )
        if self._is_needed:
            self._served |= requests
            due = model
        # The store has no model if the job's creator has died before it uploaded the first.
        first = min((x.name for x in record.changes), default=record.author)
        if not self._is_stored and (first == name or record.step >= self._num_steps):
            self._is_stored = bool(self._job.anchors())
            due = due if self._is_stored else model
        if due is not None:
            self.begin(due)

    def begin(self, model: GlobalModel) -> None:
        """Makes this the model that :meth:`upload` stores."""
        self._missing = set(range(len(self._job.model_ranges)))
        self.uploading = model

    def is_settled(self, living: Sequence[Heartbeat]) -> bool:
        """Whether this island may end: a model is stored, or another island is uploading one."""
        if self.uploading is not None:
            return self._is_stored and not self._is_needed
        return self._is_stored or any(x.archiving for x in living)

    def upload(self, may: Callable[[], bool]) -> None:
        """Uploads some objects while ``may()``; after the last, removes what is now too old."""
        model, job, holders = self.uploading, self._job, self._job.model_holders()
        assert model is not None
        uploads_by_rank = collections.Counter[int]()

        def put(index: int) -> None:
            rank, *others = holders[index]
            # A call uploads only a few objects, so that its caller can give the upload up.
            if may() and uploads_by_rank[rank] < 4 * TRANSFERS:
                uploads_by_rank[rank] += 1
                rank = 0 if others else rank  # only process 0 can gather from several
                job.partition.group.call(rank, _put_object, job, model.round, index, model.values)
                self._missing.remove(index)

        job.partition.map(put, sorted(self._missing), holder=lambda index: holders[index][0])
        if self._missing:
            return
        marker = {"digest": model.digest, "author": self._island.name, "time": self._clock.wall()}
        job.store.put(anchor_key(model.round), to_json(marker))
        self._is_stored = True
        if not self._island.keep_all:
            self._remove_old()
        self.uploading, self._busy_at = None, self._clock.now()

    def _remove_old(self) -> None:
        """Keeps two models, because one may be damaged and a newcomer may be loading the older."""
        job = self._job
        if len(stored := job.anchors()) < 2:
            return
        older = job.committed(stored[-2])
        for round in job.numbers("anchors"):
            if round < stored[-1] and round != older.round:
                job.store.remove(f"anchors/{round:08d}")
        old = [f"merged/{r:08d}" for r in job.numbers("merged") if r <= older.round]
        # Keep the changes that were neither accepted nor rejected by the older model's round, since
        # a later round may accept them. An island has at most one, even if it was killed.
        for round in (r for r in job.numbers("changes") if r <= older.round):
            folder = f"changes/{round:08d}"
            changes = change_keys([f"{name}.{round}" for name in job.store.names(folder)])
            old += [f"{folder}/{x[0]}.{x[1]}" for x in changes if older.is_settled(*x)]
        job.store.map(job.store.remove, old, SMALL_AT_ONCE)


def _put_object(job: Job, round: int, index: int, values: Sequence[Vector]) -> None:
    rows = [job.partition.gather(values[row], x) for row, x in job.model_ranges[index]]
    job.store.put(anchor_key(round, index), stored_model.pack(np.concatenate(rows)))
