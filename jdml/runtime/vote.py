"""Finds out whether all processes have the same value, by a digest of 8 bytes.

A vote that can be started early is one all-reduce on the devices, in which the coordinator, a
single server, takes no part. But devices run their programs in order. A host that needs the answer
before its next step would wait for the previous one, and the accelerators would then wait for the
host. Such a vote goes through the coordinator, while the devices compute.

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
"""More processes always vote on the devices, because process 0 reads their messages one by one."""

ProcessGroups = tuple[tuple[int, ...], ...]
"""The numbers of all processes, divided into groups of equal size."""


def vote(value: Any, what: str, is_urgent: bool = False) -> Callable[[], bool]:
    """Starts the comparison; the result waits for it, and says whether all values are equal.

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
    # That of an all-reduce of the digest and its complement; reading a compiled program is the
    # business of a higher layer.
    sent_bytes.add(4 * len(digest) * (jax.device_count() - 1) // jax.device_count())
    return _vote_on_devices(digest, everyone)


def vote_in_groups(value: Any, groups: ProcessGroups) -> bool:
    """Whether all processes of this one's group have the same value.

    Only the first call for these groups waits for the processes of other groups.
    """
    return len(groups[0]) == 1 or _vote_on_devices(_digest(value), groups)()


def host_runs_ahead() -> bool:
    """False on CPUs, where programs that run at once can starve each other's collectives."""
    return jax.default_backend() != "cpu"


def _digest(value: Any) -> bytes:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).digest()


def _vote_on_devices(digest: bytes, groups: ProcessGroups) -> Callable[[], bool]:
    # The maximum of the complement is the complement of the minimum.
    own = np.frombuffer(digest, "u4")
    words = np.concatenate([own, ~own])[None, None]
    sharding, maximum = _all_reduce(groups)
    with jax.set_mesh(None):  # the caller's mesh may have other devices or axis types
        shape = (*sharding.mesh.axis_sizes, words.size)
        result = maximum(jax.make_array_from_callback(shape, sharding, lambda _: words))
    if not host_runs_ahead():
        result.block_until_ready()
    return lambda: np.array_equal(result.addressable_data(0), words[0])


@functools.cache
def _all_reduce(groups: ProcessGroups) -> tuple[NamedSharding, Callable[[jax.Array], jax.Array]]:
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
