"""Downloads and verifies the changes of the open round, and caches them for the merge.

Each part of a change is downloaded by the process of this island that will merge it.
"""

import threading
from collections.abc import Callable, Hashable

from jdml.islands.island import Clock
from jdml.islands.job import Job
from jdml.islands.job.records import ChangeKey, PseudoGradient
from jdml.islands.protocol import Context
from jdml.islands.store import DamagedError, MissingError


class Spool:
    """A thread-safe mapping to bytes, which moves to a file when it grows large."""

    def __init__(self, job: Job) -> None:
        self._file, self._lock = job.scratch.file(), threading.Lock()
        self._places: dict[Hashable, tuple[int, int]] = {}  # key -> (file offset, size)

    def __del__(self) -> None:
        self._file.close()

    def __contains__(self, key: Hashable) -> bool:
        return key in self._places

    def put(self, key: Hashable, data: bytes) -> None:
        with self._lock:
            start = self._file.seek(0, 2)
            self._file.write(data)
            self._places[key] = start, len(data)

    def get(self, key: Hashable) -> bytes | None:
        with self._lock:
            if key not in self._places:
                return None
            start, size = self._places[key]
            self._file.seek(start)
            return bytes(self._file.read(size))


class Downloads:
    """Downloads and checks the parts of one process.

    An announced part may be missing for ``grace`` seconds, because an NFS cache can hide it.
    """

    def __init__(self, job: Job, clock: Clock, grace: float) -> None:
        self._job, self._clock, self._grace = job, clock, grace
        self._parts = Spool(job)
        self._missed: dict[ChangeKey, float] = {}  # when a part was first found missing

    def get(self, part: int, change: PseudoGradient, sent: Spool | None) -> bytes:
        """A part of a change; ``sent`` has the parts if the change is this island's own.

        Raises:
          MissingError: it is not there, but may still appear.
          DamagedError: it was damaged in two downloads, or has been missing for ``grace`` seconds.
        """
        data = sent.get(part) if sent else self._parts.get((change.key, part))
        if data is not None:
            return data
        try:
            try:
                return self._job.change_part(change, part)
            except DamagedError:  # the damage may have happened in this download
                return self._job.change_part(change, part)
        except MissingError as error:
            now = self._clock.now()
            if now - self._missed.setdefault(change.key, now) > self._grace:
                raise DamagedError(str(error)) from None
            raise

    def keep(self, part: int, change: PseudoGradient) -> None:
        """Verifies a part, and caches it for :meth:`get` unless the store is local."""
        if (change.key, part) not in self._parts:
            data = self.get(part, change, None)
            if not self._job.store.is_local:
                self._parts.put((change.key, part), data)


class Inbox:
    """The downloads of all processes. Only the thread that follows the rounds uses it.

    Attributes:
      sent_parts: Returns the parts of a change if this island has sent it and has kept them.
      seconds: The time that :meth:`is_sound` has taken.
    """

    def __init__(
        self, context: Context, sent_parts: Callable[[PseudoGradient], Spool | None]
    ) -> None:
        job, self._clock, self.sent_parts = context.job, context.clock, sent_parts
        self._job = job
        self.downloads = job.partition.group.create(
            Downloads, job, self._clock, context.island.grace
        )
        self._verdicts: dict[ChangeKey, bool] = {}  # whether each checked change is intact
        self.seconds = 0.0

    def is_sound(self, change: PseudoGradient) -> bool | None:
        """Downloads a change and returns whether it is intact; None if a part may yet appear."""
        partition, began = self._job.partition, self._clock.now()
        if change.key not in self._verdicts and not self.sent_parts(change):
            try:
                # Run `keep(i, change)` for each part i, in the process that merges that part.
                partition.map(
                    lambda i: partition.call(i, self.downloads.keep, change), change.numbers
                )
                self._verdicts[change.key] = True
            except MissingError:
                return None
            except DamagedError:
                self._verdicts[change.key] = False
            self.seconds += self._clock.now() - began
        return self._verdicts.get(change.key, True)
