"""Remote procedure calls from the threads of process 0 to the other processes of its island.

The calls go through the coordinator's key-value store, because the devices are training meanwhile.
Unlike :mod:`jdml.runtime.messages`, they are between two processes and in no fixed order.
They carry only small values: :meth:`RpcGroup.create` makes a large object in every process, and
such an object is then sent as a handle, which the receiver resolves to its local counterpart.
"""

import collections
import contextlib
import hmac
import io
import itertools
import os
import pickle
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jdml.islands.store import DamagedError, MissingError, Store, UnusableError
from jdml.runtime.messages import coordinator, receive, run_on_rank0
from jdml.sharding.multihost.arrays import broadcast_from_first

ANSWER_SECONDS = 3600.0
"""The deadline of a call. A call makes a few requests, which have shorter limits of their own."""

# Callers tell these errors apart; a subclass comes before its base.
_ERRORS = (MissingError, DamagedError, UnusableError, ValueError, OSError)
_POLL_SECONDS = 1.0  # after which a waiting thread checks its deadline
_CLOSING_SECONDS = 15.0  # longer than process 0 takes to leave the job


class RpcError(OSError):
    """A call was not delivered or not answered. It may still be running, so it is not repeated."""


class LocalGroup:
    """The group of an island in which process 0 does all the work.

    Attributes:
      size: The number of processes that share the work; they are the first ones.
      rank: The number of this process.
    """

    size, rank = 1, 0

    def create[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Creates an object in every process; all are freed with the one that is returned."""
        return function(*arguments)

    def call[T](self, rank: int, function: Callable[..., T], *arguments: Any) -> T:
        """Calls a function in a process, and returns its result or raises its error."""
        return function(*arguments)

    def broadcast[T](self, function: Callable[[], T]) -> T | None:
        """Calls a function in process 0, and gives each process the counterpart of its result.

        Every process calls this, and those outside the group get None.
        """
        results: list[T] = []
        run_on_rank0(lambda: results.append(function()))  # so that all get its errors
        return results[0] if results else None

    def close(self) -> None:
        """Ends the calls."""


class RpcGroup(LocalGroup):
    """All processes of the run. Each calls :func:`connect`, :meth:`start` and :meth:`close`.

    Process 0 writes its n-th call to a process under the key ``<folder>/<rank>/<n>-call``. That
    process's server thread reads the calls in order, and runs each in a new thread, which writes
    ``<n>-answer``. A call whose function is None stops the server. Every message is a 32-byte
    signature followed by a pickle.

    Args:
      store: This process's connection; in process 0 it also counts the other processes' traffic.
      client: The coordinator's key-value store.
      secret: 48 bytes that only these processes know. The coordinator accepts anybody, and reading
        a pickle runs code, so every message is signed.
    """

    def __init__(self, store: Store, client: Any, secret: bytes, rank: int, size: int) -> None:
        self.size, self.rank, self._store, self._client = size, rank, store, client
        self._secret, self._folder = secret[:32], f"jdml/rpc/{secret[32:].hex()}"
        self._objects: dict[int, object] = {}  # handle → local object, for unpickling
        self._handles: dict[int, int] = {}  # id(object) → handle, for pickling
        self._next_handle, self._lock = itertools.count(), threading.Lock()
        self._next_call = [itertools.count() for _ in range(size)]
        # For each rank, the handles that process 0 has freed; the next call delivers them.
        self._freed = [collections.deque[int]() for _ in range(size)]
        # The store's (requests, bytes up, bytes down) at the last answer. Each answer reports the
        # increase to process 0.
        self._reported = (0, 0, 0)
        self._is_closed = False
        self._server = threading.Thread(target=self._serve, name="jdml island", daemon=True)

    def start(self, *common: object) -> None:
        """Starts serving calls. ``common`` are long-lived objects that exist in every process."""
        for local in common:
            handle = next(self._next_handle)
            self._objects[handle] = local
            self._handles[id(local)] = handle
        if self.rank:
            self._server.start()

    def create[T](self, function: Callable[..., T], *arguments: Any) -> T:
        local, handle = function(*arguments), next(self._next_handle)
        self._handles[id(local)] = handle
        weakref.finalize(local, self._free, id(local))
        others = range(1, self.size)
        self._store.map(
            lambda rank: self._call(rank, function, arguments, handle), others, self.size
        )
        return local

    def call[T](self, rank: int, function: Callable[..., T], *arguments: Any) -> T:
        return function(*arguments) if rank == self.rank else self._call(rank, function, arguments)

    def broadcast[T](self, function: Callable[[], T]) -> T:
        results: list[T] = []

        def signed() -> str:
            results.append(function())
            return self._sign(self._folder, self._pickle(results[0])).hex()

        message = run_on_rank0(signed)
        return results[0] if results else self._unpickle(self._folder, bytes.fromhex(message))

    def close(self) -> None:
        if self.rank:  # process 0 may still have calls, while it leaves the job
            self._server.join(_CLOSING_SECONDS)
        else:
            with contextlib.suppress(RpcError):  # the others then end at their own deadline
                for rank in range(1, self.size):
                    self._request(rank, None, (), None)
        self._is_closed = True
        self._objects.clear()

    def _free(self, identity: int) -> None:
        """Queues a freed handle for the next call; finalizers run this in any thread."""
        handle = self._handles.pop(identity)
        for freed in self._freed[1:]:
            freed.append(handle)

    def _call(self, rank: int, function: Any, arguments: Any, handle: int | None = None) -> Any:
        key = f"{self._request(rank, function, arguments, handle)}-answer"
        deadline = time.monotonic() + ANSWER_SECONDS
        while (answer := self._poll(key)) is None:
            if time.monotonic() > deadline:
                raise RpcError(
                    f"Process {rank} of this island has not answered for {ANSWER_SECONDS:g} s. Run "
                    "the same command again to continue."
                )
        error, result, counts = self._unpickle(key, answer)
        self._store.count(*counts)
        if error is not None:
            raise error
        return result

    def _request(self, rank: int, function: Any, arguments: Any, handle: int | None) -> str:
        """Sends a call, and returns its key. With a ``handle``, the result stays in its process."""
        with self._lock:
            freed = [self._freed[rank].popleft() for _ in range(len(self._freed[rank]))]
        # The call is numbered last, because the server would wait for a number that is left out.
        call = self._pickle((function, arguments, handle, freed))
        key = f"{self._folder}/{rank}/{next(self._next_call[rank])}"
        self._send(f"{key}-call", call)
        return key

    def _serve(self) -> None:
        """Begins each call in a thread, until the group is closed or the coordinator has ended."""
        with contextlib.suppress(RpcError):
            for number in itertools.count():
                key = f"{self._folder}/{self.rank}/{number}"
                while (message := self._poll(f"{key}-call")) is None:
                    pass
                try:
                    function, arguments, handle, freed = self._unpickle(f"{key}-call", message)
                except RpcError as error:
                    self._answer(key, error, None)
                    continue
                for old in freed:
                    self._objects.pop(old, None)
                if function is None:
                    return
                call = key, function, arguments, handle
                threading.Thread(
                    target=self._run, args=call, name="jdml island", daemon=True
                ).start()
                del function, arguments, call  # or else they would outlive their counterparts

    def _run(self, key: str, function: Any, arguments: Any, handle: int | None) -> None:
        try:
            result = function(*arguments)
            if handle is not None:
                self._objects[handle], result = result, None
            self._answer(key, None, result)
        except Exception as error:  # including a result that cannot be pickled
            with contextlib.suppress(RpcError):  # the caller then fails too, or at its deadline
                self._answer(key, error, None)

    def _answer(self, key: str, error: Exception | None, result: Any) -> None:
        if error is not None:  # Convert it to a known class, which can be pickled.
            kind = next((x for x in (RpcError, *_ERRORS) if isinstance(error, x)), None)
            error = (kind or RpcError)(f"{error if kind else repr(error)} (in process {self.rank})")
        with self._lock:
            totals = self._store.requests, self._store.bytes_up, self._store.bytes_down
            counts = [new - old for new, old in zip(totals, self._reported, strict=True)]
            self._reported = totals
        if not self._is_closed:
            self._send(f"{key}-answer", self._pickle((error, result, counts)))

    def _send(self, key: str, pickled: bytes) -> None:
        try:
            self._client.key_value_set_bytes(key, self._sign(key, pickled))
        except jax.errors.JaxRuntimeError as error:
            raise RpcError(f"The coordinator does not answer: {error}") from error

    def _poll(self, key: str) -> bytes | None:
        """Takes a message from the coordinator; None if it has not arrived after a short wait."""
        if self._is_closed:
            raise RpcError("The island has ended.")
        try:
            if (message := receive(self._client, key, _POLL_SECONDS)) is not None:
                self._client.key_value_delete(key)
        except jax.errors.JaxRuntimeError as error:
            raise RpcError(f"The coordinator does not answer: {error}") from error
        return message

    def _sign(self, key: str, pickled: bytes) -> bytes:
        return hmac.digest(self._secret, key.encode() + b"\n" + pickled, "sha256") + pickled

    def _pickle(self, value: Any) -> bytes:
        pickler = _Pickler(file := io.BytesIO())
        pickler.handles = self._handles
        try:
            pickler.dump(value)
        except Exception as error:  # pickle raises many kinds
            raise RpcError(f"A message to another process cannot be sent: {error!r}") from error
        return file.getvalue()

    def _unpickle(self, key: str, message: bytes) -> Any:
        if not hmac.compare_digest(message, self._sign(key, message[32:])):
            raise RpcError("A message at the coordinator is not from a process of this island.")
        unpickler = _Unpickler(io.BytesIO(message[32:]))
        unpickler.objects = self._objects
        try:
            return unpickler.load()
        except Exception as error:  # the hosts may have different code
            raise RpcError(f"A message from another process cannot be read: {error!r}") from error


def connect(store: Store) -> RpcGroup:
    """The group of all processes. Each calls this; the secret goes only through the devices."""
    drawn = np.frombuffer(os.urandom(48), np.uint32)
    secret = broadcast_from_first(drawn, timeout=ANSWER_SECONDS).tobytes()
    return RpcGroup(store, coordinator(), secret, jax.process_index(), jax.process_count())


class _Pickler(pickle.Pickler):
    """Writes the handle of an object that every process has, instead of the object."""

    handles: dict[int, int]

    def persistent_id(self, value: Any) -> int | None:
        return self.handles.get(id(value))


class _Unpickler(pickle.Unpickler):
    objects: dict[int, object]

    def persistent_load(self, handle: int) -> object:
        return self.objects[handle]
