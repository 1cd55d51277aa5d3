"""The order of the processes' examples in a global array.

An *order* divides the batch dim into equal blocks, and gives the rank of the process that passed
each block. Two processes whose devices alternate in the mesh have these orders:

- *device order*, ``(0, 1, 0, 1)``: every example is on a device of its own process;
- *process order*, ``(0, 1)``: the batches are concatenated, as a single device would get them.

A process's own examples always keep their sequence. Everything here follows from the mesh, so all
processes find the same orders without communication.
"""

import functools
import itertools
import math
import weakref
from collections.abc import Sequence

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding

from jdml._typing import PyTree
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes

Order = tuple[int, ...]
"""The rank for each block. The blocks are as large as possible, so equal orders compare equal."""


@functools.cache
def find_device_order(mesh: Mesh, axes: tuple[str, ...]) -> Order | None:
    """Returns the order of a dim that is sharded over ``axes``, if no example leaves its process.

    Returns None if processes share a shard, or hold different numbers of them.
    """
    ranks = np.vectorize(lambda device: device.process_index)(mesh.devices)
    positions = [mesh.axis_names.index(axis) for axis in axes]
    ranks = np.moveaxis(ranks, positions, range(len(axes)))
    ranks_by_shard = ranks.reshape(count_shards(axes, mesh), -1)
    owners = ranks_by_shard[:, 0]
    is_shared = (ranks_by_shard != owners[:, None]).any()
    if is_shared or np.ptp(np.bincount(owners)):
        return None
    return _join_blocks(owners.tolist())


@functools.cache
def sort_within_workers(order: Order, num_workers: int) -> Order:
    """Puts the examples of each worker in process order; one worker gives the process order.

    For two workers, ``(0, 1, 0, 1, 2, 3, 2, 3)`` becomes ``(0, 1, 2, 3)``, and ``(0, 1, 0, 1)``
    stays as it is.
    """
    ranks = np.repeat(order, num_workers).reshape(num_workers, -1)
    return _join_blocks(np.sort(ranks).ravel().tolist())


def _join_blocks(ranks: Sequence[int]) -> Order:
    run_lengths = [len(list(run)) for _, run in itertools.groupby(ranks)]
    return tuple(ranks[:: math.gcd(*run_lengths)])


def find_sources(old: Order, new: Order, num_blocks: int) -> np.ndarray:
    """Returns, for each of ``num_blocks`` blocks in the new order, its position in the old one."""
    old_positions = np.argsort(np.repeat(old, num_blocks // len(old)), kind="stable")
    new_positions = np.argsort(np.repeat(new, num_blocks // len(new)), kind="stable")
    sources = np.empty(num_blocks, int)
    sources[new_positions] = old_positions
    return sources


def reorder(x: jax.Array, dim: int, old: Order, new: Order, sharding: NamedSharding) -> jax.Array:
    """Changes the order of the examples along ``dim``; call it inside ``jit``.

    ``sharding`` is that of ``x``. If the orders differ by whole shards, each device sends its shard
    at most once. Otherwise XLA gathers the array.
    """
    mesh = sharding.mesh
    axes = entry_to_axes(sharding.spec[dim]) if dim < len(sharding.spec) else ()
    num_shards = count_shards(axes, mesh)
    if num_shards % len(old) or num_shards % len(new):
        return x.take(find_sources(old, new, x.shape[dim]), dim)
    # ppermute numbers the devices by the mesh's order of the axes, and a spec by its own order.
    mesh_axes = tuple(axis for axis in mesh.axis_names if axis in axes)
    numbers = np.arange(num_shards).reshape([mesh.shape[axis] for axis in mesh_axes])
    device_of_shard = numbers.transpose([mesh_axes.index(axis) for axis in axes]).ravel()
    senders = device_of_shard[find_sources(old, new, num_shards)]
    pairs = list(zip(senders.tolist(), device_of_shard.tolist(), strict=True))
    spec = sharding.spec
    send = functools.partial(jax.lax.ppermute, axis_name=mesh_axes, perm=pairs)
    return jax.shard_map(send, mesh=mesh, in_specs=spec, out_specs=spec)(x)


class KnownOrders:
    """The orders of the global arrays that jdml has returned, so that a step can pair them.

    Attributes:
      in_use: Every order that such an array has had. An array that was computed from one of them is
        unknown, and may have any of these.
    """

    def __init__(self) -> None:
        self.in_use: set[Order] = set()
        self._by_id: dict[int, Order] = {}
        self._state_by_id = weakref.WeakValueDictionary[int, jax.Array]()

    def add(self, array: jax.Array, order: Order) -> None:
        """Remembers the order for as long as the array exists."""
        self.in_use.add(order)
        if id(array) not in self._by_id:
            weakref.finalize(array, self._by_id.pop, id(array))
        self._by_id[id(array)] = order

    def get(self, array: jax.Array) -> Order | None:
        """Returns the array's order, or None if it is unknown."""
        return self._by_id.get(id(array))

    def add_state(self, state: PyTree) -> None:
        """Remembers a new or restored state, whose carries have the order of their step."""
        if jax.process_count() == 1:
            return
        for leaf in jax.tree.leaves(state):
            if isinstance(leaf, jax.Array):
                self._state_by_id[id(leaf)] = leaf

    def is_state(self, array: jax.Array) -> bool:
        """Checks whether :meth:`add_state` has got this array."""
        return id(array) in self._state_by_id


known_orders = KnownOrders()
"""One record for all steps of this process, because arrays pass between them."""
