"""Checks whether all processes have the same value, by comparing an 8-byte digest (a "vote").

A vote is normally one collective on the devices, which avoids the coordinator, a single server. But
devices run their programs in order. A host that needs the result before it dispatches the next step
would have to wait for the previous step, and the accelerators would then idle while waiting for the
host. Such an urgent vote goes through the coordinator instead, while the devices compute. So does
a vote with an :class:`Attachment`, whose size varies.

Processes that vote on different things do not hang, because every collective is the same program.
They find out what differs through :mod:`jdml.runtime.messages`.
"""

import functools
import hashlib
from collections.abc import Callable
from typing import Any, Protocol

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.runtime import order, sent_bytes
from jdml.runtime.messages import all_gather

MAX_ON_COORDINATOR = 16
"""Jobs with more processes always vote on the devices, as process 0 reads messages one by one."""

ProcessGroups = tuple[tuple[int, ...], ...]
"""The ranks of all processes, partitioned into groups of equal size."""


class Attachment(Protocol):
    """Values that travel with a vote, and so need no message of their own."""

    def write(self) -> Any:
        """Returns this process's JSON-serializable value."""

    def read(self, values: list[Any]) -> None:
        """Takes the values of all processes, in rank order. Only a unanimous vote delivers them."""


def vote(
    value: Any, what: str, is_urgent: bool = False, attachment: Attachment | None = None
) -> Callable[[], bool]:
    """Starts a vote, and returns a function that waits for it and reports whether all agree.

    Args:
      value: Plain data, which is compared by a digest of its ``repr``.
      what: What the processes are doing, which is compared too.
      is_urgent: Whether the next program for the devices needs the answer; equal in all processes.
      attachment: Given in all processes or in none, and only up to ``MAX_ON_COORDINATOR`` of them.
    """
    digest = _digest((what, value))
    if attachment is not None:
        ballots = all_gather([digest.hex(), attachment.write()], what)
        if is_unanimous := len({digest for digest, _ in ballots}) == 1:
            attachment.read([attached for _, attached in ballots])
        return lambda: is_unanimous
    if is_urgent and host_runs_ahead() and jax.process_count() <= MAX_ON_COORDINATOR:
        digests = all_gather(digest.hex(), what)
        return lambda: len(set(digests)) == 1
    everyone = (tuple(range(jax.process_count())),)
    _compile_vote(everyone)  # its first call sends a message, which is counted before the program
    order.count_step(what)
    # Count the bytes for the digest and its complement: with K devices, K-1 times their size in an
    # all-gather, and 2/K of that in an all-reduce. This uses a formula, because the code that
    # inspects compiled programs is in a higher layer.
    gathered = 2 * len(digest) * (jax.device_count() - 1)
    sent_bytes.add(gathered if _gathers_digests() else 2 * gathered // jax.device_count())
    return _vote_on_devices(digest, everyone)


def vote_in_groups(value: Any, groups: ProcessGroups) -> bool:
    """Whether all processes of this one's group have the same value.

    Only the first call for these groups waits for the processes of other groups.
    """
    return len(groups[0]) == 1 or _vote_on_devices(_digest(value), groups)()


def host_runs_ahead() -> bool:
    """Checks whether the host may dispatch a program before the previous one has finished.

    It may not on CPUs, where concurrent programs can starve each other's collectives.
    """
    return jax.default_backend() != "cpu"


def _gathers_digests() -> bool:
    """Whether a vote is an all-gather, for which Gloo needs half the trips of an all-reduce."""
    return jax.default_backend() == "cpu"


def _digest(value: Any) -> bytes:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).digest()


def _vote_on_devices(digest: bytes, groups: ProcessGroups) -> Callable[[], bool]:
    # Since max(~x) == ~min(x), one max-reduction yields both the maximum and the minimum. All
    # digests are equal if and only if both match the local digest. Gathered words are compared
    # with the local ones in the same way.
    local = np.frombuffer(digest, "u4")
    words = np.concatenate([local, ~local])[None, None]
    sharding, program = _compile_vote(groups)
    with jax.set_mesh(None):  # the caller's mesh may have other devices or axis types
        shape = (*sharding.mesh.axis_sizes, words.size)
        result = program(jax.make_array_from_callback(shape, sharding, lambda _: words))
    if not host_runs_ahead():
        result.block_until_ready()
    return lambda: bool((np.asarray(result.addressable_data(0)) == words[0]).all())


@functools.cache
def _compile_vote(groups: ProcessGroups) -> tuple[NamedSharding, Callable[[jax.Array], jax.Array]]:
    """Returns the input sharding, and the program that gathers or reduces within each group."""
    devices = [[x for x in jax.devices() if x.process_index in group] for group in groups]
    mesh = Mesh(np.array(devices), ("groups", "devices"))
    sharding = NamedSharding(mesh, P("groups", "devices"))
    jitted = jax.jit(
        lambda x: x if _gathers_digests() else x.max(axis=1),
        out_shardings=NamedSharding(mesh, P("groups")),
    )
    words = jax.ShapeDtypeStruct((*mesh.axis_sizes, 4), np.uint32, sharding=sharding)
    with jax.set_mesh(None):
        compiled = jitted.lower(words).compile()
    # On CPU, the job fails if a process reaches the first collective 30 s after the others.
    all_gather(None, "its first batch")
    return sharding, compiled
