"""Joins the processes' local batches to one global batch, in process order.

Each process first puts its examples on its own devices. If the processes' devices do not follow
each other in the mesh, as on most TPU slices, one collective permute then moves the shards to their
places. So the mesh keeps the device order that suits its links.

A worker that computes its own loss keeps the examples of its own devices. They are put in process
order only within that worker. :mod:`.example_order` defines the orders.
"""

import functools
import logging
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding

from jdml.runtime.warn import log_once_per_job
from jdml.sharding.batches.samples import make_batch_spec
from jdml.sharding.multihost.arrays import (
    axes_across_processes,
    get_local_indices,
    is_global,
    put_local_shards,
)
from jdml.sharding.multihost.example_order import (
    Order,
    find_device_order,
    known_orders,
    reorder,
    sort_within_workers,
)
from jdml.sharding.multihost.examples import gather_examples
from jdml.sharding.platforms import platform
from jdml.sharding.rules import Axis
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes, get_leaf_shape

_log = logging.getLogger("jdml.sharding")


class BatchLeaf(NamedTuple):
    """An array of a batch, with its path and its batch dim, if it has one."""

    path: str
    array: Any
    dim: int | None


class Route(NamedTuple):
    """The way of a global batch of one size from the processes to the step.

    Attributes:
      local_axes: The mesh axes that shard the batch so that each process holds only its own
        examples. None if the size allows no such sharding, and the examples must be gathered.
      device_order: The order with that sharding.
      order: The order that the step gets.
    """

    local_axes: tuple[str, ...] | None
    device_order: Order
    order: Order


@functools.lru_cache(maxsize=256)
def find_route(mesh: Mesh, batch_axes: tuple[str, ...], size: int, num_losses: int) -> Route:
    """Returns the route of ``size`` examples, which ``num_losses`` losses divide."""
    # An axis such as "model" can span processes without sharding the batch.
    for axes in (batch_axes, axes_across_processes(mesh)):
        device_order = find_device_order(mesh, axes)
        if device_order is None or size % count_shards(axes, mesh):
            continue
        if size % num_losses:  # The step refuses this size, or does not split it.
            return Route(axes, device_order, device_order)
        return Route(axes, device_order, sort_within_workers(device_order, num_losses))
    process_order = tuple(range(jax.process_count()))
    return Route(None, process_order, process_order)


class _Move(NamedTuple):
    """The change of one array's order and sharding."""

    dim: int
    old_order: Order
    new_order: Order
    old_sharding: NamedSharding
    new_sharding: NamedSharding


class BatchJoiner:
    """Places the leaves of one step's batches on its mesh.

    Args:
      caller: The function name that prefixes messages.
      mesh: The mesh of the step, with Auto axes.
      axes: The mesh axes that shard the batch dim.
      num_losses: The number of workers if each computes its own loss, and otherwise 1.

    Attributes:
      position_dims: The shape of a global array → the dim that ``seq`` shards. A planned step sets
        it, so that each device receives only its positions.
    """

    def __init__(self, caller: str, mesh: Mesh, axes: Axis, num_losses: int) -> None:
        self._caller = caller
        self._mesh = mesh
        self._axes = entry_to_axes(axes)
        self._num_losses = num_losses
        self._num_shards = count_shards(axes, mesh)
        self.position_dims: Mapping[tuple[int, ...], int | None] = {}
        # The routes of the latest batch, by the global sizes of its leaves.
        self._routes: dict[int, Route] = {}

    def get_sharding(self, shape: tuple[int, ...], dim: int | None) -> NamedSharding:
        """Returns a sharding of ``dim`` over the batch axes; replicated if it is not divisible."""
        return _make_sharding(shape, self._mesh, dim, self._axes, self.position_dims.get(shape))

    def has_shared_shards(self, leaf: BatchLeaf) -> bool:
        """Checks whether several processes hold the same shard of this array of all examples."""
        assert leaf.dim is not None
        is_replicated = get_leaf_shape(leaf.array)[leaf.dim] % self._num_shards != 0
        return is_replicated or find_device_order(self._mesh, self._axes) is None

    def place(self, leaves: Sequence[BatchLeaf], is_local: bool, is_copy: bool) -> list[jax.Array]:
        """Returns global arrays whose examples are all in the same order.

        Args:
          leaves: The batch.
          is_local: Whether a host array has only this process's examples, instead of all.
          is_copy: Whether the devices may share the memory of NumPy arrays.
        """
        self._routes = {}
        arrays: list[Any] = []
        moves: dict[int, _Move] = {}
        for index, (_, x, dim) in enumerate(leaves):
            if is_global(x):
                arrays.append(x)
            elif dim is None or not is_local:
                arrays.append(self._put(x, dim))
            else:
                array, move = self._put_own_examples(x, dim, is_copy)
                arrays.append(array)
                if move is not None:
                    moves[index] = move
        for index, move in self._match_global_leaves(leaves).items():
            arrays[index] = put_local_shards(arrays[index], move.old_sharding)
            moves[index] = move
        if moves:
            moved = self._move([arrays[index] for index in moves], tuple(moves.values()))
            for index, array in zip(moves, moved, strict=True):
                arrays[index] = array
        return arrays

    def gather(self, leaves: Sequence[BatchLeaf]) -> list[jax.Array]:
        """Joins local batches of unequal sizes in process order, by sending them to all."""
        self._routes = {}
        arrays = []
        for _, x, dim in leaves:
            if not is_global(x):
                x = self._put(x if dim is None else gather_examples(x, dim), dim)
            arrays.append(x)
        return arrays

    def record_results(self, results: Sequence[Any]) -> None:
        """Remembers the order of the per-example results of a step on the latest batch."""
        for size, route in self._routes.items():
            for x in results:
                if is_global(x) and self._has_examples(x.shape, size):
                    known_orders.add(x, route.order)
                    if route.order != route.device_order:
                        _log_moved_examples()

    def _has_examples(self, shape: tuple[int, ...], size: int) -> bool:
        if self._num_losses > 1:  # The result has a leading worker dim.
            return size // self._num_losses in shape[1:]
        return size in shape

    def _find_route(self, size: int) -> Route:
        return find_route(self._mesh, self._axes, size, self._num_losses)

    def _put(self, x: Any, dim: int | None) -> jax.Array:
        return put_local_shards(x, self.get_sharding(get_leaf_shape(x), dim))

    def _put_own_examples(self, x: Any, dim: int, is_copy: bool) -> tuple[jax.Array, _Move | None]:
        """Returns a global array, and the move that it still needs."""
        shape = get_global_shape(get_leaf_shape(x), dim)
        route = self._routes[shape[dim]] = self._find_route(shape[dim])
        if route.local_axes is None:
            return self._put(gather_examples(x, dim), dim), None
        local = target = self.get_sharding(shape, dim)
        if route.local_axes != self._axes:
            local = _make_sharding(shape, self._mesh, dim, route.local_axes, None)
        array = _put_on_own_devices(x, dim, local, is_copy)
        if route.order == route.device_order and local == target:
            return array, None
        return array, _Move(dim, route.device_order, route.order, local, target)

    def _match_global_leaves(self, leaves: Sequence[BatchLeaf]) -> dict[int, _Move]:
        """Returns the moves that give the global leaves the order of the other examples."""
        orders: dict[int, Order | None] = {}
        for index, leaf in enumerate(leaves):
            if leaf.dim is not None and is_global(leaf.array):
                orders[index] = known_orders.get(leaf.array)
        has_local_leaves = bool(self._routes)
        if not has_local_leaves and not any(orders.values()):
            return {}
        moves = {}
        for index, order in orders.items():
            _, x, dim = leaves[index]
            assert dim is not None
            route = self._find_route(x.shape[dim])
            if not has_local_leaves:
                route = self._route_global_batch(route, set(orders.values()))
            self._routes[x.shape[dim]] = route
            if order is None:
                order = self._deduce_order(leaves[index], route)
            if order != route.order and x.shape[dim] % len(order) == 0:
                sharding = self.get_sharding(x.shape, dim)
                moves[index] = _Move(dim, order, route.order, sharding, sharding)
        return moves

    def _route_global_batch(self, usual: Route, orders: set[Order | None]) -> Route:
        """Returns the route of a batch without local leaves, given the orders of its arrays."""
        kept, *others = filter(None, orders)
        # Workers get their own examples back from a step that has sorted them, if all can move.
        returns_examples = self._num_losses > 1 and orders == {tuple(range(jax.process_count()))}
        if others or returns_examples:
            return usual
        # Arrays that agree with each other are the batch as the user has built it.
        if kept == usual.device_order and kept != usual.order:
            _log_kept_device_order()
        return Route(usual.local_axes, kept, kept)

    def _deduce_order(self, leaf: BatchLeaf, route: Route) -> Order:
        """Returns the order of a global array that no step has returned.

        Raises:
          ValueError: its possible orders would pair its rows with different examples.
        """
        path, x, dim = leaf
        assert dim is not None
        if known_orders.is_state(x):
            return route.order
        # It may be computed from other results, or come from make_array_from_process_local_data.
        orders = set(known_orders.in_use)
        if not x.is_fully_replicated:
            orders.add(self._find_route(x.shape[dim]).device_order)
        for order in sorted(orders - {route.order}):
            if x.shape[dim] % len(order) == 0 and self._is_changed_by_move(x, dim, order, route):
                raise ValueError(
                    f"{self._caller}: this mesh does not list the devices by process, so the order "
                    f"of the examples in the global array {path} is unknown. Make it with jdml.jit "
                    "or jdml.sharding.global_batch, or pass each process's own rows in NumPy."
                )
        return route.order

    def _is_changed_by_move(self, x: jax.Array, dim: int, order: Order, route: Route) -> bool:
        """Checks whether the order matters, which it does not in a carry of zeros."""
        sharding = self.get_sharding(x.shape, dim)
        x = put_local_shards(x, sharding)
        (moved,) = self._move([x], (_Move(dim, order, route.order, sharding, sharding),))
        with jax.set_mesh(None):
            return bool((x != moved).any())

    def _move(self, arrays: list[jax.Array], moves: tuple[_Move, ...]) -> list[jax.Array]:
        with jax.set_mesh(None):
            moved = _make_mover(moves)(arrays)
        # On CPUs, programs with collectives must run one at a time.
        return jax.block_until_ready(moved) if platform(self._mesh) == "cpu" else moved


def get_global_shape(local_shape: tuple[int, ...], dim: int) -> tuple[int, ...]:
    """Returns the shape of all processes' arrays, concatenated along ``dim``."""
    shape = list(local_shape)
    shape[dim] *= jax.process_count()
    return tuple(shape)


@functools.lru_cache(maxsize=256)  # This runs for each leaf in every step.
def _make_sharding(
    shape: tuple[int, ...],
    mesh: Mesh,
    dim: int | None,
    axes: tuple[str, ...],
    position_dim: int | None,
) -> NamedSharding:
    return NamedSharding(mesh, make_batch_spec(shape, mesh, dim, axes, position_dim))


def _put_on_own_devices(x: Any, dim: int, sharding: NamedSharding, is_copy: bool) -> jax.Array:
    """Returns a global array in device order, without communication."""
    array = np.asarray(x)
    shape = get_global_shape(array.shape, dim)
    indices = get_local_indices(sharding, shape, dim)

    def get_shard(index: Any) -> np.ndarray:
        start, stop, _ = index[dim].indices(shape[dim])
        # `indices` has the global index of each local example, so this is a local offset.
        first = indices.searchsorted(start)
        data = array[(*index[:dim], slice(first, first + stop - start), *index[dim + 1 :])]
        # The copy lets a loader reuse its buffer while the devices still read the batch.
        return data if is_copy and isinstance(x, np.ndarray) else np.array(data)

    # make_array_from_process_local_data takes several times as long, in every step.
    return jax.make_array_from_callback(shape, sharding, get_shard)


@functools.lru_cache(maxsize=256)
def _make_mover(moves: tuple[_Move, ...]) -> Any:
    """Returns one program that moves all arrays of a batch."""

    def move_examples(arrays: list[jax.Array]) -> list[jax.Array]:
        moved = []
        for x, move in zip(arrays, moves, strict=True):
            if move.old_order != move.new_order:
                x = reorder(x, move.dim, move.old_order, move.new_order, move.old_sharding)
            moved.append(x)
        return moved

    return jax.jit(move_examples, out_shardings=[move.new_sharding for move in moves])


@functools.cache
def _log_moved_examples() -> None:
    log_once_per_job(
        _log,
        "jdml: this mesh does not list the devices by process, so a process's shards of a "
        "per-example result hold other processes' examples. Read such results with "
        "jdml.sharding.to_host, and not from addressable_shards.",
    )


@functools.cache
def _log_kept_device_order() -> None:
    log_once_per_job(
        _log,
        "jdml: this mesh does not list the devices by process, so a batch from global_batch is not "
        "the processes' batches in order. If the loss groups neighboring examples, pass the local "
        "arrays themselves, with host_batch='local'.",
    )
