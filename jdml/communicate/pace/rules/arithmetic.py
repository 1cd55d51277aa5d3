"""NumPy arithmetic with which the parameter server adds updates to its parameters.

Results are new arrays, because workers may still be reading the old ones. Large leaves are divided
among threads, since NumPy releases the interpreter lock while it computes. For 50 MB two cores take
25 ms and one core 60 ms; half of the time is for new memory that the system clears.
"""

import functools
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from jdml.communicate.pace.payload import Leaves, empty_like, read_only

_LARGE = 1 << 20
"""Approximate size in bytes of the chunks into which large leaves are split for threads."""


def moved(leaf: np.ndarray, step: np.ndarray, scale: float = 1.0) -> np.ndarray:
    """Returns ``leaf + scale * step`` in the leaf's dtype, computed in at least f32."""
    out = np.empty_like(leaf)
    _move(leaf, step, out, scale)
    return read_only(out)


def all_moved(
    leaves: Leaves,
    steps: Sequence[np.ndarray],
    scale: float = 1.0,
    room: Callable[[Leaves], Leaves] = empty_like,
) -> Leaves:
    """Returns ``leaf + scale * step`` for every leaf.

    If any leaf is large, ``room(leaves)`` allocates the outputs and several threads fill them.
    """
    if all(x.nbytes < _LARGE for x in leaves):
        return tuple(moved(x, u, scale) for x, u in zip(leaves, steps, strict=True))
    outs = room(leaves)
    in_threads(functools.partial(_move, scale=scale), leaves, steps, outs)
    return tuple(map(read_only, outs))


def in_threads(function: Callable[..., None], *lists: Sequence[np.ndarray]) -> None:
    """Calls an elementwise function on corresponding arrays, in chunks on a thread pool."""
    parts: list[tuple[np.ndarray, ...]] = []
    for arrays in zip(*lists, strict=True):
        first = np.atleast_1d(arrays[0])
        num = max(1, min(len(first), first.nbytes // _LARGE))
        parts += zip(*(np.array_split(np.atleast_1d(x), num) for x in arrays), strict=True)
    list(_threads().map(lambda part: function(*part), parts))


def _move(leaf: np.ndarray, step: np.ndarray, out: np.ndarray, scale: float) -> None:
    if leaf.dtype.itemsize < 4:
        wide = leaf.astype(np.float32) + np.float32(scale) * step.astype(np.float32)
        out[...] = wide.astype(leaf.dtype)
    elif scale == 1:
        np.add(leaf, step, out=out)
    else:
        np.multiply(step, scale, out=out)
        np.add(leaf, out, out=out)


@functools.cache
def _threads() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(min(8, os.cpu_count() or 1), thread_name_prefix="server arithmetic")


def total(many: Sequence[Leaves]) -> Leaves:
    """Sums updates leaf by leaf, in the order given."""
    if len(many) == 1:
        return many[0]
    out = tuple(np.array(x) for x in many[0])
    for leaves in many[1:]:
        for x, y in zip(out, leaves, strict=True):
            np.add(x, y, out=x)
    return out
