"""Calls a jitted function, and counts what its compiled program sends to other processes."""

import weakref
from collections.abc import Hashable
from typing import Any

import jax
from jax.sharding import Mesh

from jdml.runtime import sent_bytes
from jdml.sharding.host_arrays import axes_across_processes
from jdml.sharding.programs.collectives import bytes_per_axis, collectives

_BYTES_CACHE: weakref.WeakKeyDictionary[Any, dict[Hashable, int]] = weakref.WeakKeyDictionary()
"""The bytes of each function, by its arguments."""


def call_and_count_bytes(jitted: Any, mesh: Mesh, *args: Any) -> Any:
    """``jitted(*args)``; its bytes go to :mod:`jdml.runtime.sent_bytes`.

    Arguments that are no arrays must be hashable. The call reuses the program that is read.
    """
    leaves, structure = jax.tree.flatten(args)
    is_traced = any(isinstance(x, jax.core.Tracer) for x in leaves)
    if jax.process_count() > 1 and not is_traced and (across := axes_across_processes(mesh)):
        known, key = _BYTES_CACHE.setdefault(jitted, {}), (structure, *map(_signature, leaves))
        if key not in known:
            listed = collectives(jitted.lower(*args).compile(), mesh)
            crossing = [x for x in listed if set(across) & set(x.axes or ())]
            known[key] = sum(bytes_per_axis(crossing, unknown_count=1).values())
        sent_bytes.add(known[key])
    return jitted(*args)


def _signature(x: Any) -> Hashable:
    return (x.shape, x.dtype, getattr(x, "sharding", None)) if hasattr(x, "dtype") else x
