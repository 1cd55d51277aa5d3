"""Locks a folder in a bucket for one process by a lease, because buckets have no locks.

The lease is an object that its owner rewrites every few seconds. Another process observes it for a
while. If the object changes, the folder is in use. If it does not, its owner has ended without
removing it, and the other process takes it over. Clocks of different machines are never compared.

The object has three lines: a description of the owner, a unique id with a renewal count, and the
owner's PID with its PID namespace. The PID identifies a dead owner on the same machine without
waiting. Any other lease is observed.
"""

import atexit
import contextlib
import logging
import os
import threading
import time
import uuid
from pathlib import Path

from jdml.runtime.liveness import has_ended, pid_namespace
from jdml.runtime.storage import file_system

RENEW_SECONDS = 10.0
WATCH_SECONDS = 30.0

_log = logging.getLogger(__name__)
_dead_owners: set[tuple[str, str]] = set()  # their other leases need no second wait


class BucketLease:
    """A lease in a bucket; :meth:`acquire` acquires it for this process.

    Args:
      path: Path of the object.
    """

    def __init__(self, path: str | Path) -> None:
        self._path = path
        self._files, self._name = file_system(path)
        self._id = uuid.uuid4().hex
        self._owner = ""
        self._count = 0  # the number of writes, which makes every renewal differ
        self._stopped = threading.Event()  # set by close() or after a takeover
        self._thread = threading.Thread(target=self._renew, name="jdml lease", daemon=True)

    def acquire(self, owner: str) -> str | None:
        """Acquires the lease and returns None, or returns its current owner.

        Args:
          owner: Description of this process, such as ``"process 12 on host-3 since …"``.
        """
        self._owner = owner
        contents = self._read()
        if contents and not self._is_abandoned(contents):
            return contents.splitlines()[0]
        if winner := self._take_over(contents) if contents else self._create():
            return winner
        self._thread.start()
        atexit.register(self.close)
        return None

    @property
    def lost(self) -> bool:
        """Whether another process has taken the lease over; also True after :meth:`close`."""
        # A process that was suspended may get here before its next renewal.
        with contextlib.suppress(Exception):  # a network error may be temporary
            self._stop_if_taken_over()
        return self._stopped.is_set()

    def close(self) -> None:
        """Removes the lease."""
        atexit.unregister(self.close)
        if self._stopped.is_set():
            return
        self._stopped.set()
        self._thread.join(5.0)
        with contextlib.suppress(Exception):
            self._remove_if_contains(self._id)

    def _take_over(self, abandoned: str) -> str | None:
        """Replaces an abandoned object and returns None, or returns the owner who was faster.

        A second lease guards this. Otherwise two processes could both read the abandoned object,
        and the slower one would remove the new lease of the faster one.
        """
        guard = BucketLease(f"{self._path}.takeover")
        if winner := guard.acquire(self._owner):
            return winner
        with contextlib.closing(guard):
            self._remove_if_contains(abandoned)
            return self._create()

    def _create(self, attempts: int = 3) -> str | None:
        """Creates the object and returns None, or returns the owner who has just created it."""
        try:
            self._write("create")
        except Exception as error:  # services report a lost race with different errors
            contents = self._read()
            if contents:  # the write may have succeeded, with only its response lost
                return None if self._id in contents else contents.splitlines()[0]
            if isinstance(error, FileExistsError):
                return "another process"
            if attempts == 1:
                raise
            time.sleep(0.2)  # the winner's object may not be visible yet
            return self._create(attempts - 1)
        return None

    def _remove_if_contains(self, text: str) -> None:
        """Removes the object if it contains ``text``. Reading and removing are not atomic."""
        if text in self._read():
            with contextlib.suppress(FileNotFoundError):
                self._files.rm_file(self._name)

    def _is_abandoned(self, contents: str) -> bool:
        """Checks whether the owner has died or released the lease; may wait ``WATCH_SECONDS``."""
        owner, _, process, *_ = [*contents.splitlines(), "", ""]
        pid, _, namespace = process.partition(" ")
        if (owner, process) in _dead_owners or (pid.isdecimal() and has_ended(int(pid), namespace)):
            return True
        _log.warning("waiting %g s to see whether %s still runs", WATCH_SECONDS, owner)
        deadline = time.monotonic() + WATCH_SECONDS
        while time.monotonic() < deadline:
            time.sleep(min(2.0, WATCH_SECONDS))
            latest = self._read()
            if latest != contents:
                return not latest  # A removed lease is free, and a rewritten one is in use.
        _dead_owners.add((owner, process))
        return True

    def _renew(self) -> None:
        while not self._stopped.wait(RENEW_SECONDS):
            with contextlib.suppress(Exception):  # a network error may be temporary
                self._stop_if_taken_over()
                if not self._stopped.is_set():
                    self._write("overwrite")

    def _stop_if_taken_over(self) -> None:
        # Another id means a takeover; an object that is missing is written again.
        if self._id not in (self._read() or self._id):
            self._stopped.set()

    def _read(self) -> str:
        with contextlib.suppress(FileNotFoundError):
            return self._files.cat_file(self._name).decode()
        return ""

    def _write(self, mode: str) -> None:
        self._count += 1
        text = f"{self._owner}\n{self._id} {self._count}\n{os.getpid()} {pid_namespace() or ''}\n"
        self._files.pipe_file(self._name, text.encode(), mode=mode)
