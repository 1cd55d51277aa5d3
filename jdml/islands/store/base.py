"""The interface of the object store through which islands communicate.

The base class adds timeouts, traffic counters and encryption to every backend. Islands agree on
rounds through :meth:`Store.create`, an atomic create-if-absent write.
"""

import abc
import contextlib
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator
from typing import Protocol

from jdml.runtime.time_limits import TimeLimits

TRANSFERS = 4
"""Requests that run at the same time, so that their delays overlap."""


class UnusableError(OSError):
    """A permanent failure of the store: the bucket, credentials or a permission are missing."""


class DamagedError(ValueError):
    """An object of the store is missing or has wrong contents. The message names it."""


class MissingError(DamagedError):
    """An object that should be in the store is not, or cannot be seen yet."""


class Encrypting(Protocol):
    """The methods of ``encryption.Cipher`` that a store uses."""

    def encrypt(self, name: str, data: bytes) -> bytes: ...
    def decrypt(self, name: str, stored: bytes) -> bytes: ...


class Store(abc.ABC):
    """A key-value store of byte strings. A backend implements the abstract methods at the end.

    Any request may raise ``OSError``, also after it took effect.

    Reading a key must give what was last written; listings may be stale. A request that hangs
    raises ``TimeoutError``. It is then stopped as far as a client can, but a write that has already
    left may still arrive, even after a later one: an object that is rewritten can go back to an
    earlier version until it is next written.
    """

    is_local = False
    """Whether reading costs nothing, so that an island reads back what it has written."""
    processor_seconds = 0.0
    """The processor time that the client library's own thread has used so far."""
    rewrite_seconds = 0.0
    """The minimum seconds between two writes of one object."""
    timeout: float | None = 60.0
    """Seconds for a request with few bytes; see ``TimeLimits`` for the others. With None, requests
    have no limit and run in the caller's thread."""
    cipher: Encrypting | None = None
    """Encrypts every object, if the job has a key. The counters omit its 45 bytes per object."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.requests = self.bytes_up = self.bytes_down = 0
        self._counting, self._limits = threading.Lock(), TimeLimits()
        self._authentic: dict[str, set[str]] = {}  # by folder, the names already authenticated

    def get(self, key: str, size: int = 0) -> bytes | None:
        """The object, or None if there is none.

        Args:
          key: Its name.
          size: About how many bytes it has. Without this, a large object on a slow link is read
            only after several time-outs.

        Raises:
          DamagedError: the store is encrypted, and the object is not authentic.
        """
        data = self._request(lambda: self._get(key), "reading", key, size)
        if data is not None and self.cipher is not None:
            data = self.cipher.decrypt(key, data)
        self.count(down=len(data or b""))
        return data

    def get_lenient(self, key: str, size: int = 0) -> bytes | None:
        """:meth:`get`, but a damaged object gives empty bytes instead of an error."""
        try:
            return self.get(key, size)
        except DamagedError:
            return b""

    def put(self, key: str, data: bytes) -> None:
        """Writes an object, as a whole or not at all."""
        self._write(key, data, once=False)

    def create(self, key: str, data: bytes) -> bytes:
        """Writes an object unless it exists; returns the object that the store has.

        The loser of a race gets an ``OSError`` if the winner's object is not yet complete.
        """
        try:
            self._write(key, data, once=True)
        except OSError:  # another writer was first, or the reply was lost
            if (existing := self.get(key, len(data))) is None:
                raise
            return existing
        return data

    def names(self, folder: str) -> list[str]:
        """The names directly below a key; one request for each 1,000."""
        listed = self._request(lambda: self._names(folder), "listing", folder)
        return sorted(name for name in listed if not name.startswith("."))

    def authentic_names(self, folder: str) -> list[str]:
        """Lists small objects like :meth:`names`, but only authentic ones if encryption is on.

        Anyone with access to the bucket can create a name, so use this wherever a name itself
        carries information.
        """
        if self.cipher is None:
            return self.names(folder)
        listed, known = set(self.names(folder)), self._authentic.get(folder, set())

        def check(name: str) -> None:
            with contextlib.suppress(DamagedError):
                if self.get(f"{folder}/{name}") is not None:
                    known.add(name)

        self.map(check, listed - known)
        self._authentic[folder] = listed & known
        return sorted(listed & known)

    def delete(self, key: str) -> None:
        """Deletes one object, if it exists."""
        self._request(lambda: self._delete(key), "deleting", key)

    def remove(self, folder: str) -> None:
        """Removes all objects below a key."""
        self._request(lambda: self._remove(folder), "removing", folder)

    def prepare(self) -> None:
        """Checks that the store can be written to, and that it creates an object only once.

        Raises:
          UnusableError: the store fails the check.
          OSError: a request has failed, so the check is inconclusive.
        """
        with self.temporary_folder() as folder:
            fault = self._probe(folder)
        if fault:
            raise UnusableError(
                f"{self.name} {fault}, so islands cannot agree on a round; use a store with "
                "conditional writes (If-None-Match), or a folder with hard links"
            )

    @contextlib.contextmanager
    def temporary_folder(self) -> Iterator[str]:
        """Yields a key that listings do not show, and removes the objects below it afterwards."""
        folder = f".probe-{uuid.uuid4().hex[:12]}"
        try:
            yield folder
        finally:
            with contextlib.suppress(OSError):
                self.remove(folder)

    def map[T, R](
        self, function: Callable[[T], R], items: Iterable[T], width: int = TRANSFERS
    ) -> list[R]:
        """The function's results, computed ``width`` at a time. The first error ends the calls."""
        waiting = list(enumerate(items))[::-1]
        results: dict[int, R] = {}
        errors: list[Exception] = []

        def work() -> None:
            while not errors:
                try:
                    index, item = waiting.pop()
                except IndexError:
                    return
                try:
                    results[index] = function(item)
                except Exception as error:
                    errors.append(error)

        # The calling thread is one of the ``width`` threads.
        others = [self._limits.threads.submit(work) for _ in range(min(width, len(waiting)) - 1)]
        work()
        for other in others:
            other.result()
        if errors:
            raise errors[0]
        return [results[index] for index in sorted(results)]

    def count(self, requests: int = 0, up: int = 0, down: int = 0) -> None:
        """Adds to the counters of requests and of uploaded and downloaded bytes."""
        with self._counting:
            self.requests += requests
            self.bytes_up += up
            self.bytes_down += down

    def _probe(self, folder: str) -> str | None:
        """The reason why the store cannot create an object only once; None if it can."""
        # A rejection counts only if it comes twice, each time after a plain write has succeeded.
        for attempt in range(2):
            self.put(f"{folder}/plain-{attempt}", b"plain")
            try:
                self.create(key := f"{folder}/once-{attempt}", b"first")
                break
            except OSError as error:
                if not self._is_unsupported(error):
                    raise
                reason = error.strerror or error.__cause__
        else:
            return (
                f"does not support create-if-absent writes ({' '.join(str(reason).split())[:200]})"
            )
        # A second write must be rejected. This bypasses create(), which would mistake any failure
        # for such a rejection.
        with contextlib.suppress(FileExistsError):
            self._write(key, b"second", once=True)
        if self.get(key) != b"first":
            return "overwrites an existing object on a create-if-absent write"
        return None

    def _write(self, key: str, data: bytes, once: bool) -> None:
        def write() -> bytes:
            self._put(key, self.cipher.encrypt(key, data) if self.cipher else data, once)
            return data  # for the measurement of the speed

        self._request(write, "writing", key, len(data))
        self.count(up=len(data))

    def _request[T](self, request: Callable[[], T], action: str, key: str, size: int = 0) -> T:
        self.count(requests=1)
        if self.timeout is None:
            return request()
        return self._limits.run(request, action, f"{self.name}/{key}", size, self.timeout)

    @abc.abstractmethod
    def _get(self, key: str) -> bytes | None:
        """Reads an object; None if there is none."""

    @abc.abstractmethod
    def _put(self, key: str, data: bytes, once: bool) -> None:
        """Writes atomically. With ``once``, raises ``FileExistsError`` if the object exists."""

    @abc.abstractmethod
    def _names(self, folder: str) -> list[str]:
        """Lists the objects and folders directly below a key."""

    @abc.abstractmethod
    def _delete(self, key: str) -> None:
        """Deletes an object, if it exists."""

    @abc.abstractmethod
    def _remove(self, folder: str) -> None:
        """Deletes all objects below a key."""

    def _is_unsupported(self, error: OSError) -> bool:
        """Whether an error of ``_put(once=True)`` says that the store has no such operation."""
        return False
