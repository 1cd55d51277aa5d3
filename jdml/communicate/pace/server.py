"""The parameter server for asynchronous training.

All backends use this class. It does not compute gradients, and only :meth:`pull` blocks;
:meth:`try_pull` is for callers that cannot wait, such as the simulation.

An update passes through three stages. A pull records the version that the worker read. A push hands
the update to the pace, which holds or rejects it. Each batch of held updates that the pace declares
due is then applied as one new version.
"""

import dataclasses
import math
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import jax

from jdml._checks import check_int, check_number
from jdml._typing import PyTree
from jdml.communicate.pace.errors import NotFinite, StaleTimeout
from jdml.communicate.pace.members import Members, Pulled
from jdml.communicate.pace.membership import Membership
from jdml.communicate.pace.messages import Ack, Applied, Arrival, Snapshot, Traffic
from jdml.communicate.pace.payload import (
    Format,
    Leaves,
    UpdateEncoder,
    check_finite,
    empty_like,
    frozen,
    is_finite,
)
from jdml.communicate.pace.rules.applies import Add
from jdml.communicate.pace.rules.base import Book, Rule


class Server(Membership):
    """Holds the parameters; a :class:`Rule` decides when workers may read and how updates apply.

    All methods are thread-safe. Every pull returns a consistent version of the parameters. An
    update is applied atomically and only once, even if it arrives several times.

    Args:
      params: Pytree of arrays: the initial parameters. They are copied.
      rule: ``Rule(pace, apply)``, such as ``Rule(stale_synchronous(3), add(1 / 8))``.
      num_workers: Number of workers at the start; pulls wait until all have registered.
      push: Encoding of updates: ``None`` for none, a codec, or ``error_feedback(codec)``, whose
        residual is stored by each worker (:meth:`sender`).
      pull: Encoding of parameters: ``None`` or a codec, without error feedback.
      lease: A member without a call for this time is evicted; in units of ``now``.
      now: The clock for leases.
      seed: Random seed for codecs.
      on_applied: Called with an :class:`Applied` for every applied update, in order, while the
        server is locked.
      room: Function that allocates the arrays for new versions of large parameters.

    Raises:
      ValueError: the rule does not support this number of workers, a codec needs state that the
        server does not have, or a leaf cannot be encoded.
    """

    def __init__(
        self,
        params: PyTree,
        rule: Rule,
        num_workers: int,
        *,
        push: Any = None,
        pull: Any = None,
        lease: float = math.inf,
        now: Callable[[], float] = time.monotonic,
        seed: int = 0,
        on_applied: Callable[[Applied], None] | None = None,
        room: Callable[[Leaves], Leaves] = empty_like,
    ) -> None:
        check_int("Server", "num_workers", num_workers)
        if not isinstance(rule, Rule):
            raise ValueError(
                f"Server(rule={rule!r}): expected Rule(pace, apply), such as "
                "Rule(asynchronous(), add())."
            )
        check_number("Server", "lease", lease, above=0, most=math.inf)
        rule.check(num_workers)
        self.push_format = Format(params, push, "push")
        self.pull_format = Format(params, pull, "pull")
        # The book holds the members, the version and the held updates. The base class stores it,
        # and creates ``_lock`` and the condition ``_changed``, which uses the same lock.
        book = Book(num_workers, self.push_format, Members(), room=room)
        super().__init__(rule, book, lease, now)
        self._seed, self._on_applied = seed, on_applied
        self._leaves: Leaves = tuple(map(frozen, jax.tree.leaves(params)))
        book.terms = rule.apply.terms(self._leaves)
        self._apply_state = rule.apply.init(self._leaves, book)
        self._staleness: Counter[int] = Counter()
        self._published: Snapshot | None = None  # the cached result of published()
        self._pushes = self._pushed_bytes = self._pulls = self._pulled_bytes = 0

    # Reading.

    @property
    def version(self) -> int:
        """Number of changes of the parameters so far."""
        return self._book.version

    @property
    def traffic(self) -> Traffic:
        """Payload bytes and number of messages in each direction so far."""
        with self._changed:
            return Traffic(self._pushes, self._pushed_bytes, self._pulls, self._pulled_bytes)

    @property
    def params(self) -> PyTree:
        """The current parameters without encoding, a pytree of read-only arrays."""
        with self._changed:
            return self.push_format.tree(self._leaves)

    @property
    def apply_state(self) -> Any:
        """State of the rule's apply, such as a momentum."""
        return self._apply_state

    @property
    def staleness(self) -> Counter[int]:
        """Histogram of the staleness of all applied updates (``Arrival.staleness``)."""
        return self._staleness

    def try_pull(
        self,
        worker: int,
        max_staleness: float | None = None,
        *,
        incarnation: int | None = None,
        clock: int | None = None,
    ) -> Snapshot | None:
        """As :meth:`pull`, but returns ``None`` if the worker would have to wait."""
        with self._lock:
            member = self._find(worker, incarnation)
            if self._num_registered < self.num_workers:
                return None
            worker_clock = member.clock if clock is None else clock
            bound = math.inf if max_staleness is None else max_staleness
            if not self._rule.pace.may_read(self._book, worker, worker_clock, bound):
                return None
            snapshot = self.published()
            base = snapshot.leaves if self._rule.apply.needs_base else None
            member.pulled[snapshot.version] = Pulled(snapshot.min_clock, base)
            self._pulls += 1
            self._pulled_bytes += snapshot.parcel.nbytes
            return snapshot

    def pull(
        self,
        worker: int,
        max_staleness: float | None = None,
        timeout: float | None = None,
        *,
        incarnation: int | None = None,
        clock: int | None = None,
    ) -> Snapshot:
        """Returns the parameters, and waits until the pace allows this worker to read.

        Args:
          worker: Worker id.
          max_staleness: Also waits until the worker is at most this many pushes ahead of the
            slowest one.
          timeout: Time limit in seconds; ``None`` for no limit.
          incarnation: Incarnation number of the worker; ``None`` for the current one.
          clock: Number of pushes that the worker has sent, if some have not arrived yet; ``None``
            counts those that have arrived.

        Raises:
          StaleTimeout: other workers did not push before the timeout; names them.
          Evicted: the worker is not a member, or was evicted while it waited.
          Closed: the server was closed.
        """
        check_number("pull", "max_staleness", max_staleness, most=math.inf, optional=True)
        end = math.inf if timeout is None else time.monotonic() + timeout
        with self._changed:
            while True:
                answer = self.try_pull(worker, max_staleness, incarnation=incarnation, clock=clock)
                if answer is not None:
                    return answer
                left = end - time.monotonic()
                if left <= 0:
                    why = self._why_waiting(worker)
                    raise StaleTimeout(f"worker {worker} waited {timeout:g} s: {why}")
                self._wait(worker, left)

    def _why_waiting(self, worker: int) -> str:
        """The reason why a pull has to wait, for error messages."""
        members, missing = self._book.members, self.num_workers - self._num_registered
        if missing > 0:
            return f"{missing} of {self.num_workers} workers have not registered."
        clock = members.find(worker).clock
        behind = sorted(w for w, m in members.live() if m.clock == members.min_clock)
        return (
            f"it is at clock {clock}, and {len(behind)} of {members.num_live} workers are still at "
            f"clock {members.min_clock}: {behind[:8]}."
        )

    def published(self) -> Snapshot:
        """The encoded snapshot of the current version; each version is encoded only once."""
        with self._lock:
            version, min_clock = self._book.version, self._book.members.min_clock
            last, fmt = self._published, self.pull_format
            if last is None or last.version != version:
                # This key differs from those of the workers, which use the seed and their numbers.
                parcel = fmt.encode(self._leaves, fmt.key(self._seed ^ 0x5EED, version))
                last = self._published = Snapshot(version, min_clock, parcel, fmt)
            elif last.min_clock != min_clock:
                last = self._published = Snapshot(version, min_clock, last.parcel, fmt)
            return last

    # Writing.

    def sender(self, worker: int) -> UpdateEncoder:
        """An encoder for the updates of this worker, which also has its residual."""
        return UpdateEncoder(self.push_format, self._seed, worker)

    def push(
        self, worker: int, incarnation: int, seq: int, update: PyTree, base_version: int
    ) -> Ack:
        """Receives an update and advances the worker's clock, atomically.

        Args:
          worker: Worker id.
          incarnation: Incarnation number of the worker.
          seq: Sequence number of this update. The first one is the clock that ``register``
            returned, and it increases by one with each push. A repeated number has no effect and
            gets the same answer.
          update: The update, encoded by :meth:`sender`, or the plain pytree without a codec. It
            must not be changed afterwards.
          base_version: The version on which it was computed, from a pull of this worker.

        Raises:
          ValueError: the update does not have the structure of the parameters (names the leaf), or
            this worker did not pull ``base_version``.
          NotFinite: the update, or what the rule computes from it, has NaN or infinite values.
          Evicted: the worker is not a member, or this incarnation was replaced. The update is not
            applied.
          Closed: the server was closed.
        """
        update = self.push_format.pushed(update)
        leaves = self.push_format.decode(update)
        check_finite(leaves, worker)
        with self._lock:
            member = self._find(worker, incarnation)
            self._pushes += 1
            self._pushed_bytes += update.nbytes
            book, pace = self._book, self._rule.pace
            check_number("push", "seq", seq, hint="it counts from the clock that register returned")
            if member.has(seq):
                return Ack(book.version, seq not in member.refused, duplicate=True)
            pulled = member.pulled.get(base_version)
            if pulled is None:
                raise ValueError(
                    f"push: worker {worker} cannot base an update on version {base_version}, which "
                    "it has not pulled or no longer holds; its versions are "
                    f"{sorted(member.pulled)}."
                )
            arrival = Arrival(
                worker, seq, leaves, base_version, seq - pulled.min_clock, pulled.leaves
            )
            # If the turn changes, a waiting pull may now be allowed, so the waiters are woken.
            old_turn = pace.turn(book)
            accepted = pace.hold(book, arrival)
            if not accepted:
                member.refused.add(seq)
            book.members.count(member, seq, base_version)
            self._release()
            if pace.turn(book) != old_turn:
                self._announce()
            return Ack(book.version, accepted)

    def _release(self) -> None:
        """Applies each batch of held updates that is due, as one new version."""
        book, rule = self._book, self._rule
        while batch := rule.pace.due(book):
            leaves, state = rule.apply(self._leaves, self._apply_state, batch, book)
            # A plain sum of checked updates is spared a second pass over the parameters.
            if not (isinstance(rule.apply, Add) or is_finite(leaves)) and is_finite(self._leaves):
                raise NotFinite(
                    f"the server's rule has diverged, and its parameters stay at version "
                    f"{book.version}. Lower the learning rate."
                )
            self._leaves, self._apply_state = leaves, state
            book.version += 1
            for worker, clock, _, base_version, staleness, _ in batch:
                book.counted[worker] = book.version
                self._staleness[staleness] += 1
                if self._on_applied is not None:
                    delay = book.version - 1 - base_version
                    self._on_applied(Applied(worker, clock, book.version, delay, staleness))

    # Saving.

    def snapshot(self) -> dict[str, Any]:
        """The whole state of the server as plain data: containers, numbers and read-only arrays.

        Arrays are not copied, and later updates do not change them.
        """
        with self._changed:
            book = self._book
            return {
                "leaves": self._leaves,
                "num_workers": book.num_workers,
                "apply": jax.tree.leaves(self._apply_state),
                "version": book.version,
                "held": {slot: [tuple(a) for a in held] for slot, held in book.held.items()},
                "counted": dict(book.counted),
                "members": book.members.to_state(),
                "staleness": dict(self._staleness),
                "num_registered": self._num_registered,
                "traffic": tuple(self.traffic),
            }

    def restore(self, state: dict[str, Any]) -> None:
        """Restores the state of a :meth:`snapshot`, bit for bit.

        The server must have the same rule. Leases start again. The number of workers may differ:
        the server then waits for new workers to register, and the caller must evict workers that
        will not return.

        Raises:
          ValueError: the state is from a server with other parameters (names the leaf) or another
            rule, or from a sharded server.
        """
        if not isinstance(state, dict):
            raise ValueError(
                f"restore: the state was saved by {len(state)} servers, but this is a single one; "
                "restore it with a ShardedServer that has the same number of servers."
            )
        leaves, apply = self.push_format.checked(state["leaves"]), self._rule.apply
        saved_book = Book(state["num_workers"], self.push_format, Members())
        structure: Any = jax.tree.structure(apply.init(leaves, saved_book))
        if structure.num_leaves != len(state["apply"]):
            raise ValueError(
                f"restore: the saved state of the rule has {len(state['apply'])} leaves, but "
                f"{apply} has {structure.num_leaves}; use the rule that was saved."
            )
        with self._changed:
            self._leaves, self._published = tuple(map(frozen, leaves)), None
            saved = structure.unflatten(state["apply"])
            self._apply_state = apply.resized(saved, self._leaves, self.num_workers)
            self._book = dataclasses.replace(
                self._book,
                members=Members.from_state(state["members"], self.now()),
                version=state["version"],
                held={slot: [Arrival(*a) for a in held] for slot, held in state["held"].items()},
                counted=dict(state["counted"]),
            )
            self._staleness = Counter(state["staleness"])
            self._num_registered = state["num_registered"]
            self._pushes, self._pushed_bytes, self._pulls, self._pulled_bytes = state["traffic"]
            self._announce()
