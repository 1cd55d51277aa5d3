"""JAX's all-to-all and all-gather along dim 0, in a form that does not leave Gloo's links idle.

:mod:`jdml.communicate.gloo` explains why. On other platforms, within one process and for short
messages, these functions call JAX's collectives.
"""

import jax
import jax.numpy as jnp
import numpy as np

from jdml.communicate.collectives.equal import claim_equal
from jdml.communicate.gloo import cycles, swap, worth_duplex
from jdml.communicate.permute import Axis, permute
from jdml.communicate.wire import mark_varying


def scatter_rows(rows: jax.Array, axis: Axis) -> jax.Array:
    """Sends row k of ``[num_workers, ...]`` to worker k; returns the rows by their senders."""
    num_workers, me = jax.lax.axis_size(axis), jax.lax.axis_index(axis)
    if len(rows) == num_workers == 2 and worth_duplex(rows, 2):
        received = swap(jax.lax.dynamic_slice_in_dim(rows, 1 - me, 1), axis)
        return jax.lax.dynamic_update_slice_in_dim(mark_varying(rows, axis), received, 1 - me, 0)
    num_parts = 2 - num_workers % 2
    if (
        len(rows) == num_workers > 2
        and rows.size % (num_workers * num_parts) == 0
        and worth_duplex(rows, num_workers, round_trips=num_parts * (num_workers - 1) - 1)
    ):
        parts = mark_varying(rows, axis).reshape(num_workers * num_parts, -1)
        return _along_cycles(parts, axis).reshape(rows.shape)
    return jax.lax.all_to_all(rows, axis, 0, 0, tiled=True)


def gather_rows(rows: jax.Array, axis: Axis) -> jax.Array:
    """Concatenates the workers' rows; the result is replicated in JAX's types."""

    def by_jax(rows: jax.Array) -> jax.Array:
        return jax.lax.all_gather(rows, axis, tiled=True, to="invarying")

    # Gloo's all-gather is a ring, in which more than two workers do not send to each other.
    if jax.lax.axis_size(axis) != 2 or not worth_duplex(rows):
        return by_jax(rows)

    @jax.custom_jvp
    def by_swap(own: jax.Array) -> jax.Array:
        other, first = swap(own, axis), jax.lax.axis_index(axis) == 0
        both = jnp.concatenate([jnp.where(first, own, other), jnp.where(first, other, own)])
        return claim_equal(both, axis)

    by_swap.defjvp(lambda primals, tangents: (by_swap(*primals), by_jax(*tangents)))
    return by_swap(mark_varying(rows, axis))


def _along_cycles(parts: jax.Array, axis: Axis) -> jax.Array:
    """An all-to-all with one permutation for each part that a worker sends.

    ``parts`` has the same number of consecutive rows for each receiver.
    """
    num_workers, me = jax.lax.axis_size(axis), jax.lax.axis_index(axis)
    workers, num_parts = np.arange(num_workers), len(parts) // num_workers
    num_sent = np.zeros((num_workers, num_workers), int)
    result = parts
    for receivers in cycles(num_workers):
        part, senders = num_sent[workers, receivers], np.argsort(receivers)
        num_sent[workers, receivers] += 1
        read = jnp.asarray(num_parts * receivers + part, jnp.int32)[me]
        write = jnp.asarray(num_parts * senders + part[senders], jnp.int32)[me]
        pairs = list(enumerate(receivers.tolist()))
        received = permute(jax.lax.dynamic_slice_in_dim(parts, read, 1), axis, pairs)
        result = jax.lax.dynamic_update_slice_in_dim(result, received, write, 0)
    return result
