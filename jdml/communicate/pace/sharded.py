"""A parameter server that is sharded over several servers, with equal bytes per shard.

A *share* lists the slices of leaves that one server holds, and a ``Parcel`` is an encoded message.
"""

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.communicate.pace.messages import Ack, MemberInfo, Registration, Snapshot, Traffic
from jdml.communicate.pace.payload import Format, Leaves, Parcel, UpdateEncoder, read_only
from jdml.communicate.pace.rules.base import Rule
from jdml.communicate.pace.server import Server
from jdml.communicate.pace.terms import Terms


class LeafSlice(NamedTuple):
    """The elements ``start`` to ``stop - 1`` of a leaf, in row-major order."""

    leaf: int
    start: int
    stop: int


def equal_shares(leaves: Sequence[np.ndarray], num_shares: int) -> list[list[LeafSlice]]:
    """Splits the elements of all leaves, in order, into shards of equal size in bytes."""
    offsets = np.cumsum([0] + [x.nbytes for x in leaves])
    boundaries = [int(offsets[-1]) * k // num_shares for k in range(num_shares + 1)]
    shares: list[list[LeafSlice]] = []
    for low, high in itertools.pairwise(boundaries):
        share = []
        for i, x in enumerate(leaves):
            # Convert both byte boundaries to element indices of this leaf, rounded up and clipped
            # to [0, x.size].
            start, stop = (
                min(max(-(-(byte - int(offsets[i])) // x.itemsize), 0), x.size)
                for byte in (low, high)
            )
            if start < stop:
                share.append(LeafSlice(i, start, stop))
        shares.append(share)
    return shares


class ShardedSnapshot(NamedTuple):
    """Snapshots of all servers.

    Attributes:
      version: The version of each server; pass it to ``push`` as ``base_version``.
      min_clock: The smallest ``min_clock`` of all servers.
      shards: The snapshot of each server.
      server: The :class:`ShardedServer`.
    """

    version: tuple[int, ...]
    min_clock: int
    shards: tuple[Snapshot, ...]
    server: ShardedServer

    @property
    def parcel(self) -> Parcel:
        return _joined([s.parcel for s in self.shards])

    @property
    def params(self) -> PyTree:
        return self.server.join([s.leaves for s in self.shards])


class ShardedServer:
    """Several servers with the methods of a single :class:`Server`.

    Each server has its own version and lock, and every push and pull involves all servers. With the
    synchronous pace the result is bit-identical to that of a single server. With other paces, a
    pull may include an update in one server that another server has not applied yet; the pace
    limits this for each server. Rules get flat slices of leaves and must be elementwise. All rules
    of this package are, except for proximal operators with a mask.

    Args:
      params: Pytree of arrays: the initial parameters.
      rule: As for :class:`Server`.
      num_workers: As for :class:`Server`.
      num_servers: Number of servers, from 1 to the number of elements.
      options: Further arguments of each :class:`Server`.

    Raises:
      ValueError: as for :class:`Server`, or there are more servers than elements.
    """

    def __init__(
        self, params: PyTree, rule: Rule, num_workers: int, num_servers: int, **options: Any
    ) -> None:
        self.format = Format(params, None)
        leaves = self.format.leaves(params, "params")
        self.shares = equal_shares(leaves, num_servers)
        if not all(self.shares):
            raise ValueError(
                f"ShardedServer(num_servers={num_servers}): the parameters have only "
                f"{sum(x.size for x in leaves)} elements, so some servers would have none; use "
                "fewer servers."
            )
        self.servers = [
            self._server(number, tree, rule, num_workers, **options)
            for number, tree in enumerate(self.split(leaves))
        ]
        self.num_workers, self.now = num_workers, self.servers[0].now

    def _server(self, number: int, *args: Any, **options: Any) -> Server:
        """Creates server ``number``."""
        return Server(*args, **options)

    def _each(self, call: Callable[..., Any], *args: Iterable[Any]) -> list[Any]:
        """Calls a function for every server, in order, each with its own arguments."""
        return [call(*each) for each in zip(self.servers, *args, strict=True)]

    def split(self, leaves: Leaves) -> list[dict[str, np.ndarray]]:
        """Splits leaves into each server's slices, by name, without a copy."""
        flat = [x.reshape(-1) for x in leaves]
        return [
            {self._name(i, p): flat[p.leaf][p.start : p.stop] for i, p in enumerate(share)}
            for share in self.shares
        ]

    def join(self, shards: Sequence[Leaves]) -> PyTree:
        """The inverse of :meth:`split`: combines the servers' slices into a pytree."""
        parts: list[list[np.ndarray]] = [[] for _ in self.format.shapes]
        for share, leaves in zip(self.shares, shards, strict=True):
            for piece, x in zip(share, leaves, strict=True):
                parts[piece.leaf].append(x)
        whole = []
        for pieces, shape, dtype in zip(parts, self.format.shapes, self.format.dtypes, strict=True):
            x = pieces[0] if len(pieces) == 1 else np.concatenate(pieces or [np.zeros(0, dtype)])
            whole.append(read_only(x.reshape(shape)))
        return self.format.tree(tuple(whole))

    def _name(self, number: int, piece: LeafSlice) -> str:
        # The name begins with the number, so that sorted dict keys keep the order of the slices.
        return f"{number:06d} {self.format.paths[piece.leaf]}[{piece.start}:{piece.stop}]"

    # The methods of Server.

    def agree(self, worker: int, offer: Terms) -> Terms:
        return self._each(lambda s: s.agree(worker, offer))[0]

    def register(self, worker: int, incarnation: int = 0) -> Registration:
        """Registers a worker at all servers, and sets its clock (push count) to their maximum.

        The clocks can differ if the worker died after its push had reached only some servers.
        """
        answers = self._each(lambda s: s.register(worker, incarnation))
        clock = max(a.clock for a in answers)
        for s, answer in zip(self.servers, answers, strict=True):
            if answer.clock < clock:
                s.skip_to(worker, incarnation, clock)
        return Registration(clock, min(a.version for a in answers))

    def resume(self, worker: int) -> tuple[int, int] | None:
        """As ``Server.resume``; returns ``None`` if the servers have different answers."""
        answers = {s.resume(worker) for s in self.servers}
        return answers.pop() if len(answers) == 1 else None

    def heartbeat(self, worker: int, incarnation: int) -> None:
        self._each(lambda s: s.heartbeat(worker, incarnation))

    def members(self) -> dict[int, MemberInfo]:
        """The workers that are members of every server."""
        first, *others = (s.members() for s in self.servers)
        return {w: m for w, m in first.items() if all(w in other for other in others)}

    def evict(self, worker: int, why: str = "evicted") -> None:
        for s in self.servers:
            s.evict(worker, why)

    def expire(self) -> list[int]:
        """Evicts members from all servers if their lease has expired at one of them."""
        late = sorted(set().union(*(s.expire() for s in self.servers)))
        for worker in late:
            self.evict(worker, f"it made no call for longer than the lease of {self.lease:g}")
        return late

    def close(self, why: str = "the run is over") -> None:
        for s in self.servers:
            s.close(why)

    @property
    def lease(self) -> float:
        return self.servers[0].lease

    @property
    def version(self) -> int:
        """The lowest version of all servers."""
        return min(s.version for s in self.servers)

    @property
    def min_clock(self) -> int:
        return min(s.min_clock for s in self.servers)

    @property
    def progress(self) -> int:
        return sum(s.progress for s in self.servers)

    @property
    def params(self) -> PyTree:
        return self.join([tuple(jax.tree.leaves(s.params)) for s in self.servers])

    @property
    def traffic(self) -> Traffic:
        """Total bytes of all servers; a message to all servers counts as one message."""
        each = [s.traffic for s in self.servers]
        return Traffic(
            max(t.pushes for t in each),
            sum(t.pushed_bytes for t in each),
            max(t.pulls for t in each),
            sum(t.pulled_bytes for t in each),
        )

    def last_incarnation(self, worker: int) -> int:
        return max(s.last_incarnation(worker) for s in self.servers)

    def clock(self, worker: int) -> int:
        return min(s.clock(worker) for s in self.servers)

    def try_pull(self, worker: int, max_staleness: float | None = None, **at: Any) -> Any:
        """As ``Server.try_pull``; returns ``None`` if the worker must wait at any server."""
        shards = []
        for s in self.servers:
            shard = s.try_pull(worker, max_staleness, **at)
            if shard is None:
                return None
            shards.append(shard)
        return self._combine_snapshots(shards)

    def pull(
        self,
        worker: int,
        max_staleness: float | None = None,
        timeout: float | None = None,
        **at: Any,
    ) -> ShardedSnapshot:
        """As ``Server.pull``; ``timeout`` applies to each server separately."""
        return self._combine_snapshots(
            self._each(lambda s: s.pull(worker, max_staleness, timeout, **at))
        )

    def _combine_snapshots(self, shards: Sequence[Snapshot]) -> ShardedSnapshot:
        return ShardedSnapshot(
            tuple(s.version for s in shards), min(s.min_clock for s in shards), tuple(shards), self
        )

    def sender(self, worker: int) -> ShardedEncoder:
        return ShardedEncoder(self, [s.sender(worker) for s in self.servers])

    def push(
        self,
        worker: int,
        incarnation: int,
        seq: int,
        update: PyTree,
        base_version: tuple[int, ...],
    ) -> Ack:
        """Pushes an update to all servers; it is accepted if all servers accept it.

        Repeat the call if a server fails; servers that have the update already ignore it.
        """
        if not isinstance(update, Parcel):
            parts: Sequence[Any] = self.split(self.format.leaves(update, "push"))
        else:
            parts = update.content
        acks = self._each(
            lambda s, part, version: s.push(worker, incarnation, seq, part, version),
            parts,
            base_version,
        )
        return Ack(
            min(a.version for a in acks),
            all(a.accepted for a in acks),
            all(a.duplicate for a in acks),
        )

    def snapshot(self) -> list[dict[str, Any]]:
        """A snapshot of each server, one after the other.

        They are only consistent with each other if no worker pushes in the meantime.
        """
        return [s.snapshot() for s in self.servers]

    def restore(self, state: Sequence[dict[str, Any]]) -> None:
        num_saved = 1 if isinstance(state, dict) else len(state)
        if num_saved != len(self.servers) or isinstance(state, dict):
            raise ValueError(
                f"restore: the state was saved by {num_saved} server(s), but there are "
                f"{len(self.servers)}; use as many as were saved."
            )
        for s, own in zip(self.servers, state, strict=True):
            s.restore(own)


class ShardedEncoder:
    """Encodes a worker's updates for each server."""

    def __init__(self, server: ShardedServer, senders: Sequence[UpdateEncoder]) -> None:
        self._server, self._senders = server, senders

    @property
    def residual(self) -> Leaves | None:
        """The residual of error feedback, laid out like the parameters."""
        residuals = [send.residual for send in self._senders]
        if all(r is None for r in residuals):
            return None
        return tuple(jax.tree.leaves(self._server.join([r for r in residuals if r is not None])))

    @residual.setter
    def residual(self, residual: Leaves | None) -> None:
        parts = [None] * len(self._senders) if residual is None else self._server.split(residual)
        for send, part in zip(self._senders, parts, strict=True):
            send.residual = None if part is None else tuple(jax.tree.leaves(part))

    def __call__(self, update: PyTree, seq: int) -> Parcel:
        parts = self._server.split(self._server.format.leaves(update, "push"))
        return _joined([send(part, seq) for send, part in zip(self._senders, parts, strict=True)])


def _joined(parcels: Sequence[Parcel]) -> Parcel:
    return Parcel(tuple(parcels), sum(p.nbytes for p in parcels))


AnyServer = Server | ShardedServer
