"""Gives each method in a ``jdml.jit(workers=)`` step the ``Wire`` that it needs to communicate.

A method's *wire* holds the weights' specs, a random key for compression, and the paths of the
gradients that nothing uses, which need not be sent.

The Trainer passes a wire to its Optax chain as an argument. The user's step calls the chain itself,
so its methods get theirs from a context while the step is traced.
"""

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.aggregate.description import MethodUpdate, providing_wire
from jdml.communicate import Wire
from jdml.communicate.wire import OneMessage
from jdml.custom_step.analysis.used_gradients import find_ignored_paths
from jdml.custom_step.workers.mapping import WorkerMapping
from jdml.sharding.constrain import manual_axes
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.origins import find_dependent_results

_ignored_paths = jax.make_user_context(frozenset())
"""A part of JAX's cache keys, because steps that ignore other leaves may share a jitted update."""


@contextlib.contextmanager
def connect_methods(workers: WorkerMapping, leaves: Sequence[Any]) -> Iterator[None]:
    """Provides the wires for one trace of the step, given one worker's flattened arguments."""
    other_axes = tuple(axis for axis in workers.mesh.value.axis_names if axis not in manual_axes())
    ignored = find_ignored_paths(workers.layout.analysis.trace.jaxpr)
    step_counters = [leaves[index] for index in _find_step_counters(workers)]
    call_numbers = itertools.count()

    def make_wire(call: MethodUpdate) -> Wire:
        specs = []
        for path, update in leaves_with_paths(call.updates):
            specs.append((path, workers.find_weight_spec(path, [update.shape])))
        # The key must change in every update, and be equal on all workers.
        seeds = _get_method_counters(call.state) or step_counters or [_hash_updates(call.updates)]
        key = jax.random.key(next(call_numbers))
        for seed in seeds:
            key = jax.random.fold_in(key, seed)
        return Wire(
            key,
            other_axes,
            tuple(specs),
            ignored=ignored,
            one_message=OneMessage(),
            unchecked_axes=(WORKERS,),
        )

    with providing_wire(make_wire), _ignored_paths(ignored):
        yield


def _get_method_counters(state: Any) -> list[jax.Array]:
    """Returns the fields in which a method counts its own updates."""
    counters = []
    for name in ("steps", "rounds"):
        field = getattr(state, name, None)
        if isinstance(field, jax.Array) and not field.shape:
            counters.append(field)
    return counters


def _find_step_counters(workers: WorkerMapping) -> list[int]:
    """Returns the integer scalars that a step changes independently of the workers' data."""
    analysis = workers.layout.analysis
    # With a gradient inside a loop, a count of steps would give all its iterations the same key.
    if any(site.is_in_loop for site in analysis.sites):
        return []
    data = {*workers.split_dims, *analysis.weights}
    is_data = [index in data for index in range(len(analysis.leaves))]
    depends_on_data = find_dependent_results(analysis.trace.jaxpr, is_data)
    counters = []
    for index, result in sorted(analysis.successors.items()):  # an argument, and its new value
        leaf = analysis.leaves[index]
        is_integer_scalar = not leaf.shape and jnp.issubdtype(leaf.dtype, jnp.integer)
        is_changed = result not in analysis.forwarded
        if is_integer_scalar and is_changed and not depends_on_data[result]:
            counters.append(index)
    return counters


def _hash_updates(updates: PyTree) -> jax.Array:
    """Returns a uint32 that depends on all workers' updates, for a state without any counter.

    It costs an all-reduce of four bytes, which is removed unless the method uses its key.
    """
    sums = [jnp.abs(update).sum(dtype=jnp.float32) for update in jax.tree.leaves(updates)]
    bits = jax.lax.bitcast_convert_type(jnp.array(sums, jnp.float32), jnp.uint32)
    return jax.lax.psum(bits.sum(dtype=jnp.uint32), WORKERS)
