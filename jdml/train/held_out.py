"""Places evaluation and prediction batches on a mesh, using every example exactly once.

Unlike training batches, held-out batches may be short, and the processes may have different numbers
and shapes of them. A loss that takes a plain mean cannot ignore padding. A batch whose size is not
divisible by the device count is therefore padded only for the transfer, and the compiled program
slices the padding off before the loss sees it. XLA keeps the sliced array sharded.

``BatchProgram`` iterates over ``place_batches``, and calls ``remove_padding`` inside
``jit``.
"""

import functools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._internals.host_arrays import is_host_value, put_host_values
from jdml._typing import PyTree
from jdml.runtime.messages import all_gather
from jdml.sharding.multihost.arrays import (
    axes_across_processes,
    broadcast_bytes,
    is_abstract,
    is_global,
    is_key,
    is_placed,
    put_local_shards,
)
from jdml.sharding.multihost.batch_comparison import BatchSummary
from jdml.sharding.multihost.batches import BatchPlacer
from jdml.sharding.trees.divisibility import count_shards, get_leaf_shape
from jdml.sharding.user_mesh.explicit import convert_axis_types
from jdml.train.running.batch_arrays import as_arrays
from jdml.train.saving.pack import pack, unpack


class SampleDim(NamedTuple):
    """The batch dim of an array, and the number of examples before padding."""

    dim: int
    size: int


class HeldOutBatch(NamedTuple):
    """A global held-out batch, placed on the mesh.

    Attributes:
      batch: The arrays, some of which may be padded.
      samples: The batch dim and unpadded size of each leaf; None for a leaf without a batch dim.
      local_indices: The positions in the global batch of the examples that this process passed, in
        the order in which it passed them; None if it passed the entire batch.
    """

    batch: PyTree
    samples: tuple[SampleDim | None, ...]
    local_indices: np.ndarray | None = None

    @property
    def num_examples(self) -> int | None:
        """The batch size; None if it differs between leaves, as for a graph's nodes and edges."""
        sizes = {x.size for x in self.samples if x is not None}
        return sizes.pop() if len(sizes) == 1 else None

    @property
    def is_padded(self) -> bool:
        """Whether any leaf was padded to a multiple of the number of shards."""
        pairs = zip(jax.tree.leaves(self.batch), self.samples, strict=True)
        return any(real is not None and x.shape[real.dim] != real.size for x, real in pairs)


def remove_padding(batch: PyTree, samples: Sequence[SampleDim | None]) -> PyTree:
    """Returns the batch as the user passed it; for use inside a traced function."""

    def unpad(x: jax.Array, real: SampleDim | None) -> jax.Array:
        if real is None or x.shape[real.dim] == real.size:
            return x
        if any(jax.typeof(x).sharding.spec):  # Explicit axes must divide a dim that they shard
            x = jax.sharding.reshard(x, jax.P())
        return jax.lax.slice_in_dim(x, 0, real.size, axis=real.dim)

    leaves, treedef = jax.tree.flatten(batch)
    return jax.tree.unflatten(treedef, map(unpad, leaves, samples))


def place_batches(
    placer: BatchPlacer, batches: Iterable[PyTree], needs_conversion: bool = True
) -> Iterator[HeldOutBatch]:
    """Yields global batches until every process has exhausted its iterator.

    In each iteration, the processes compare their next batches, and one of three cases applies:

    1. Every process has the global batch, which is padded and sharded.
    2. They have local batches of equal shapes that need no padding, which are concatenated.
    3. Otherwise, they send their local batches to each other.

    A batch may share the memory of the loader's arrays. Finish with it before taking the next one.

    Raises:
      ValueError: another process failed to produce a batch, or its batch cannot be concatenated
        with the local one.
    """
    if isinstance(batches, Mapping):
        raise ValueError(
            f"{placer.caller}: batches is a {type(batches).__name__}; pass an iterable of batches, "
            "such as [batch]."
        )
    iterator = map(as_arrays, batches) if needs_conversion else iter(batches)
    treedef = None
    while True:
        # An error is passed to the comparison, so that all processes raise instead of hanging.
        batch, error = None, None
        try:
            batch = next(iterator, None)
        except (Exception, SystemExit) as caught:
            error = caught
        treedef = treedef if batch is None else jax.tree.structure(batch)
        # The result is None if the processes agree, and otherwise has a summary per process.
        summaries = placer.compare(batch, error, always=True)
        if summaries is None and batch is None:
            return
        if summaries is not None:
            has_global = any("global" in kind for x in summaries for kind in x.types.values())
            if has_global or not placer.may_be_local:
                placer.comparison.check_types(summaries)
            placer.resolve_differences(summaries)
        if not placer.is_local or any(map(is_global, jax.tree.leaves(batch))):
            batch = placer.place(batch) if placer.is_local else placer.with_equal_replicas(batch)
            yield place_global_batch(placer, batch)
        elif _is_evenly_shardable(placer, batch, summaries):
            yield _join_equal_batches(placer, batch)
        else:
            yield from _gather_unequal_batches(placer, batch, treedef)


def place_global_batch(placer: BatchPlacer, batch: PyTree) -> HeldOutBatch:
    """Pads and shards a batch of which every process has a full copy.

    The leaves may be arrays or shapes. Leaves that are already on the mesh only get Auto axes.
    """
    leaves, treedef = jax.tree.flatten(batch)
    dims = tuple(placer.get_sample_dims(batch))
    num_shards = count_shards(placer.axes, placer.mesh)
    shapes = tuple(map(get_leaf_shape, leaves))
    samples, needs_padding = _locate_samples(shapes, dims, num_shards)
    if needs_padding or placer.mesh.is_multi_process or not all(map(is_host_value, leaves)):
        placed = [_pad_and_place(placer, x, dim) for x, dim in zip(leaves, dims, strict=True)]
    else:
        placed = put_host_values(leaves, map(placer.joiner.get_sharding, shapes, dims))
    return HeldOutBatch(jax.tree.unflatten(treedef, placed), samples)


@functools.lru_cache(maxsize=64)
def _locate_samples(
    shapes: tuple[tuple[int, ...], ...], dims: tuple[int | None, ...], num_shards: int
) -> tuple[tuple[SampleDim | None, ...], bool]:
    """Returns ``HeldOutBatch.samples``, and whether a size is no multiple of ``num_shards``."""
    samples = []
    for shape, dim in zip(shapes, dims, strict=True):
        samples.append(None if dim is None else SampleDim(dim, shape[dim]))
    return tuple(samples), any(x.size % num_shards for x in samples if x)


def _pad_and_place(placer: BatchPlacer, x: Any, dim: int | None) -> Any:
    if is_placed(x, placer.mesh):
        return convert_axis_types(x)
    shape = list(get_leaf_shape(x))
    if dim is not None and not is_global(x) and not is_key(x):
        shape[dim] += -shape[dim] % count_shards(placer.axes, placer.mesh)
    sharding = placer.joiner.get_sharding(tuple(shape), dim)
    if is_abstract(x):
        return jax.ShapeDtypeStruct(shape, x.dtype, sharding=sharding)
    if tuple(shape) != get_leaf_shape(x):
        # Pad with copies of the last example, which cannot cause NaNs that real data does not.
        x = np.pad(x, [(0, new - old) for new, old in zip(shape, x.shape, strict=True)], "edge")
    return put_local_shards(x, sharding)


def _is_evenly_shardable(
    placer: BatchPlacer, batch: PyTree, summaries: Sequence[BatchSummary] | None
) -> bool:
    """Checks whether all processes have batches of equal shapes that shard without padding."""
    if summaries is not None and any(x.types != summaries[0].types for x in summaries):
        return False
    mesh = placer.mesh
    num_shards = math.lcm(
        count_shards(placer.axes, mesh), count_shards(axes_across_processes(mesh), mesh)
    )
    pairs = zip(jax.tree.leaves(batch), placer.get_sample_dims(batch), strict=True)
    sizes = [x.shape[dim] * jax.process_count() for x, dim in pairs if dim is not None]
    return all(size % num_shards == 0 for size in sizes)


def _join_equal_batches(placer: BatchPlacer, batch: PyTree) -> HeldOutBatch:
    """Builds a global batch from local batches of equal shapes, without gathering them."""
    placed = place_global_batch(placer, placer.place(batch))
    for samples in placed.samples:
        if samples is not None:
            own = np.split(np.arange(samples.size), jax.process_count())[jax.process_index()]
            return placed._replace(local_indices=own)
    return placed


def _gather_unequal_batches(
    placer: BatchPlacer, batch: PyTree, treedef: Any
) -> Iterator[HeldOutBatch]:
    """Sends local batches of unequal shapes to all processes, and yields global batches.

    ``batch`` is None in a process that has run out of data. Local batches that differ only in their
    number of examples are concatenated. If they differ otherwise, for example in their sequence
    length, they form separate global batches.
    """
    arrays = [np.asarray(x, jnp.result_type(x)) for x in jax.tree.leaves(batch)]
    local_header = None
    if batch is not None:
        kinds = [(x.dtype.name, x.shape) for x in arrays]
        local_header = {
            "kinds": kinds,
            "dims": placer.get_sample_dims(batch),
            "outline": _serialize_structure(batch),
        }
    headers = all_gather(local_header, f"unequal batches of {placer.caller}")
    # Group the ranks whose leaves have equal dtypes and shapes, apart from the batch dim.
    groups: dict[str, list[int]] = {}
    for rank, header in enumerate(headers):
        if header is not None:
            example_types = [
                (dtype, [size for i, size in enumerate(shape) if i != dim])
                for (dtype, shape), dim in zip(header["kinds"], header["dims"], strict=True)
            ]
            groups.setdefault(repr(example_types), []).append(rank)
    for ranks in groups.values():
        first = headers[ranks[0]]
        received = {rank: _broadcast_arrays(arrays, headers[rank]["kinds"], rank) for rank in ranks}
        leaves = [
            xs[0] if dim is None else np.concatenate(xs, dim)
            for dim, *xs in zip(first["dims"], *received.values(), strict=True)
        ]
        if treedef is None:
            treedef = _deserialize_structure(placer.caller, first["outline"])
        placed = place_global_batch(placer, jax.tree.unflatten(treedef, leaves))
        # Find the rank that passed each example, using the first leaf with a batch dim.
        leaf, dim = next((i, dim) for i, dim in enumerate(first["dims"]) if dim is not None)
        owners = np.repeat(ranks, [received[rank][leaf].shape[dim] for rank in ranks])
        yield placed._replace(local_indices=np.flatnonzero(owners == jax.process_index()))


def _broadcast_arrays(
    local_arrays: list[np.ndarray], dtypes_and_shapes: list[Any], source: int
) -> list[np.ndarray]:
    """Returns the arrays of process ``source``, whose dtypes and shapes all processes know."""
    sizes = [np.dtype(dtype).itemsize * math.prod(shape) for dtype, shape in dtypes_and_shapes]
    with jax.set_mesh(None):
        data = broadcast_bytes(local_arrays, sizes, source)
    pairs = zip(data, dtypes_and_shapes, strict=True)
    return [x.copy().view(dtype).reshape(shape) for x, (dtype, shape) in pairs]


def _serialize_structure(batch: PyTree) -> Any:
    """Returns the pytree structure as JSON, or None if it would not survive the round trip.

    A process that never had a batch needs the structure to rebuild the other processes' batches.
    """
    try:
        outline, data = pack(jax.tree.map(lambda _: 0, batch))
    except ValueError:
        return None
    rebuilt: Any = jax.tree.structure(unpack(outline, data))
    return outline if rebuilt == jax.tree.structure(batch) else None


def _deserialize_structure(caller: str, outline: Any) -> Any:
    if outline is None:
        raise ValueError(
            f"{caller}: process {jax.process_index()} has no batch at all, and cannot rebuild the "
            "pytree class of the other processes' batches. Give each process a batch, or use "
            "dicts, lists and tuples."
        )
    return jax.tree.structure(unpack(outline, np.zeros(0, np.uint8)))
