"""Reads and replaces the array inside a ``jax.Ref``, and removes Refs from a jaxpr."""

from typing import Any

import jax
from jax.extend.core import Jaxpr


def get_array(ref: Any) -> jax.Array:
    """Returns the array of a Ref. Outside of a trace this is the Ref's own memory, not a copy."""
    return ref[...] if isinstance(ref, jax.core.Tracer) else ref._refs._buf


def set_array(ref: Any, array: jax.Array) -> None:
    """Makes ``array`` the memory of a Ref. Unlike a write, this also changes its sharding."""
    ref._aval = ref._refs._aval = _get_ref_type(array)
    ref._refs._buf = array


def make_ref(array: jax.Array) -> Any:
    """Works like ``jax.new_ref``, but takes over the array instead of copying it."""
    from jax._src.core import ArrayRefImpl

    aval = _get_ref_type(array)
    return jax.Ref(aval, ArrayRefImpl(aval, array))


def _get_ref_type(array: jax.Array) -> Any:
    aval = jax.typeof(array)
    is_on_device = aval.memory_space == jax.memory.Space.Device
    return jax.ref.AbstractRef(aval, memory_space=None if is_on_device else aval.memory_space)


def discharge_refs(jaxpr: Jaxpr) -> Jaxpr:
    """Returns the jaxpr on arrays. The final value of each Ref argument is a further result."""
    from jax._src.state.discharge import discharge_state

    return discharge_state(jaxpr)
