"""Whole objects under a prefix of a folder or a bucket, with one atomic operation: create once."""

import abc
import contextlib
import errno
import os
import threading
import uuid
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

from jdml.runtime import storage

T = TypeVar("T")

TRANSFERS = 4
"""Requests that run at the same time, so that their delays overlap."""

_LASTING = {errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTSUP, errno.EEXIST, errno.ENOTDIR}


class UnusableError(OSError):
    """The store has refused: the bucket, credentials or a permission are missing."""


class DamagedError(ValueError):
    """An object of the store is missing or has other contents than it should; it is named."""


class Store(abc.ABC):
    """Counts requests and bytes. Any request may raise ``OSError``, also after it took effect.

    Reading a key must give what was last written; listings may be stale.
    """

    is_local = False
    """Whether reading costs nothing, so that an island reads back what it has written."""
    rewrite_seconds = 0.0
    """The least time between two writings of one object."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.requests = self.bytes_up = self.bytes_down = 0
        self._counting = threading.Lock()

    def get(self, key: str) -> bytes | None:
        """The object, or None if there is none.

        Raises:
          DamagedError: the store is encrypted, and the object is not authentic.
        """
        self._count(requests=1)
        data = self._get(key)
        self._count(down=len(data or b""))
        return data

    def get_lenient(self, key: str) -> bytes | None:
        """:meth:`get`, with no bytes for a damaged object: for a reader that checks a digest."""
        try:
            return self.get(key)
        except DamagedError:
            return b""

    def put(self, key: str, data: bytes) -> None:
        """Writes an object, as a whole or not at all."""
        self._count(requests=1)
        self._put(key, data, once=False)
        self._count(up=len(data))

    def create(self, key: str, data: bytes) -> bytes:
        """Writes an object unless it exists; returns the object that the store has."""
        self._count(requests=1)
        try:
            self._put(key, data, once=True)
        except OSError:  # another writer was first, or the reply was lost
            if (found := self.get(key)) is None:
                raise
            return found
        self._count(up=len(data))
        return data

    def names(self, folder: str) -> list[str]:
        """The names directly below a key."""
        self._count(requests=1)
        return sorted(name for name in self._names(folder) if not name.startswith("."))

    def remove(self, folder: str) -> None:
        """Removes all objects below a key."""
        self._count(requests=2)
        self._remove(folder)

    def prepare(self) -> None:
        """Checks that the store can be written to, and that it creates an object only once.

        Raises:
          UnusableError: it does not.
        """
        folder = f".probe-{uuid.uuid4().hex[:12]}"
        self.put(f"{folder}/once", b"first")
        found = self.create(f"{folder}/once", b"second")
        self.remove(folder)
        if found != b"first":
            raise UnusableError(
                f"{self.name} overwrites an object that is to be created only once, so islands "
                "cannot agree on a round; use a store with conditional writes (If-None-Match)"
            )

    def each(self, function: Callable[[T], object], items: Iterable[T]) -> None:
        """Calls the function for several items at a time; stops at the first error."""
        waiting = list(items)[::-1]
        errors: list[Exception] = []

        def work() -> None:
            while not errors:
                try:
                    item = waiting.pop()
                except IndexError:
                    return
                try:
                    function(item)
                except Exception as error:
                    errors.append(error)

        # A pool's threads are joined at exit, where a request that hangs would keep the process.
        more = range(min(TRANSFERS, len(waiting)) - 1)
        threads = [threading.Thread(target=work, daemon=True) for _ in more]
        for thread in threads:
            thread.start()
        work()
        for thread in threads:
            thread.join()
        if errors:
            raise errors[0]

    def _count(self, requests: int = 0, up: int = 0, down: int = 0) -> None:
        with self._counting:
            self.requests += requests
            self.bytes_up += up
            self.bytes_down += down

    @abc.abstractmethod
    def _get(self, key: str) -> bytes | None: ...
    @abc.abstractmethod
    def _put(self, key: str, data: bytes, once: bool) -> None: ...
    @abc.abstractmethod
    def _names(self, folder: str) -> list[str]: ...
    @abc.abstractmethod
    def _remove(self, folder: str) -> None: ...


class Folder(Store):
    """A folder on a disk or a network file system, which must have hard links."""

    is_local = True

    def __init__(self, root: Path) -> None:
        super().__init__(str(root))
        self._root = root.absolute()
        self._has_job = False

    def prepare(self) -> None:
        try:
            self._root.mkdir(parents=True, exist_ok=True)
            super().prepare()
        except OSError as error:
            if error.errno not in _LASTING:
                raise
            raise UnusableError(
                f"{self.name}: {error.strerror}; islands need a folder in which they can create "
                "files and hard links"
            ) from error

    def _check_there(self) -> None:
        """Keeps a file system that is no longer mounted from being taken for an empty store."""
        there = (self._root / "run.json").exists()
        if self._has_job and not there:
            raise OSError(f"{self.name} has disappeared")
        self._has_job = there

    def _get(self, key: str) -> bytes | None:
        self._check_there()
        try:
            return (self._root / key).read_bytes()
        except (FileNotFoundError, NotADirectoryError):
            self._check_there()
            return None
        except PermissionError as error:
            raise UnusableError(f"{self.name}/{key}: {error.strerror}") from error

    def _put(self, key: str, data: bytes, once: bool) -> None:
        self._check_there()
        target = self._root / key
        for folder in reversed(Path(key).parents[:-1]):  # never the root
            (self._root / folder).mkdir(exist_ok=True)
        draft = target.with_name(f".{uuid.uuid4().hex[:12]}.draft")
        try:
            with draft.open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            (os.link if once else os.replace)(draft, target)
        finally:
            draft.unlink(missing_ok=True)

    def _names(self, folder: str) -> list[str]:
        try:
            return os.listdir(self._root / folder)
        except (FileNotFoundError, NotADirectoryError):
            self._check_there()
            return []

    def _remove(self, folder: str) -> None:
        storage.remove(self._root / folder)


class Bucket(Store):
    """A prefix in ``s3://`` or ``gs://``."""

    def __init__(self, root: Path) -> None:
        super().__init__(os.fspath(root))
        storage.check_name(root)
        # An instance of its own, because a setting is changed.
        self._files, self._prefix = storage.file_system(root, skip_instance_cache=True)
        if storage.scheme_of(root) == "s3":
            self._files.max_concurrency = 1  # or else it asks for each object's size first
        else:
            self.rewrite_seconds = 1.0

    def _explained(self) -> contextlib.AbstractContextManager[None]:
        return storage.explained(self.name, writing=True, refused=UnusableError)

    def _get(self, key: str) -> bytes | None:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            return bytes(self._files.cat_file(f"{self._prefix}/{key}"))
        return None

    def _put(self, key: str, data: bytes, once: bool) -> None:
        mode = "create" if once else "overwrite"
        with self._explained():
            self._files.pipe_file(f"{self._prefix}/{key}", data, mode=mode)

    def _names(self, folder: str) -> list[str]:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            found = self._files.ls(f"{self._prefix}/{folder}".rstrip("/"), detail=False)
            return [name.rstrip("/").rpartition("/")[2] for name in found]
        return []

    def _remove(self, folder: str) -> None:
        with self._explained(), contextlib.suppress(FileNotFoundError):
            if found := self._files.find(f"{self._prefix}/{folder}/"):
                self._files.rm(found)


def open_store(path: str | os.PathLike[str]) -> Store:
    """The store of a folder, ``s3://…`` or ``gs://…``; it makes no request.

    Raises:
      ValueError: the scheme is unknown.
      OSError: the package for the scheme is missing.
    """
    root = storage.as_path(path)
    return Bucket(root) if storage.scheme_of(root) else Folder(root)
