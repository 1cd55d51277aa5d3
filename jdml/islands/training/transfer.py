"""Copies weights between sharded device arrays and a flat host vector, with bounded memory.

Islands exchange their weights as such vectors. Each process of an island stores one span of a
vector.

The copy proceeds in *batches* (of weights, not of data): several small leaves, or one *box*
(rectangular slice) of a large leaf. One jitted program converts a batch to or from a flat,
replicated f32 array. A box's position is a traced argument, so boxes of one shape share a program.
Arrays may have a leading worker dim.

Every process calls the methods, and copies only the batches that overlap its span of the vector.
Batches are scheduled in *waves* of one per process, so that all copy at the same time.
"""

import collections
import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml.islands.encoding.formats import Floats
from jdml.islands.encoding.layout import Box, FlatVectorMap, Shape, shape_of
from jdml.islands.encoding.vectors import Vector, overlap
from jdml.sharding import no_mesh
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.explicit import with_auto_axes
from jdml.train.step.consensus import mean_over_dim_0

Batch = list[tuple[int, Box]]
"""Pairs of a leaf's index and a box of that leaf."""

Spans = Sequence[slice] | None
"""Only batches that touch these elements are copied; None stands for all."""

BATCH = 1 << 22
"""The most elements of a batch: 16 MB."""

# Smaller batches would match the requested spans more closely, but need more compilations.
_MIN_BATCH = 1 << 18


@dataclasses.dataclass
class Transfer:
    """Copies weights from devices to a vector (``read``), and back (``move``).

    Attributes:
      layout: The shape of each leaf of the weights, and its position in the vector.
      mesh: The mesh of the device arrays.
      spans: The range of the vector that each process stores, by process index.
    """

    layout: FlatVectorMap
    mesh: Mesh
    spans: Sequence[slice]

    def read(self, arrays: Sequence[Any], into: Vector | None, only: Spans = None) -> None:
        """Writes the arrays, or their means over the workers, into the vector.

        A process that passes ``into=None`` only takes part in the collectives.

        Raises:
          OSError: the vector cannot be written; it is raised only after all collectives have run.
        """
        layout, mesh = self.layout, self.mesh
        on_mesh = [
            i
            for i, x in enumerate(arrays)
            if _is_on(mesh, x) and not _is_in_host(x, layout.shapes[i])
        ]
        errors: list[OSError] = []

        def store(arrived: list[tuple[Batch, jax.Array]]) -> None:
            while arrived and into is not None and not errors:
                batch, flat = arrived.pop()
                try:
                    for (i, box), x in zip(
                        batch, _split(np.asarray(flat), _shapes(batch)), strict=True
                    ):
                        layout.write(into, i, x, box)
                except OSError as error:
                    errors.append(error)

        previous_wave: list[tuple[Batch, jax.Array]] = []
        for wave in self._waves(on_mesh, only):
            local = []
            for batch in wave:
                leaves = [_on_auto_axes(arrays[i]) for i, _ in batch]
                program = _reader(mesh, tuple(x.sharding for x in leaves), _shapes(batch))
                flat = program(leaves, _start(batch))
                store(previous_wave)  # while the devices work
                jax.block_until_ready(flat)
                if self._is_local(batch):
                    local.append((batch, flat))
            previous_wave = local
        store(previous_wave)
        if errors:
            raise errors[0]
        if into is None:
            return
        # The other leaves are in the host's memory, or on other devices, and need no program.
        for i in sorted(set(range(len(arrays))) - set(on_mesh)):
            x, shape = arrays[i], layout.shapes[i]
            x = np.asarray(x).reshape(shape) if _is_in_host(x, shape) else x
            for box in self._boxes[i]:
                if self._touches([(i, box)], only) and self._is_local([(i, box)]):
                    layout.write(into, i, np.asarray(x[box]), box)

    def move(
        self,
        copies: Mapping[int, list[jax.Array]],
        vectors: Sequence[Vector],
        reset: bool,
        only: Spans = None,
    ) -> dict[int, list[jax.Array]]:
        """Adds a vector to arrays, or replaces their elements; the arrays are donated.

        Args:
          copies: A map from a leaf's index to the arrays that each hold a copy of that leaf. The
            vector's values are rounded to the dtype of the first copy.
          vectors: ``[a]`` to apply a, or ``[a, b]`` for a - b; empty in a process without a span.
          reset: Whether to overwrite the elements instead of adding to them.
          only: The spans outside which the vector is 0.

        Returns:
          The new arrays, with the structure and the shardings of ``copies``.
        """
        layout, mesh = self.layout, self.mesh
        results, running = dict(copies), None
        old_shardings = {i: [x.sharding for x in arrays] for i, arrays in copies.items()}
        waves = self._waves(copies, only)
        boxes_left = collections.Counter(i for wave in waves for batch in wave for i, _ in batch)
        for wave in waves:
            flats = [
                _flat(vectors, layout, batch) if self._is_local(batch) else None for batch in wave
            ]
            for batch in wave:
                jax.block_until_ready(running)  # otherwise batches would pile up
                shapes = _shapes(batch)
                replicated = _from_holders(flats.pop(0), sum(map(math.prod, shapes)), mesh)
                arrays = [[on_device(x) for x in results[i]] for i, _ in batch]
                program = _mover(tuple(tuple(x.sharding for x in xs) for xs in arrays), shapes)
                running = program(arrays, replicated, _start(batch), reset)
                for (i, _), moved in zip(batch, running, strict=True):
                    boxes_left[i] -= 1  # offloaded arrays go back after their last box
                    results[i] = moved if boxes_left[i] else list(map(put, moved, old_shardings[i]))
        jax.block_until_ready(results)
        return results

    @functools.cached_property
    def _limit(self) -> int:
        """The maximum number of elements in a batch."""
        return min(BATCH, max(self.layout.size // 32, _MIN_BATCH))

    @functools.cached_property
    def _boxes(self) -> list[list[Box]]:
        """The boxes of each leaf; a small leaf has only one."""
        return [self.layout.boxes(i, self._limit) for i in range(len(self.layout.shapes))]

    def _waves(self, leaves: Iterable[int], only: Spans) -> list[list[Batch]]:
        """The batches of these leaves, in groups with at most one for each process."""
        layout, spans, boxes = self.layout, self.spans, {i: self._boxes[i] for i in leaves}
        small = [(i, xs[0]) for i, xs in boxes.items() if len(xs) == 1]
        large = [[(i, box)] for i, xs in boxes.items() if len(xs) > 1 for box in xs]
        batches = [*grouped(small, lambda item: math.prod(shape_of(item[1])), self._limit), *large]
        queues = collections.defaultdict(list)
        for batch in (batch for batch in batches if self._touches(batch, only)):
            start = layout.place(*batch[0]).start
            process = sum(span.stop <= start for span in spans)  # whose span contains `start`
            queues[process].append(batch)
        return [list(filter(None, wave)) for wave in itertools.zip_longest(*queues.values())]

    def _is_local(self, batch: Batch) -> bool:
        """Whether this process has some of the batch's elements."""
        own = self.spans[jax.process_index() :][:1]  # empty if this process has no span
        return jax.process_count() == 1 or self._touches(batch, own)

    def _touches(self, batch: Batch, spans: Spans) -> bool:
        places = (self.layout.place(*item) for item in batch)
        return spans is None or any(overlap(span, place) for place in places for span in spans)


def on_device(x: jax.Array) -> jax.Array:
    """The array in the devices' memory, if it was offloaded."""
    sharding: Any = x.sharding
    is_offloaded = sharding.memory_kind == "pinned_host"
    return put(x, NamedSharding(sharding.mesh, sharding.spec)) if is_offloaded else x


def put(x: jax.Array, sharding: Any) -> Any:
    """The array with this sharding and kind of memory."""
    if x.sharding.memory_kind != sharding.memory_kind:  # on CPUs only a program can change it
        return _copier(sharding)(x)
    return x if x.sharding == sharding else jax.device_put(x, sharding)


@functools.cache
def _copier(sharding: Any) -> Any:
    return jax.jit(lambda x: jax.device_put(x, sharding), out_shardings=sharding)


def grouped[T](items: Iterable[T], size: Callable[[T], int], limit: int) -> Iterator[list[T]]:
    """Consecutive items that have at most ``limit`` elements together, or single ones."""
    group: list[T] = []
    total = 0
    for item in items:
        if group and total + size(item) > limit:
            yield group
            group, total = [], 0
        group.append(item)
        total += size(item)
    if group:
        yield group


def _shapes(batch: Batch) -> tuple[Shape, ...]:
    return tuple(shape_of(box) for _, box in batch)


def _start(batch: Batch) -> np.ndarray:
    """Where the box of a large leaf begins."""
    return np.array([side.start for side in batch[0][1]], np.int32)


def _flat(vectors: Sequence[Vector], layout: FlatVectorMap, batch: Batch) -> Floats:
    """A batch of one vector, or of the difference of two."""
    boxes = []
    for i, box in batch:
        first, *others = (layout.read(x, i, box).reshape(-1) for x in vectors)
        boxes.append(first - others[0] if others else first)
    return boxes[0] if len(boxes) == 1 else np.concatenate(boxes)


def _split(flat: Any, shapes: Sequence[Shape]) -> Iterator[Any]:
    start = 0
    for shape in shapes:
        stop = start + math.prod(shape)
        yield flat[start:stop].reshape(shape)
        start = stop


def _is_on(mesh: Mesh, x: Any) -> bool:
    sharding = getattr(x, "sharding", None)
    if not isinstance(sharding, NamedSharding):
        return False
    other: Any = sharding.mesh
    return other == mesh or list(other.devices.flat) == list(mesh.devices.flat)


def _is_in_host(x: Any, shape: Shape) -> bool:
    """Whether NumPy sees the whole leaf without a copy."""
    if not isinstance(x, jax.Array):
        return True
    is_on_cpu = next(iter(x.devices())).platform == "cpu"
    return is_on_cpu and x.is_fully_replicated and x.size == math.prod(shape)


def _on_auto_axes(x: Any) -> jax.Array:
    return put(x, x.sharding.update(mesh=with_auto_axes(x.sharding.mesh)))


def _from_holders(flat: Floats | None, size: int, mesh: Mesh) -> Any:
    """Replicates a batch on all devices, from the processes that hold its elements.

    Exactly one process has each element and the others have +0.0, so summing the bits as integers
    is exact.
    """
    if jax.process_count() == 1:
        return flat
    # Each device contributes one row. Only a process's first device gets its data.
    rows, (first, *others) = NamedSharding(mesh, PartitionSpec(mesh.axis_names)), mesh.local_devices
    placed = [_zero_row(size, device) for device in others]
    own = _zero_row(size, first) if flat is None else flat.view(np.uint32)[None]
    placed.insert(0, jax.device_put(own, first))
    bits = jax.make_array_from_single_device_arrays((mesh.size, size), rows, placed)
    return jax.block_until_ready(_sum_of_rows(bits, mesh))


def _zero_row(size: int, device: Any) -> jax.Array:
    with no_mesh():
        return jnp.zeros((1, size), jnp.uint32, device=device)


@functools.partial(jax.jit, static_argnums=1)
def _sum_of_rows(bits: jax.Array, mesh: Mesh) -> jax.Array:
    flat = lax.bitcast_convert_type(bits.sum(axis=0, dtype=jnp.uint32), jnp.float32)
    return lax.with_sharding_constraint(flat, NamedSharding(mesh, PartitionSpec()))


@functools.cache
def _reader(mesh: Mesh, shardings: tuple[Any, ...], shapes: tuple[Shape, ...]) -> Any:
    """Returns a jitted function that extracts a batch as one flat, replicated f32 array."""
    everywhere = NamedSharding(mesh, PartitionSpec())

    def read_batch(arrays: list[jax.Array], start: jax.Array) -> jax.Array:
        boxes = []
        for x, sharding, shape in zip(arrays, shardings, shapes, strict=True):
            if x.shape[x.ndim - len(shape) :] != shape:
                x = _read_box(x, sharding, start, shape)
            elif x.ndim > len(shape):
                x = mean_over_dim_0(x)
            boxes.append(lax.with_sharding_constraint(x.astype(jnp.float32), everywhere).ravel())
        return jnp.concatenate(boxes)

    return jax.jit(read_batch, out_shardings=everywhere)


@functools.cache
def _mover(shardings: tuple[tuple[Any, ...], ...], shapes: tuple[Shape, ...]) -> Any:
    """Returns a jitted function that adds a flat batch to arrays, or overwrites them with it."""

    def move_array(x: Any, sharding: Any, box: Any, start: Any, reset: Any) -> jax.Array:
        if x.shape[x.ndim - box.ndim :] != box.shape:
            return _move_box(x, sharding, box, start, reset)
        return jnp.where(reset, box, x + box)

    def move_batch(arrays: Any, flat: Any, start: Any, reset: Any) -> list[list[jax.Array]]:
        boxes = _split(flat, shapes)
        return [
            [
                move_array(x, sharding, box.astype(copies[0].dtype).astype(x.dtype), start, reset)
                for x, sharding in zip(copies, own, strict=True)
            ]
            for copies, own, box in zip(arrays, shardings, boxes, strict=True)
        ]

    return jax.jit(move_batch, out_shardings=list(map(list, shardings)), donate_argnums=0)


# To slice along a sharded dim the compiler would gather the whole leaf. So each device takes a
# window of its own shard that covers its share of the box.


def _read_box(x: jax.Array, sharding: Any, start: jax.Array, shape: Shape) -> jax.Array:
    """Returns the box of ``shape`` at ``start``, replicated and averaged over any worker dim."""
    workers, axes = _axes(sharding, x.ndim, len(shape))

    def on_shard(shard: jax.Array, start: jax.Array) -> jax.Array:
        corner, sides, offsets = _window(shard, axes, start, shape)
        box = lax.dynamic_slice(shard, corner, sides).reshape(sides[-len(shape) :])
        box = box.astype(jnp.float32)
        # Each device shifts its window into place in a box of zeros. Only one device contributes to
        # each element, so summing the bits as integers is exact.
        if offsets:
            bits = lax.bitcast_convert_type(box, jnp.uint32)
            bits = _shifted(bits, {d: -offset for d, offset in offsets.items()}, shape)
            box = lax.bitcast_convert_type(lax.psum(bits, sum(axes, ())), jnp.float32)
        return lax.pmean(box, workers).astype(x.dtype) if workers else box

    specs = (sharding.spec, PartitionSpec())
    return jax.shard_map(
        on_shard, mesh=sharding.mesh, in_specs=specs, out_specs=PartitionSpec(), check_vma=False
    )(x, start)


def _move_box(x: jax.Array, sharding: Any, box: jax.Array, start: Any, reset: Any) -> jax.Array:
    """Returns ``x`` with ``box`` added at ``start``, or written there if ``reset`` is true."""
    _, axes = _axes(sharding, x.ndim, box.ndim)

    def on_shard(shard: jax.Array, box: jax.Array, start: Any, reset: Any) -> jax.Array:
        corner, sides, offsets = _window(shard, axes, start, box.shape)
        old = lax.dynamic_slice(shard, corner, sides)
        own = _shifted(box, offsets, sides[-box.ndim :])
        is_inside = _shifted(jnp.ones(box.shape, bool), offsets, own.shape)
        new = jnp.where(is_inside, jnp.where(reset, own, old + own), old)
        return lax.dynamic_update_slice(shard, new, corner)

    specs = (sharding.spec, *[PartitionSpec()] * 3)
    return jax.shard_map(
        on_shard, mesh=sharding.mesh, in_specs=specs, out_specs=sharding.spec, check_vma=False
    )(x, box, start, reset)


def _axes(sharding: Any, ndim: int, own: int) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Returns the mesh axes that shard the worker dim, and each of the last ``own`` dims."""
    spec = [*sharding.spec, *[None] * (ndim - len(sharding.spec))]
    axes = [tuple(a for a in entry_to_axes(entry) if sharding.mesh.shape[a] > 1) for entry in spec]
    return sum(axes[:-own], ()), axes[-own:]


def _window(
    shard: jax.Array, axes: Sequence[tuple[str, ...]], start: jax.Array, shape: Shape
) -> tuple[list[Any], Shape, dict[int, jax.Array]]:
    """Locates a slice of this device's shard that covers its overlap with the box at ``start``.

    The window has the same shape on all devices, so it may lie partly or fully outside the box.

    Returns:
      The window's start indices in the shard, its shape, and a dict that maps each sharded dim to
      the window's start relative to the box's start.
    """
    leading = shard.shape[: -len(shape)]
    corner: list[Any] = [np.int32(0)] * len(leading)
    sides, offsets = list(leading), {}
    for d, length in enumerate(shard.shape[-len(shape) :]):
        sides.append(min(shape[d], length))
        start_in_shard = start[d] - (lax.axis_index(axes[d]) * length if axes[d] else 0)
        corner.append(jnp.clip(start_in_shard, 0, length - sides[-1]))
        if axes[d]:
            offsets[d] = corner[-1] - start_in_shard
    return corner, tuple(sides), offsets


def _shifted(x: jax.Array, offsets: Mapping[int, jax.Array], shape: Shape) -> jax.Array:
    """An array of this shape with ``x[index + offsets]``, or 0 where that is outside ``x``."""
    for d, offset in offsets.items():
        padded = jnp.pad(x, [(shape[d], shape[d]) if i == d else (0, 0) for i in range(x.ndim)])
        start = jnp.clip(offset + shape[d], 0, x.shape[d] + shape[d])
        x = lax.dynamic_slice_in_dim(padded, start, shape[d], d)
    return x
