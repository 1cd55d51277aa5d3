"""Synchronization policies of the parameter server: bounded staleness, backups, partial barrier.

A pace decides when a worker may read the parameters and when pushed updates are applied. Pending
updates are stored in ``book.held``. Each group of updates that is applied together creates a new
version of the parameters.
"""

import abc
import dataclasses
import math
from collections.abc import Sequence

from jdml._checks import check_int
from jdml.communicate.pace.messages import Arrival
from jdml.communicate.pace.rules.base import Book, Pace


@dataclasses.dataclass(frozen=True)
class StaleSynchronous(Pace):
    """See :func:`stale_synchronous`."""

    staleness: float

    def may_read(self, book: Book, worker: int, clock: int, max_staleness: float) -> bool:
        return clock - book.members.min_clock <= min(self.staleness, max_staleness)

    def turn(self, book: Book) -> int:
        return book.members.min_clock

    def hold(self, book: Book, arrival: Arrival) -> bool:
        book.held.setdefault(arrival.clock, []).append(arrival)
        return True

    def due(self, book: Book) -> Sequence[Arrival]:
        if not book.held:
            return ()
        clock = min(book.held)
        if clock > book.members.min_clock + self.staleness - 1:
            return ()
        return sorted(book.held.pop(clock), key=lambda arrival: arrival.worker)


def stale_synchronous(staleness: float) -> StaleSynchronous:
    """Stale synchronous parallel: a worker at clock c may read once ``c - min_clock <= s``.

    The clock of a worker is the number of its pushes. The parameters that it reads include all
    updates up to clock ``c - s - 1``, all of its own, and those of other workers that have arrived,
    up to clock ``c + s - 1``. An update of clock ``min_clock + s`` is held until the slowest worker
    has pushed. Updates of one clock that are released together form one version, in the order of
    the workers' numbers. With s = 0 this is synchronous training: all updates of a clock form one
    version, independent of the order in which they arrive.

    Args:
      staleness: s >= 0, in pushes of a worker; ``inf`` is :func:`asynchronous`.

    Raises:
      ValueError: s is negative or not a whole number.

    Memory at the server: at most one update per worker.

    Reference: Ho et al., "More Effective Distributed ML via a Stale Synchronous Parallel Parameter
    Server", 2013, section 3.
    """
    whole = isinstance(staleness, int | float) and not isinstance(staleness, bool)
    whole = whole and (staleness == math.inf or float(staleness).is_integer())
    if not (whole and staleness >= 0):
        raise ValueError(
            f"stale_synchronous({staleness!r}): expected a whole number of clocks >= 0, or inf; 0 "
            "is synchronous."
        )
    return StaleSynchronous(staleness)


def synchronous() -> StaleSynchronous:
    """Synchronous training: workers wait for the updates of all others in each round (SSP, s = 0).

    Reference: Valiant, "A bridging model for parallel computation", 1990 (BSP).
    """
    return StaleSynchronous(0)


def asynchronous() -> StaleSynchronous:
    """Asynchronous training: no worker waits, and each update is applied when it arrives.

    Reference: Dean et al., "Large Scale Distributed Deep Networks", 2012 (Downpour SGD).
    """
    return StaleSynchronous(math.inf)


class _InRounds(Pace):
    """A pace for which ``book.held`` has at most one update of each worker, by worker number."""

    def may_read(self, book: Book, worker: int, clock: int, max_staleness: float) -> bool:
        # A worker only waits if it has already pushed its update of this round.
        return worker not in book.held

    def hold(self, book: Book, arrival: Arrival) -> bool:
        book.held[arrival.worker] = [arrival]  # a newer update replaces an older one
        return True

    def due(self, book: Book) -> Sequence[Arrival]:
        if not self._round_is_over(book):
            return ()
        return [book.held.pop(worker)[0] for worker in sorted(book.held)]

    @abc.abstractmethod
    def _round_is_over(self, book: Book) -> bool: ...


@dataclasses.dataclass(frozen=True)
class Backup(_InRounds):
    """See :func:`backup`."""

    num_backups: int

    def check(self, num_workers: int) -> None:
        if self.num_backups >= num_workers:
            raise ValueError(
                f"backup({self.num_backups}): expected at most {num_workers - 1} backups for "
                f"{num_workers} workers."
            )

    def hold(self, book: Book, arrival: Arrival) -> bool:
        if arrival.base_version != book.version or arrival.worker in book.held:
            return False
        return super().hold(book, arrival)

    def _round_is_over(self, book: Book) -> bool:
        return len(book.held) >= min(book.num_workers - self.num_backups, book.members.num_live)


def backup(num_backups: int) -> Backup:
    """A pace with b backup workers: of N = K + b updates, the first K form the next version.

    Later updates are answered with ``accepted=False``, and their workers read the new version. With
    b = 0 this is synchronous training. If fewer than K workers are left, the server waits for all
    of them.

    Args:
      num_backups: b, in ``0 <= b < N``.

    Raises:
      ValueError: b is not an int >= 0. When the server is created: b is not below the number of
        workers.

    Memory at the server: up to K updates.

    Reference: Chen et al., "Revisiting Distributed Synchronous SGD", 2016, section 3.
    """
    check_int("backup", "num_backups", num_backups, 0)
    return Backup(num_backups)


@dataclasses.dataclass(frozen=True)
class PartialBarrier(_InRounds):
    """See :func:`partial_barrier`."""

    num_reports: int
    max_age: int

    def check(self, num_workers: int) -> None:
        if self.num_reports > num_workers:
            raise ValueError(
                f"partial_barrier(S={self.num_reports}): expected at most {num_workers}, the "
                "number of workers."
            )

    def _round_is_over(self, book: Book) -> bool:
        # counted[worker] is the first version with the worker's last report, whose age is now
        # version - counted + 1. It can be reused for another round only if that is below max_age.
        return len(book.held) >= min(self.num_reports, book.members.num_live) and all(
            worker in book.held or book.version - book.counted.get(worker, 0) + 1 < self.max_age
            for worker, _ in book.members.live()
        )


def partial_barrier(num_reports: int, max_age: int) -> PartialBarrier:
    """A pace that ends a round once S of N workers have reported and no report is too old.

    A report has the age 1 in its first round, and grows older by 1 in each round without a new
    report of its worker. If the age would exceed τ, the round waits for this worker. Workers that
    have reported wait for the end of the round. S = N or τ = 1 is synchronous training.

    Args:
      num_reports: S, in ``1 <= S <= N``.
      max_age: τ >= 1, in rounds.

    Raises:
      ValueError: an argument is not a positive int. When the server is created: S > N.

    Memory at the server: at most one update per worker.

    Reference: Zhang & Kwok, "Asynchronous Distributed ADMM for Consensus Optimization", 2014,
    section 3 (partial barrier and bounded delay).
    """
    for name, value in (("S", num_reports), ("τ", max_age)):
        check_int("partial_barrier", name, value)
    return PartialBarrier(num_reports, max_age)
