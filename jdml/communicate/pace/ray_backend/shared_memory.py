"""Shared memory for payloads between processes of one machine, which read them without a copy.

A payload is a pytree of parameters or updates that the parameter server exchanges with a worker.
Ray's object store can also share it, but is slower: storing 50 MB takes 13 ms. A copy into pages
that are already mapped takes 8 ms, and no time if the arrays were computed there (Intel Xeon, 2
cores). :class:`SharedMemory` keeps its pages, and overwrites payloads that are no longer read.

Each payload has its own file in shared memory. A reader holds a shared lock on the file (``flock``)
as long as it uses an array from it, and a writer needs an exclusive lock. The kernel releases the
locks of a process that ends for any reason. A file contains the serial number of its payload: a
reader that finds a different number, because the file was overwritten, requests the payload again.

Processes can exchange payloads if they see the same ``/dev/shm``. If it does not exist or is full,
:meth:`SharedMemory.put` returns ``None``, and the payload is sent through Ray.
"""

import contextlib
import fcntl
import itertools
import mmap
import os
import pickle
import shutil
import tempfile
import threading
import weakref
from collections import OrderedDict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jdml.communicate.pace.rules.arithmetic import in_threads

ROOT = Path("/dev/shm")
_PREFIX = "jdml-shared-"
_OWNER = "owner"
_ALIGNED = 64  # alignment in bytes; the first block has the payload's number
_CACHED = 16  # number of files that a reader keeps mapped


class Location(NamedTuple):
    """The location of a payload in shared memory.

    Attributes:
      machine: :func:`machine` of the process that wrote it.
      path: The file.
      number: Serial number of the payload, which is also in the first bytes of the file.
      nbytes: Size of the file.
      frame: The pickled content without the data of its arrays.
      places: Offset and number of bytes of each array.
    """

    machine: str
    path: str
    number: int
    nbytes: int
    frame: bytes
    places: tuple[tuple[int, int], ...]


class Stale(Exception):
    """The payload was overwritten, or the process that wrote it has ended."""


class OnOtherMachine(Exception):
    """The payload is on another machine."""


def machine(node: str = "") -> str:
    """An id of this process's ``/dev/shm`` and of ``node``; "" if there is no ``/dev/shm``."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.stat(ROOT).st_dev} {node}"
    except OSError:
        return ""


class SharedMemory:
    """Writes payloads of this process for other processes.

    The files are removed when the object is closed or garbage-collected. Files of killed processes
    are removed when another :class:`SharedMemory` creates its first file.

    Args:
      here: :func:`machine` of this process.
    """

    def __init__(self, here: str) -> None:
        self._here = here
        self._lock = threading.Lock()
        self._numbers = itertools.count(1)  # serial numbers; 0 marks an unfinished payload
        self._files: list[_MappedFile] = []  # least recently written first
        self._folder: Path | None = None  # created with the first file

    def room(self, like: Sequence[np.ndarray]) -> tuple[np.ndarray, ...]:
        """Allocates uninitialized arrays like ``like`` in shared memory, for a zero-copy ``put``.

        They must not be changed after :meth:`put`. If shared memory is full, these are ordinary
        arrays.
        """
        places, end = _places([x.nbytes for x in like])
        with self._lock:
            file = self._free(end)
            if file is None:
                return tuple(np.empty_like(x) for x in like)
            whole = np.asarray(file.opened())
        return tuple(
            whole[i : i + n].view(x.dtype).reshape(x.shape)
            for (i, n), x in zip(places, like, strict=True)
        )

    def put(self, content: Any) -> tuple[Location, Any] | None:
        """Stores a pytree of arrays; returns ``(location, hold)``.

        The payload is not overwritten as long as ``hold`` exists. The arrays are copied unless they
        all come from a single call of :meth:`room`. Returns ``None`` if shared memory is full or
        not available.
        """
        if not self._here:
            return None
        buffers: list[pickle.PickleBuffer] = []
        frame = pickle.dumps(content, protocol=5, buffer_callback=buffers.append)
        arrays = [np.frombuffer(x.raw(), np.uint8) for x in buffers]
        with self._lock:
            # Arrays from ``room`` are in a file already, and keep it locked. Others are copied.
            for file in self._files:
                if (places := file.places(arrays)) is not None:
                    file.number = file.number or next(self._numbers)
                    hold: Any = content
                    break
            else:
                places, end = _places([x.nbytes for x in arrays])
                if (free := self._free(end)) is None:
                    return None
                file, hold = free, free.opened()
                file_bytes = np.asarray(hold)
                in_threads(np.copyto, [file_bytes[i : i + n] for i, n in places], arrays)
                file.number = next(self._numbers)
        return Location(self._here, file.path, file.number, file.nbytes, frame, tuple(places)), hold

    def close(self) -> None:
        """Removes the files; arrays that are in use stay valid."""
        with self._lock:
            self._files = []
            if self._folder is not None:
                shutil.rmtree(self._folder, ignore_errors=True)
                self._folder = None

    def _free(self, nbytes: int) -> _MappedFile | None:
        """Locks and returns a file of at least ``nbytes``; None if shared memory cannot hold one.

        Reuses the least recently written file that is not in use, or else creates a file.
        """
        if not self._here:
            return None
        for at, file in enumerate(self._files):
            if file.nbytes >= nbytes and file.lock():
                self._files.append(self._files.pop(at))
                return file
        try:
            if self._folder is None:
                sweep()
                self._folder, owner = _folder()
                weakref.finalize(self, _remove_folder, self._folder, owner, os.getpid())
            file = _MappedFile(str(self._folder / str(len(self._files))), nbytes)
        except OSError:
            return None
        self._files.append(file)
        locked = file.lock()
        assert locked
        return file


class _MappedFile:
    """A file in shared memory, mapped by the process that writes it.

    For each payload, ``lock`` claims the file exclusively. ``opened`` then invalidates the old
    payload and switches to a shared lock. Setting ``number`` publishes the new payload.
    """

    def __init__(self, path: str, nbytes: int) -> None:
        self.path, self.nbytes = path, nbytes
        self._fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
        weakref.finalize(self, os.close, self._fd)
        try:
            os.posix_fallocate(self._fd, 0, nbytes)  # fails here if memory is full
        except OSError:
            os.unlink(path)
            raise
        self._memory = np.frombuffer(mmap.mmap(self._fd, nbytes), np.uint8)

    def lock(self) -> bool:
        """Locks the file for writing; returns ``False`` if it is being read."""
        return _locked(self._fd, fcntl.LOCK_EX)

    def opened(self) -> _LockedMemory:
        """The memory of the file, for writing; it stays locked as long as the result exists.

        No reader accepts the payload until it gets its number.
        """
        self.number = 0
        fd = os.open(self.path, os.O_RDONLY)
        fcntl.flock(self._fd, fcntl.LOCK_UN)
        fcntl.flock(fd, fcntl.LOCK_SH)
        return _LockedMemory(fd, self._memory, read_only=False)

    @property
    def number(self) -> int:
        return int(self._memory[:8].view(np.int64)[0])

    @number.setter
    def number(self, number: int) -> None:
        self._memory[:8].view(np.int64)[0] = number

    def places(self, arrays: Sequence[np.ndarray]) -> list[tuple[int, int]] | None:
        """Offset and number of bytes of each array, if all are in this file; else ``None``."""
        base_address = self._memory.ctypes.data
        spans = [(x.ctypes.data - base_address, x.nbytes) for x in arrays]
        inside = all(i >= _ALIGNED and i + n <= self.nbytes for i, n in spans if n)
        return [(i if n else 0, n) for i, n in spans] if spans and inside else None


class _LockedMemory:
    """Memory of a locked file, which stays locked as long as this object or an array of it exists.

    Args:
      fd: File descriptor that has the lock; closing it releases the lock.
      memory: The whole content of the file.
    """

    def __init__(self, fd: int, memory: np.ndarray, *, read_only: bool) -> None:
        self._memory, self._read_only = memory, read_only
        weakref.finalize(self, os.close, fd)

    @property
    def __array_interface__(self) -> dict[str, Any]:
        described = dict(self._memory.__array_interface__)
        return described | {"data": (described["data"][0], self._read_only)}


class PayloadReader:
    """Reads payloads of other processes on this machine, and keeps their files mapped."""

    def __init__(self, here: str) -> None:
        self._here = here
        self._lock = threading.Lock()
        # An LRU cache from a path to (inode, mapped bytes).
        self._mapped: OrderedDict[str, tuple[int, np.ndarray]] = OrderedDict()

    def read(self, location: Location) -> Any:
        """Reads a payload without copying; its arrays are read-only.

        Raises:
          OnOtherMachine: the payload is on another machine.
          Stale: the payload does not exist any more.
        """
        if not self._here or location.machine != self._here:
            raise OnOtherMachine(location.machine)
        try:
            fd = os.open(location.path, os.O_RDONLY)
        except FileNotFoundError as error:
            raise Stale(location.path) from error
        memory = self._memory(location, fd)
        # The number is read after locking, because it cannot change from then on.
        hold = _LockedMemory(fd, memory, read_only=True)
        if not _locked(fd, fcntl.LOCK_SH) or memory[:8].view(np.int64)[0] != location.number:
            raise Stale(location.path)
        whole = np.asarray(hold)
        return pickle.loads(location.frame, buffers=[whole[i : i + n] for i, n in location.places])

    def _memory(self, location: Location, fd: int) -> np.ndarray:
        inode = os.fstat(fd).st_ino
        with self._lock:
            cached = self._mapped.get(location.path)
            if cached is None or cached[0] != inode:
                # The mapping uses its own descriptor. It would otherwise keep the lock.
                mapping_fd = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY)
                try:
                    memory = mmap.mmap(mapping_fd, location.nbytes, prot=mmap.PROT_READ)
                finally:
                    os.close(mapping_fd)
                cached = (inode, np.frombuffer(memory, np.uint8))
                self._mapped[location.path] = cached
            self._mapped.move_to_end(location.path)
            while len(self._mapped) > _CACHED:
                self._mapped.popitem(last=False)
            return cached[1]


def _places(sizes: Sequence[int]) -> tuple[list[tuple[int, int]], int]:
    """Offset and size of each array if they are stored one after the other, and the total size."""
    places, end = [], _ALIGNED
    for size in sizes:
        places.append((end, size))
        end += -(-size // _ALIGNED) * _ALIGNED
    return places, end


def _locked(fd: int, how: int) -> bool:
    """Tries to lock a file without blocking; returns whether it succeeded."""
    try:
        fcntl.flock(fd, how | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _folder() -> tuple[Path, int]:
    """Creates a folder, with a file that is locked as long as this process runs."""
    making = Path(tempfile.mkdtemp(dir=ROOT))
    owner = os.open(making / _OWNER, os.O_CREAT | os.O_RDWR, 0o600)
    fcntl.flock(owner, fcntl.LOCK_EX)
    # Rename the folder after locking: ``sweep`` only looks at folders with this name.
    return making.rename(ROOT / f"{_PREFIX}{os.getpid()}-{making.name}"), owner


def _remove_folder(folder: Path, owner: int, pid: int) -> None:
    """Removes the folder and releases its lock, if called in the process that created it."""
    if os.getpid() == pid:  # not in a forked process
        shutil.rmtree(folder, ignore_errors=True)
        os.close(owner)


def sweep() -> None:
    """Removes the shared memory of processes that have ended."""
    for folder in ROOT.glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):
            fd = os.open(folder / _OWNER, os.O_RDWR)
            try:
                if _locked(fd, fcntl.LOCK_EX):
                    shutil.rmtree(folder, ignore_errors=True)
            finally:
                os.close(fd)
