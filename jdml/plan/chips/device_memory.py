"""How much memory a run may use on each of the attached devices."""

import collections
import contextlib
import gc
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.experimental import multihost_utils

from jdml.plan.chips.hardware import JAX_MEMORY_FRACTION, find_chip
from jdml.sharding.host_copy import uses_device_memory

MARGIN = 0.1
"""The share of an accelerator's memory that a plan leaves free: for the workspaces of cuDNN and
cuBLAS, for kernels that autotuning chooses, and for gaps between the allocator's blocks."""

_COMPILER_RESERVE_BYTES = 200_000_000
"""What the compiler and its threads will yet take of a ``ulimit``. The unused half of the memory
cannot serve for that, because a step may begin before the one before it has freed its arrays."""


class MemoryBudget(NamedTuple):
    """Bytes of one device.

    Attributes:
      limit: What its allocator can give.
      usable: What a run should plan to fill.
    """

    limit: float
    usable: float


def get_memory_budget(devices: Sequence[Any], gigabytes: float | None = None) -> MemoryBudget:
    """The memory of each of these devices, or what ``--mesh.memory`` gives; all processes ask."""
    limit = _get_device_memory(devices)
    if gigabytes:
        return MemoryBudget(max(limit, gigabytes * 1e9), gigabytes * 1e9)
    # A CPU shares its memory with the data and with other programs.
    return MemoryBudget(limit, limit * (0.5 if devices[0].platform == "cpu" else 1 - MARGIN))


def count_other_array_bytes(
    devices: Sequence[Any], excluded: Sequence[Any], min_bytes: float
) -> float:
    """The bytes of all arrays but ``own`` on the fullest device, or 0 if they are below ``least``.

    All processes ask.
    """
    attached = set(devices) & set(jax.local_devices())
    totals = collections.Counter[Any]()
    if attached and sum(x.nbytes for x in jax.live_arrays()) >= min_bytes:
        gc.collect()  # a model that nothing refers to may still wait in a cycle
        ours = _get_buffer_sizes(excluded)
        for (device, address), size in _get_buffer_sizes(jax.live_arrays()).items():
            if device in attached and (device, address) not in ours:
                totals[device] += size
    most = max_over_processes(max(totals.values(), default=0))
    return most if most >= min_bytes else 0


def _get_buffer_sizes(arrays: Iterable[Any]) -> dict[tuple[Any, int], int]:
    """The bytes by device and address, because several arrays can share a buffer."""
    return {
        (shard.device, shard.data.unsafe_buffer_pointer()): shard.data.nbytes
        for x in arrays
        if uses_device_memory(x) and not x.is_deleted()
        for shard in x.addressable_shards
    }


def max_over_processes(size: float) -> float:
    """The largest of all processes' numbers of bytes, so that they decide alike."""
    if jax.process_count() == 1:
        return size
    return float(multihost_utils.process_allgather(np.float32(size)).max())


def _get_device_memory(devices: Sequence[Any]) -> float:
    """Bytes of a device: as it reports, or as in the table; CPUs share the memory of their host."""
    local = [device for device in jax.local_devices() if device in devices]
    stats = local[0].memory_stats() if local else None
    if stats and stats.get("bytes_limit"):
        memory = stats["bytes_limit"]
    elif known := find_chip(devices[0].device_kind):
        # The table has JAX's default share of a GPU (no torus); the commands or users set another.
        share = os.getenv("XLA_PYTHON_CLIENT_MEM_FRACTION") or os.getenv("XLA_CLIENT_MEM_FRACTION")
        memory = known.memory * (
            float(share) / JAX_MEMORY_FRACTION if share and not known.dims else 1
        )
    else:
        memory = host_memory() // max(len(local), 1)
    return -max_over_processes(-memory)  # the smallest device decides


def host_memory() -> int:
    """The host's memory, or less if Linux limits the process: in a container, or by ``ulimit``."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for file in ("memory.max", "memory/memory.limit_in_bytes"):  # cgroups of version 2 and 1
        with contextlib.suppress(OSError, ValueError):  # no such file, or "max"
            limits.append(int(Path("/sys/fs/cgroup", file).read_text("ascii")))
    with contextlib.suppress(OSError):
        text = "".join(Path("/proc/self", x).read_text("utf-8") for x in ("limits", "status"))
        # These limits count all mapped memory, of which JAX's threads have taken much already.
        for name, field in (("address space", "VmSize"), ("data size", "VmData")):
            limit = re.search(rf"^Max {name}\s+(\d+)", text, re.MULTILINE)
            used = re.search(rf"^{field}:\s+(\d+) kB", text, re.MULTILINE)
            if limit and used:
                left = int(limit[1]) - 1024 * int(used[1])
                limits.append(max(left - _COMPILER_RESERVE_BYTES, left // 2, 1))
    return min(limits)
