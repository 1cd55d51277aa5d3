"""Averages the workers' models outside the training step.

With methods such as local SGD, each worker has a copy of the model, and the copies are stacked
along the worker dim. Right after a communication round they are usually equal. An uncompressed
all-reduce would then needlessly send more bytes than several compressed rounds, so workers in
different processes first compare checksums.
"""

import functools
from collections.abc import Container

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.communicate.codecs.block_codes import mix_bits
from jdml.compiler.gradient_passes.differentiation import WorkerAxis
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.programs.byte_counting import call_and_count_bytes
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.sharding.user_mesh.explicit import call_on_auto_axes
from jdml.step.build.workers.region import WorkerRegion
from jdml.train.state import TrainState
from jdml.train.step.step_number import with_step_number


def average_workers(
    region: WorkerRegion,
    per_worker: TrainState,
    state: TrainState,
    exact: Container[str] = (),
    weights: jax.Array | None = None,
) -> PyTree:
    """Returns ``(params, model_state)``, averaged over dim 0 wherever ``per_worker`` is True.

    The parameters get the workers' ``weights``, and those at the paths ``exact`` keep equal values;
    see :func:`average_copies`.
    """
    mesh, workers = region
    flags = jax.tree.leaves((per_worker.params, per_worker.model_state))
    leaves, treedef = jax.tree.flatten((state.params, state.model_state))
    stacked = {i: x for i, (x, flag) in enumerate(zip(leaves, flags, strict=True)) if flag}
    is_traced = any(isinstance(x, jax.core.Tracer) for x in leaves)
    averaged: dict[int, jax.Array] = {}
    if stacked and not is_traced and spans_processes(mesh, workers):
        averaged = call_on_auto_axes(
            functools.partial(find_equal_leaves, mesh, workers), mesh, stacked
        )
    if rest := {i: x for i, x in stacked.items() if i not in averaged}:
        paths = (path for path, _ in leaves_with_paths({"params": state.params}))
        is_exact = tuple(path in exact for path in paths)
        averaged |= call_and_count_bytes(_average_leaves, mesh, rest, is_exact, weights)
    means = [averaged.get(i, x) for i, x in enumerate(leaves)]
    params, model_state = jax.tree.unflatten(treedef, means)
    return params, with_step_number(model_state, state.step)


def mean_over_dim_0(x: jax.Array) -> jax.Array:
    """Averages over the worker dim. Non-float values, such as step counters, come from worker 0."""
    if jnp.issubdtype(x.dtype, jnp.floating):
        return jnp.mean(x, axis=0, dtype=jnp.promote_types(x.dtype, jnp.float32)).astype(x.dtype)
    return x[0]


def rounded_mean(counts: jax.Array) -> jax.Array:
    """Averages one signed integer per worker, and keeps the dtype."""
    # Averaging the differences keeps a step counter exact beyond float32's 24 bits.
    return counts[0] + jnp.round(jnp.mean(counts - counts[0])).astype(counts.dtype)


def average_copies(
    copies: jax.Array, weights: jax.Array | None = None, keeps_equal_values: bool = False
) -> jax.Array:
    """Returns an array of the trained model, given the workers' copies along dim 0.

    Args:
      copies: Their dtype is kept. Values that are not floats come from worker 0.
      weights: Each worker's weight in the mean, as in push-sum; by default they are equal.
      keeps_equal_values: Whether a value that all workers share, such as a frozen weight, keeps its
        bits. That takes more collectives. It always does in a weighted mean.
    """
    if not jnp.issubdtype(copies.dtype, jnp.floating):
        return copies[0]
    if weights is not None:
        wide = copies.astype(jnp.promote_types(copies.dtype, jnp.float32))
        mean = jnp.average(wide, 0, weights.astype(wide.dtype)).astype(copies.dtype)
    elif keeps_equal_values:
        mean = mean_over_dim_0(copies)
    else:
        return mean_over_dim_0(copies)
    return jnp.where((copies == copies[0]).all(axis=0), copies[0], mean)


def find_equal_leaves(
    mesh: Mesh, workers: WorkerAxis, stacked: dict[int, jax.Array]
) -> dict[int, jax.Array]:
    """Returns the float arrays that are equal on all workers, without their worker dim.

    ``stacked`` and the result are keyed by leaf index. Each worker sends 8 bytes per array.
    """
    floats = {i: x for i, x in stacked.items() if jnp.issubdtype(x.dtype, jnp.floating)}
    if not floats:
        return {}
    sums = np.asarray(call_and_count_bytes(_compute_checksums, mesh, list(floats.values()), mesh))
    equal = (sums == sums[:1]).all(axis=(0, 2))
    chosen = {i: x for (i, x), same in zip(floats.items(), equal, strict=True) if same}
    return _take_local_copies(chosen, mesh, workers) if chosen else {}


@functools.partial(jax.jit, static_argnums=1)
def _average_leaves(
    stacked: dict[int, jax.Array], is_exact: tuple[bool, ...], weights: jax.Array | None
) -> dict[int, jax.Array]:
    """``is_exact`` has an entry for each parameter; later indices are of the model's state."""
    return {
        i: average_copies(x, weights, is_exact[i]) if i < len(is_exact) else average_copies(x)
        for i, x in stacked.items()
    }


@functools.partial(jax.jit, static_argnums=(1, 2))
def _take_local_copies(tree: PyTree, mesh: Mesh, workers: WorkerAxis) -> PyTree:
    """Drops the worker dim without communication; the workers' values must be equal."""
    return jax.shard_map(
        lambda tree: jax.tree.map(lambda x: x[0], tree),
        mesh=mesh,
        in_specs=PartitionSpec(workers),
        out_specs=PartitionSpec(),
        axis_names=set(entry_to_axes(workers)),
        check_vma=False,
    )(tree)


@functools.partial(jax.jit, static_argnums=1)
def _compute_checksums(arrays: list[jax.Array], mesh: Mesh) -> jax.Array:
    """Returns uint32 ``[workers, arrays, 2]``: sums of hashes of each element's bits and index."""

    def checksum(x: jax.Array) -> jax.Array:
        # Each element's flat index within its worker's array makes the sum depend on the order.
        index = jnp.zeros(x.shape, jnp.uint32)
        for dim in range(1, x.ndim):
            index = index * np.uint32(x.shape[dim]) + jax.lax.broadcasted_iota(
                "uint32", x.shape, dim
            )
        bits = jax.lax.bitcast_convert_type(x.astype(jnp.float32), jnp.uint32)
        # Two different seeds give two 32-bit checksums.
        hashes = (mix_bits(bits ^ mix_bits(index + np.uint32(seed))) for seed in (1, 0x9E3779B9))
        return jnp.stack([h.sum(range(1, x.ndim), dtype=jnp.uint32) for h in hashes], axis=1)

    sums = jnp.stack([checksum(x) for x in arrays], axis=1)
    return jax.lax.with_sharding_constraint(sums, NamedSharding(mesh, PartitionSpec()))


def spans_processes(mesh: Mesh, workers: WorkerAxis) -> bool:
    """Checks whether the workers differ in the set of processes that hold their devices."""
    grid = group_devices(mesh, workers)
    return len({frozenset(device.process_index for device in row) for row in grid}) > 1


def group_devices(mesh: Mesh, workers: WorkerAxis) -> np.ndarray:
    """Returns the devices of the mesh with one row per worker."""
    dims = [mesh.axis_names.index(axis) for axis in entry_to_axes(workers)]
    grid = np.moveaxis(mesh.devices, dims, range(len(dims)))
    return grid.reshape(count_shards(workers, mesh), -1)
