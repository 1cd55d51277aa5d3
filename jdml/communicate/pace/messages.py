"""The messages between the parameter server and its workers."""

import dataclasses
from typing import NamedTuple

from jdml._typing import PyTree
from jdml.communicate.pace.payload import Format, Leaves, Parcel


class Registration(NamedTuple):
    """Answer to ``register``: the number of the worker's next push, and the server's version.

    The number of the next push equals the worker's clock, the number of pushes that have arrived
    without a gap.
    """

    clock: int
    version: int


class Ack(NamedTuple):
    """Answer to ``push``.

    Attributes:
      version: The server's version after the push.
      accepted: Whether the update was applied or is held to be applied later; ``False`` if it
        arrived too late.
      duplicate: Whether a push with this ``seq`` had arrived before; it is then ignored.
    """

    version: int
    accepted: bool
    duplicate: bool = False


@dataclasses.dataclass(eq=False, slots=True)
class Snapshot:
    """An immutable copy of the parameters at one version.

    Attributes:
      version: Number of changes of the parameters so far.
      min_clock: The smallest clock of all members; all updates with a lower number are included.
      parcel: The encoded parameters.
    """

    version: int
    min_clock: int
    parcel: Parcel
    format: Format
    _leaves: Leaves | None = None

    @property
    def leaves(self) -> Leaves:
        """The decoded leaves of the parameters, as read-only arrays."""
        if self._leaves is None:
            self._leaves = self.format.decode(self.parcel)
        return self._leaves

    @property
    def params(self) -> PyTree:
        """The decoded parameters, a pytree of read-only arrays."""
        return self.format.tree(self.leaves)


class Arrival(NamedTuple):
    """An update that has arrived, as passed to a rule.

    Attributes:
      worker: Worker id.
      clock: Sequence number of the update, counted from 0 for each worker.
      leaves: The decoded update.
      base_version: The version of the parameters on which it was computed.
      staleness: ``clock`` minus the ``min_clock`` of this version: the number of updates by which
        the worker was ahead of the slowest one.
      base: The parameters of this version, if the rule requires them (``needs_base``).
    """

    worker: int
    clock: int
    leaves: Leaves
    base_version: int
    staleness: int
    base: Leaves | None


class MemberInfo(NamedTuple):
    """A member: its incarnation, its clock, and the time since its last call.

    The time is in the unit of the server's ``now``: real or simulated seconds.
    """

    incarnation: int
    clock: int
    silent: float


class Applied(NamedTuple):
    """An update that was applied to the parameters.

    Attributes:
      worker: Worker id.
      clock: Sequence number of the worker's update.
      version: The first version that includes it.
      delay: Number of changes of the parameters since the worker read them.
      staleness: As in :class:`Arrival`.
    """

    worker: int
    clock: int
    version: int
    delay: int
    staleness: int


class Traffic(NamedTuple):
    """Bytes of the payloads that the server has received and sent.

    Rejected and repeated pushes are included.
    """

    pushes: int = 0
    pushed_bytes: int = 0
    pulls: int = 0
    pulled_bytes: int = 0
