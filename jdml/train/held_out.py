"""Places held-out batches on a mesh, so that every row of every process is in exactly one of them.

Unlike those of a step, these batches may be short, and the processes may have different numbers and
shapes of them. A loss that is a plain mean cannot ignore padding. So a batch that the devices do
not divide is padded for its transfer only, and the program cuts the padding off before the loss
sees it; XLA keeps such an array sharded.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.runtime.messages import all_gather
from jdml.sharding.batch_comparison import BatchSummary
from jdml.sharding.divisibility import count_shards, get_leaf_shape
from jdml.sharding.host_arrays import (
    axes_across_processes,
    broadcast_bytes,
    get_local_indices,
    is_abstract,
    is_global,
    is_key,
    is_placed,
    put_local_shards,
)
from jdml.sharding.host_batches import BatchPlacer
from jdml.train.running.batch_arrays import as_arrays, copy_buffers
from jdml.train.saving.pack import pack, unpack


class SampleDim(NamedTuple):
    """The dim of a leaf that holds its samples, and their number without the padding."""

    dim: int
    size: int


class HeldOutBatch(NamedTuple):
    """A held-out batch of all processes, on the mesh.

    Attributes:
      batch: The arrays, some of them padded.
      samples: The samples of each leaf; None for a leaf that all samples share.
      own: The rows that this process has passed, in its order; None if it has passed all.
    """

    batch: PyTree
    samples: tuple[SampleDim | None, ...]
    local_indices: np.ndarray | None = None

    @property
    def num_examples(self) -> int | None:
        """The number of rows; None if the leaves differ in it, as nodes and edges do."""
        sizes = {x.size for x in self.samples if x is not None}
        return sizes.pop() if len(sizes) == 1 else None

    @property
    def is_padded(self) -> bool:
        """Whether the devices do not divide the samples of some leaf."""
        pairs = zip(jax.tree.leaves(self.batch), self.samples, strict=True)
        return any(own is not None and x.shape[own.dim] != own.size for x, own in pairs)


def remove_padding(batch: PyTree, samples: Sequence[SampleDim | None]) -> PyTree:
    """Inside a traced function, the batch as the user passed it."""

    def cut(x: jax.Array, own: SampleDim | None) -> jax.Array:
        if own is None or x.shape[own.dim] == own.size:
            return x
        if any(jax.typeof(x).sharding.spec):  # Explicit axes must divide a dim that they shard
            x = jax.sharding.reshard(x, jax.P())
        return jax.lax.slice_in_dim(x, 0, own.size, axis=own.dim)

    leaves, treedef = jax.tree.flatten(batch)
    return jax.tree.unflatten(treedef, map(cut, leaves, samples))


def place_batches(placer: BatchPlacer, batches: Iterable[PyTree]) -> Iterator[HeldOutBatch]:
    """The global batches, until the batches of all processes have ended.

    Raises:
      ValueError: the batches of another process have failed, or cannot be joined with these.
    """
    if isinstance(batches, Mapping):
        raise ValueError(
            f"{placer.caller}: batches is a {type(batches).__name__}; pass an iterable of batches, "
            "such as [batch]."
        )
    iterator, treedef = iter(batches), None
    while True:
        batch, error = None, None
        try:
            batch = copy_buffers(as_arrays(next(iterator, None)))
        except (Exception, SystemExit) as caught:
            error = caught
        treedef = treedef if batch is None else jax.tree.structure(batch)
        summaries = placer.compare(batch, error, always=True)
        if summaries is None and batch is None:
            return
        if summaries is not None:
            has_global = any("global" in kind for x in summaries for kind in x.types.values())
            if has_global or placer.host_batch == "global":
                placer.comparison.check_types(summaries)
            placer.resolve_differences(summaries)
        if not placer.is_local or any(map(is_global, jax.tree.leaves(batch))):
            yield place_global_batch(placer, placer.place(batch) if placer.is_local else batch)
        elif _is_evenly_shardable(placer, batch, summaries):
            yield _join_equal_batches(placer, batch)
        else:
            yield from _gather_unequal_batches(placer, batch, treedef)


def place_global_batch(placer: BatchPlacer, batch: PyTree) -> HeldOutBatch:
    """Shards a batch, or its shapes, that every process has whole; placed leaves stay."""
    parts = count_shards(placer.axes, placer.mesh)

    def place(x: Any, dim: int | None) -> Any:
        if is_placed(x, placer.mesh):
            return x
        shape = list(get_leaf_shape(x))
        if dim is not None and not is_global(x) and not is_key(x):
            shape[dim] += -shape[dim] % parts
        sharding = placer.sharding(tuple(shape), dim)
        if is_abstract(x):
            return jax.ShapeDtypeStruct(shape, x.dtype, sharding=sharding)
        if tuple(shape) != get_leaf_shape(x):
            # Copies of the last row cannot cause a NaN that real rows do not.
            x = np.pad(x, [(0, new - old) for new, old in zip(shape, x.shape, strict=True)], "edge")
        return put_local_shards(x, sharding)

    leaves, treedef = jax.tree.flatten(batch)
    dims = placer.get_sample_dims(batch)
    samples = (
        None if dim is None else SampleDim(dim, x.shape[dim])
        for x, dim in zip(leaves, dims, strict=True)
    )
    return HeldOutBatch(jax.tree.unflatten(treedef, map(place, leaves, dims)), tuple(samples))


def _is_evenly_shardable(
    placer: BatchPlacer, batch: PyTree, summaries: Sequence[BatchSummary] | None
) -> bool:
    """Whether all processes have batches of the same shapes, which their devices can share."""
    if summaries is not None and any(x.types != summaries[0].types for x in summaries):
        return False
    mesh = placer.mesh
    parts = math.lcm(
        count_shards(placer.axes, mesh), count_shards(axes_across_processes(mesh), mesh)
    )
    pairs = zip(jax.tree.leaves(batch), placer.get_sample_dims(batch), strict=True)
    sizes = [x.shape[dim] * jax.process_count() for x, dim in pairs if dim is not None]
    return all(size % parts == 0 for size in sizes)


def _join_equal_batches(placer: BatchPlacer, batch: PyTree) -> HeldOutBatch:
    """The global batch of equal parts; each row stays with its process."""
    placed = place_global_batch(placer, placer.place(batch))
    for x, samples in zip(jax.tree.leaves(placed.batch), placed.samples, strict=True):
        if samples is not None:
            sharding = placer.local_sharding(x.shape, samples.dim)
            return placed._replace(local_indices=get_local_indices(sharding, x.shape, samples.dim))
    return placed


def _gather_unequal_batches(
    placer: BatchPlacer, batch: PyTree, treedef: Any
) -> Iterator[HeldOutBatch]:
    """Global batches of unequal parts, which all processes receive; a process may have no part.

    Parts that differ in more than their number of rows, as in their length, are not joined.
    """
    arrays = [np.asarray(x, jnp.result_type(x)) for x in jax.tree.leaves(batch)]
    mine = None
    if batch is not None:
        kinds = [(x.dtype.name, x.shape) for x in arrays]
        mine = {
            "kinds": kinds,
            "dims": placer.get_sample_dims(batch),
            "outline": _serialize_structure(batch),
        }
    parts = all_gather(mine, f"unequal batches of {placer.caller}")
    groups: dict[str, list[int]] = {}
    for number, part in enumerate(parts):
        if part is not None:
            of_row = [
                (dtype, [size for i, size in enumerate(shape) if i != dim])
                for (dtype, shape), dim in zip(part["kinds"], part["dims"], strict=True)
            ]
            groups.setdefault(repr(of_row), []).append(number)
    for numbers in groups.values():
        first = parts[numbers[0]]
        received = {
            number: _broadcast_arrays(arrays, parts[number]["kinds"], number) for number in numbers
        }
        leaves = [
            xs[0] if dim is None else np.concatenate(xs, dim)
            for dim, *xs in zip(first["dims"], *received.values(), strict=True)
        ]
        if treedef is None:
            treedef = _deserialize_structure(placer.caller, first["outline"])
        placed = place_global_batch(placer, jax.tree.unflatten(treedef, leaves))
        leaf, dim = next((i, dim) for i, dim in enumerate(first["dims"]) if dim is not None)
        owners = np.repeat(numbers, [received[number][leaf].shape[dim] for number in numbers])
        yield placed._replace(local_indices=np.flatnonzero(owners == jax.process_index()))


def _broadcast_arrays(
    local_arrays: list[np.ndarray], dtypes_and_shapes: list[Any], source: int
) -> list[np.ndarray]:
    """The arrays of process ``source``, whose dtypes and shapes all processes know."""
    sizes = [np.dtype(dtype).itemsize * math.prod(shape) for dtype, shape in dtypes_and_shapes]
    with jax.set_mesh(None):
        data = broadcast_bytes(local_arrays, sizes, source)
    pairs = zip(data, dtypes_and_shapes, strict=True)
    return [x.copy().view(dtype).reshape(shape) for x, (dtype, shape) in pairs]


def _serialize_structure(batch: PyTree) -> Any:
    """The batch's structure as JSON, for a process without a batch; None if JSON loses it."""
    try:
        outline, data = pack(jax.tree.map(lambda _: 0, batch))
    except ValueError:
        return None
    rebuilt: Any = jax.tree.structure(unpack(outline, data))
    return outline if rebuilt == jax.tree.structure(batch) else None


def _deserialize_structure(caller: str, outline: Any) -> Any:
    if outline is None:
        raise ValueError(
            f"{caller}: process {jax.process_index()} has no batch at all, and cannot build one of "
            "the others' class. Give each process a batch, or use dicts, lists and tuples."
        )
    return jax.tree.structure(unpack(outline, np.zeros(0, np.uint8)))
