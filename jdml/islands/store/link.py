"""Measures the latency and bandwidth between an island and its store."""

import os
import time
import uuid
from typing import NamedTuple

from jdml.islands.store import TRANSFERS, open_store
from jdml.runtime import storage

_PROBE_SECONDS = 0.25
_LEAST_PROBE, _LARGEST_PROBE = 1 << 14, 1 << 21  # bytes of an object


class Link(NamedTuple):
    """The latency of a small request in seconds, and the bandwidths in bytes per second."""

    latency: float
    up: float
    down: float


def measure_link(path: str | os.PathLike[str], largest: int, timeout: float) -> Link:
    """Writes, reads and removes a few objects of rising size, up to ``largest`` bytes in all.

    Raises:
      OSError: a request has failed, or has taken more than ``timeout`` seconds.
    """
    root = storage.as_path(path)
    while not storage.scheme_of(root) and not root.exists():  # a probe creates no store
        root = root.absolute().parent
    store = open_store(root)
    store.timeout = timeout
    store.get("run.json")  # opens the connection; a store that does not answer gets no object

    def timed(folder: str, size: int) -> tuple[float, float]:
        # New names each time, because some stores limit how often one object is rewritten.
        keys = [f"{folder}/{uuid.uuid4().hex}" for _ in range(TRANSFERS)]
        data, began = os.urandom(size), time.perf_counter()
        store.map(lambda key: store.put(key, data), keys)
        written = time.perf_counter()
        store.map(lambda key: store.get(key, size), keys)
        return written - began, time.perf_counter() - written

    with store.temporary_folder() as folder:
        # The first transfers open more connections.
        size, idle = _LEAST_PROBE, min(timed(folder, 1), timed(folder, 1), key=sum)
        while sum(busy := timed(folder, size)) < sum(idle) + _PROBE_SECONDS:
            if size >= min(_LARGEST_PROBE, largest / TRANSFERS):
                break
            size = min(4 * size, _LARGEST_PROBE)
    # On a fast link t - t0 is mostly noise, so a lower bound keeps the rate from being inflated.
    up, down = (TRANSFERS * size / max(t - t0, t / 4) for t, t0 in zip(busy, idle, strict=True))
    return Link(sum(idle) / 2, up, down)
