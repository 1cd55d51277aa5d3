"""The interface of a parameter server's rule: a pace (synchronization) and an apply (update).

A pace decides when a worker may read the parameters and when updates are applied. An apply computes
the new parameters from updates. Both are frozen dataclasses without state: they get the server's
:class:`Book`, and the state of an apply (a momentum, the workers' last models) is passed as an
argument and returned. Any pace therefore works with any apply, and a server can be saved by saving
its book.
"""

import abc
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from jdml.communicate.pace.members import Members
from jdml.communicate.pace.messages import Arrival
from jdml.communicate.pace.payload import Format, Leaves, empty_like
from jdml.communicate.pace.terms import Terms


@dataclasses.dataclass
class Book:
    """The server's bookkeeping: registered workers, the version, and pending updates.

    Attributes:
      num_workers: Number of workers at the start of the run.
      format: Structure, shapes and dtypes of the parameters.
      members: The registered workers and their clocks.
      version: Number of changes of the parameters so far.
      held: Updates that have arrived but are not applied yet, by a key that the pace chooses.
      counted: By worker, the first version that includes its last update.
      room: Function that returns uninitialized arrays for the next version, with the shapes and
        dtypes of its argument. They can be in shared memory, for readers in other processes.
      terms: What the rule takes, and the penalty of ADMM.
    """

    num_workers: int
    format: Format
    members: Members
    version: int = 0
    held: dict[int, list[Arrival]] = dataclasses.field(default_factory=dict)
    counted: dict[int, int] = dataclasses.field(default_factory=dict)
    room: Callable[[Leaves], Leaves] = empty_like
    terms: Terms = Terms()  # noqa: RUF009


class Pace(abc.ABC):
    """Decides when workers may read, and when updates are applied."""

    def check(self, num_workers: int) -> None:  # noqa: B027
        """Raises ``ValueError`` if this pace does not support this number of workers."""

    @abc.abstractmethod
    def may_read(self, book: Book, worker: int, clock: int, max_staleness: float) -> bool:
        """Whether a worker that has pushed ``clock`` updates may read the current parameters."""

    def turn(self, book: Book) -> int:
        """A number that changes whenever a waiting worker may have become allowed to read."""
        return book.version

    @abc.abstractmethod
    def hold(self, book: Book, arrival: Arrival) -> bool:
        """Stores an update in ``book.held``, or returns ``False`` to reject it."""

    @abc.abstractmethod
    def due(self, book: Book) -> Sequence[Arrival]:
        """Removes and returns the updates that form the next version; empty if none are due."""


class Apply(abc.ABC):
    """Computes new parameters from updates."""

    needs_base: ClassVar[bool] = False
    """Whether it needs the parameters on which an update was computed (one copy per worker)."""

    def check(self, num_workers: int) -> None:  # noqa: B027
        """Raises ``ValueError`` if it does not support this number of workers."""

    def check_worker(self, worker: int, num_workers: int) -> None:  # noqa: B027
        """Raises ``ValueError`` if it does not support a worker with this number."""

    def terms(self, leaves: Leaves) -> Terms:
        """What workers must push for parameters like ``leaves``; by default anything."""
        return Terms()

    def init(self, leaves: Leaves, book: Book) -> Any:
        """The initial state: a pytree of arrays and numbers."""
        return ()

    def resized(self, state: Any, leaves: Leaves, num_workers: int) -> Any:
        """Converts the state for a server that continues with another number of workers."""
        return state

    @abc.abstractmethod
    def __call__(
        self, leaves: Leaves, state: Any, batch: Sequence[Arrival], book: Book
    ) -> tuple[Leaves, Any]:
        """Returns new parameters and a new state, without changing the arguments."""


@dataclasses.dataclass(frozen=True)
class Rule:
    """The rule of a server: a pace and an apply."""

    pace: Pace
    apply: Apply

    def __post_init__(self) -> None:
        if not isinstance(self.pace, Pace) or not isinstance(self.apply, Apply):
            raise ValueError(
                f"Rule({self.pace!r}, {self.apply!r}): expected a pace such as "
                "stale_synchronous(3) and an apply such as average()."
            )

    def check(self, num_workers: int) -> None:
        """Raises ``ValueError`` if it does not support this number of workers."""
        self.pace.check(num_workers)
        self.apply.check(num_workers)
