"""Locks a folder or file for one process, so that two runs cannot overwrite each other's files.

The lock is an operating system lock (``flock``) on a small hidden file, and is released when the
process ends, even by a crash. A second file names the owner, for error messages, because SMB lets
nobody else read or write a locked file. Threads and objects of the same process share the lock. On
file systems without locks nothing is locked. Buckets have no locks either; there a lease is used
instead (``lease.py``).

The package ``filelock`` is not used. Without ``flock`` it takes an existing file for a held lock,
so a run could not resume; and it needs write access to a lock file that another user has created.
"""

import contextlib
import errno
import os
import socket
import time
from pathlib import Path

from jdml.runtime.storage import explained, scheme_of
from jdml.train.saving.lease import BucketLease

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]


class InUseError(OSError):
    """Another process writes to the same folder or file."""


_held: dict[Path, tuple[_OsFileLock | BucketLease, int]] = {}  # lock file -> (holder, count)


def acquire(lock: Path, what: str) -> None:
    """Acquires a lock for this process.

    It is held until :func:`release` has been called as often as this function, or the process ends.

    Args:
      lock: The hidden lock file. It and its folder are created if missing.
      what: Name of what is locked, for the error message.

    Raises:
      InUseError: another process has the lock. The message names the process, its machine and when
        it acquired the lock.
    """
    lock = _absolute(lock)
    if lock in _held:
        holder, count = _held[lock]
        _held[lock] = holder, count + 1
        return
    holder = BucketLease(lock) if scheme_of(lock) else _OsFileLock(lock)
    since = time.strftime("%Y-%m-%d %H:%M:%S")
    with explained(lock, writing=True) if scheme_of(lock) else contextlib.nullcontext():
        who = holder.acquire(f"process {os.getpid()} on {socket.gethostname()} since {since}")
    if who is not None:
        raise _make_in_use_error(what, who)
    _held[lock] = holder, 1


def check_free(lock: Path, what: str) -> None:
    """Raises ``InUseError`` if another process holds the lock. Nothing is written.

    In a bucket, this checks nothing.
    """
    if fcntl is None or scheme_of(lock) or _absolute(lock) in _held or not lock.exists():
        return
    if (descriptor := _try_flock(lock)) is None:
        raise _make_in_use_error(what, _OsFileLock(lock).owner())
    os.close(descriptor)


def _make_in_use_error(what: str, who: str) -> InUseError:
    return InUseError(
        f"{what} is in use by {who}. Wait until it ends, stop it, or use another folder for this "
        "run. Nothing was written."
    )


def check_still_held(lock: Path, what: str) -> None:
    """Raises ``InUseError`` if another process has taken the lock over.

    This can happen in buckets, if this process was suspended for longer than other processes wait.
    """
    holder, _ = _held.get(_absolute(lock), (None, 0))
    if holder is not None and holder.lost:
        raise InUseError(f"{what} was taken over by another process while this one was suspended.")


def release(lock: Path) -> None:
    """Undoes one call of :func:`acquire`; does nothing if the lock is not held."""
    lock = _absolute(lock)
    if lock not in _held:
        return
    holder, count = _held.pop(lock)
    if count > 1:
        _held[lock] = holder, count - 1
    else:
        holder.close()


def _absolute(lock: Path) -> Path:
    return lock if scheme_of(lock) else lock.absolute()


class _OsFileLock:
    """An operating system file lock, with the same interface as ``BucketLease``."""

    lost = False

    def __init__(self, path: Path) -> None:
        self._path, self._owner_path = path, path.with_name(f"{path.name}.owner")
        self._descriptor: int | None = None

    def acquire(self, owner: str) -> str | None:
        """Acquires the lock and returns None, or returns a description of its current owner."""
        self._path.parent.mkdir(parents=True, exist_ok=True)
        if fcntl is None:
            return None
        self._descriptor = _try_flock(self._path)
        if self._descriptor is None:
            return self.owner()
        with contextlib.suppress(OSError):  # the lock works without the owner file
            self._owner_path.write_text(f"{owner}\n")
        return None

    def owner(self) -> str:
        with contextlib.suppress(OSError):
            return self._owner_path.read_text().strip() or "another process"
        return "another process"

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)


def _try_flock(lock: Path) -> int | None:
    """Acquires the lock and returns its file descriptor; ``None`` if another process has it.

    On a file system without locks, the descriptor is returned although nothing is locked.
    """
    # The file is opened for reading if possible, because a disk with files open for writing cannot
    # be remounted read-only. But network file systems can only lock files open for writing.
    for access in (os.O_RDONLY, os.O_RDWR):
        descriptor = os.open(lock, access | os.O_CREAT, 0o666)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except OSError as error:
            if error.errno in (errno.EWOULDBLOCK, errno.EACCES):  # the latter on SMB
                os.close(descriptor)
                return None
            if error.errno != errno.EBADF or access == os.O_RDWR:
                break  # no locks on this file system
            os.close(descriptor)
    return descriptor
