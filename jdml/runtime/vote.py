"""Checks whether all processes have the same value, by comparing an 8-byte digest (a "vote").

A vote is normally one all-reduce on the devices, which avoids the coordinator, a single server. But
devices run their programs in order. A host that needs the result before it dispatches the next step
would have to wait for the previous step, and the accelerators would then idle while waiting for the
host. Such an urgent vote goes through the coordinator instead, while the devices compute.

Processes that vote on different things do not hang, because every all-reduce is the same program.
They find out what differs through :mod:`jdml.runtime.messages`.
"""

import functools
import hashlib
from collections.abc import Callable
from typing import Any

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


def vote(value: Any, what: str, is_urgent: bool = False) -> Callable[[], bool]:
    """Starts a vote, and returns a function that waits for it and reports whether all agree.

    Args:
      value: Plain data, which is compared by a digest of its ``repr``.
      what: What the processes are doing, which is compared too.
      is_urgent: Whether the next program for the devices needs the answer; equal in all processes.
    """
    digest = _digest((what, value))
    if is_urgent and host_runs_ahead() and jax.process_count() <= MAX_ON_COORDINATOR:
        digests = all_gather(digest.hex(), what)
        return lambda: len(set(digests)) == 1
    everyone = (tuple(range(jax.process_count())),)
    _all_reduce(everyone)  # its first call sends a message, which is counted before the program
    order.count_step(what)
    # Count the bytes for an all-reduce of the digest and its complement: 2 (K-1)/K times their
    # size, for K devices. This uses a formula, because the code that inspects compiled programs is
    # in a higher layer.
    sent_bytes.add(4 * len(digest) * (jax.device_count() - 1) // jax.device_count())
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


def _digest(value: Any) -> bytes:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).digest()


def _vote_on_devices(digest: bytes, groups: ProcessGroups) -> Callable[[], bool]:
    # Since max(~x) == ~min(x), one max-reduction yields both the maximum and the minimum. All
    # digests are equal if and only if both match the local digest.
    local = np.frombuffer(digest, "u4")
    words = np.concatenate([local, ~local])[None, None]
    sharding, maximum = _all_reduce(groups)
    with jax.set_mesh(None):  # the caller's mesh may have other devices or axis types
        shape = (*sharding.mesh.axis_sizes, words.size)
        result = maximum(jax.make_array_from_callback(shape, sharding, lambda _: words))
    if not host_runs_ahead():
        result.block_until_ready()
    return lambda: np.array_equal(result.addressable_data(0), words[0])


@functools.cache
def _all_reduce(groups: ProcessGroups) -> tuple[NamedSharding, Callable[[jax.Array], jax.Array]]:
    """Returns the input sharding and the compiled program for a maximum within each group."""
    devices = [[x for x in jax.devices() if x.process_index in group] for group in groups]
    mesh = Mesh(np.array(devices), ("groups", "devices"))
    sharding = NamedSharding(mesh, P("groups", "devices"))
    jitted = jax.jit(lambda x: x.max(axis=1), out_shardings=NamedSharding(mesh, P("groups")))
    words = jax.ShapeDtypeStruct((*mesh.axis_sizes, 4), np.uint32, sharding=sharding)
    with jax.set_mesh(None):
        compiled = jitted.lower(words).compile()
    # On CPU, the job fails if a process reaches the first collective 30 s after the others.
    all_gather(None, "its first batch")
    return sharding, compiled
