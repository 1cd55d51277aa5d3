"""Membership of workers at a parameter server: registration, leases and eviction."""

import abc
import math
import threading
from collections.abc import Callable

from jdml._checks import check_int
from jdml.communicate.pace.errors import Closed
from jdml.communicate.pace.members import WorkerRecord
from jdml.communicate.pace.messages import MemberInfo, Registration
from jdml.communicate.pace.rules.base import Book, Rule
from jdml.communicate.pace.terms import Terms, match_terms


class Membership(abc.ABC):
    """Base class of :class:`Server` that manages its members, the registered workers.

    All methods are thread-safe.

    ``book`` holds the server's records of workers and its *version*, the number of parameter
    changes so far. ``rule`` decides when and how pushed updates are applied. A change of membership
    can unblock updates, so each is followed by ``_settle``.
    """

    def __init__(self, rule: Rule, book: Book, lease: float, now: Callable[[], float]) -> None:
        self.num_workers, self.now = book.num_workers, now
        self._rule, self._book, self._lease = rule, book, lease
        # Distinct workers that ever registered. Pulls wait until there are ``num_workers``.
        self._num_registered = 0
        self._closed = ""  # The reason for closing; empty while the server is open.
        # Frequent calls use the lock directly, which is faster than the condition.
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self.progress = 0
        """A counter that increases whenever a waiting pull may have become possible."""

    def agree(self, worker: int, offer: Terms) -> Terms:
        """Checks a worker's terms against the rule and earlier workers; returns those for all."""
        with self._lock:
            self._book.terms = match_terms(self._book.terms, offer, worker)
            return self._book.terms

    def register(self, worker: int, incarnation: int = 0) -> Registration:
        """Registers a worker as a member.

        A worker that is restarted registers again with a higher incarnation number. Calls of its
        older incarnations are rejected from then on.

        Args:
          worker: Worker id, an int >= 0. Updates for the same version are added in the
            order of these ids.
          incarnation: Number of restarts of the worker.

        Raises:
          ValueError: this incarnation is a member already, or ``worker`` is not an int >= 0.
          Evicted: a newer incarnation has registered before.
        """
        for name, value in (("worker", worker), ("incarnation", incarnation)):
            check_int("register", name, value, 0)
        self._rule.apply.check_worker(worker, self.num_workers)
        with self._changed:
            self._check_open()
            is_new = worker not in self._book.counted
            member = self._book.members.register(worker, incarnation, self.now())
            self._num_registered += int(is_new)
            self._book.counted[worker] = self._book.version
            self._settle()
            return Registration(member.clock, self._book.version)

    def resume(self, worker: int) -> tuple[int, int] | None:
        """Returns ``(incarnation, clock)`` if a worker can continue without registering again.

        Returns ``None`` if it must register, because it is not a member or one of its pushes is
        missing.
        """
        with self._changed:
            self._check_open()
            if not self._book.members.is_live(worker):
                return None
            member = self._find(worker, None)
            return None if member.ahead else (member.incarnation, member.clock)

    def skip_to(self, worker: int, incarnation: int, clock: int) -> None:
        """Sets the number of a worker's next push; skipped pushes will never arrive.

        It is used after registration with several servers, if another server has received more
        pushes of this worker.

        Raises:
          Evicted: the worker is not a member.
        """
        with self._changed:
            self._book.members.skip_to(self._find(worker, incarnation), clock)
            self._settle()

    def heartbeat(self, worker: int, incarnation: int) -> None:
        """Renews the lease of a worker; every pull and push does so, too.

        Raises:
          Evicted: the worker is not a member.
        """
        with self._changed:
            self._find(worker, incarnation)

    def members(self) -> dict[int, MemberInfo]:
        """The current members, by worker number."""
        with self._changed:
            self.expire()
            now = self.now()
            return {
                worker: MemberInfo(m.incarnation, m.clock, 0.0 if m.waiting else now - m.last_seen)
                for worker, m in sorted(self._book.members.live())
            }

    def evict(self, worker: int, why: str = "evicted") -> None:
        """Removes a worker; others no longer wait for it, and its own calls raise `Evicted`."""
        with self._changed:
            if self._book.members.evict(worker, why):
                self._settle()

    def expire(self) -> list[int]:
        """Evicts all members whose lease has expired, and returns their numbers."""
        if self._lease == math.inf:
            return []
        with self._changed:
            now = self.now()
            late = [
                worker
                for worker, m in self._book.members.live()
                if not m.waiting and now - m.last_seen > self._lease
            ]
            for worker in late:
                self.evict(worker, f"it made no call for longer than the lease of {self._lease:g}")
            return late

    def close(self, why: str = "the run is over") -> None:
        """Closes the server; all waiting and later calls raise `Closed`."""
        with self._changed:
            self._closed = why
            self._announce()

    @property
    def lease(self) -> float:
        """Time without a call after which a member is evicted."""
        return self._lease

    def last_incarnation(self, worker: int) -> int:
        """The highest incarnation number of a worker that ever registered, or -1."""
        with self._changed:
            return self._book.members.last_incarnation(worker)

    @property
    def min_clock(self) -> int:
        """The smallest clock of all members."""
        return self._book.members.min_clock

    def clock(self, worker: int) -> int:
        """The clock of a member: the number of its pushes that have arrived without a gap.

        Raises:
          Evicted: the worker is not a member.
        """
        with self._changed:
            return self._book.members.find(worker).clock

    # Internal methods; the caller holds the lock.

    @abc.abstractmethod
    def _release(self) -> None:
        """Applies all updates that the rule releases."""

    def _find(self, worker: int, incarnation: int | None) -> WorkerRecord:
        """Returns a member's record and renews its lease; raises `Evicted` or `Closed`."""
        self._check_open()
        member = self._book.members.find(worker, incarnation)
        member.last_seen = self.now()
        return member

    def _wait(self, worker: int, seconds: float) -> None:
        """Waits for a change, for at most ``seconds``; the worker's lease does not expire."""
        # The waiting thread wakes up regularly, in order to evict members with expired leases.
        longest = min(seconds, self.lease / 4)
        member = self._book.members.find(worker)
        member.waiting += 1
        try:
            self._changed.wait(None if longest == math.inf else longest)
        finally:
            member.waiting -= 1
            member.last_seen = self.now()
        self.expire()

    def _check_open(self) -> None:
        if self._closed:
            raise Closed(f"the server is closed: {self._closed}")

    def _settle(self) -> None:
        """Applies due updates, and wakes waiting calls."""
        self._release()
        self._announce()

    def _announce(self) -> None:
        self.progress += 1
        self._changed.notify_all()
