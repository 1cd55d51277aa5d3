"""Divides the global batch among workers, micro-batches and the devices of each worker."""

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.sharding.divisibility import count_shards
from jdml.sharding.samples import batch_size_gcd, resolve_sample_dims, sample_spec
from jdml.tracing.batch_splitting.forms import SplitDim
from jdml.train.step.config import StepConfig
from jdml.train.step.validate import check_batch


def split_batch(config: StepConfig, batch: PyTree, is_first: bool) -> PyTree:
    """Reshapes ``[batch, ...]`` to ``[workers, (accumulate,) batch per worker, ...]``.

    Samples that lie in another dim stay there, and every part gets the whole of a shared leaf.
    Only the first shape of a batch is warned of; a later one is mostly the short end of an epoch.
    """
    mesh, workers, accumulate = config.mesh, config.workers, config.accumulate
    dims = resolve_sample_dims("step", batch, config.sample_dims)
    leaves, treedef = jax.tree.flatten(jax.tree.map(jnp.asarray, batch))
    if not workers and accumulate == 1:
        whole = _shard_global_batch(leaves, dims, mesh, config.batch_axes, is_first)
        return jax.tree.unflatten(treedef, [x[None] for x in whole])
    axes = config.batch_axes
    # As in one program without micro-batches, devices that cannot share the samples repeat them.
    if config.must_be_exact and not workers:
        rows = batch_size_gcd(batch, config.sample_dims) // accumulate
        axes = () if rows % count_shards(axes, mesh) else axes
    check_batch(batch, mesh, workers, accumulate, axes, dims)
    parts = (config.num_workers,) if accumulate == 1 else (config.num_workers, accumulate)

    def split(x: jax.Array, dim: int | None) -> jax.Array:
        if dim is None:
            x = jnp.broadcast_to(x, (*parts, *x.shape))
        else:
            # Micro-batch i takes every accumulate-th sample, so that no sample changes its device.
            size = x.shape[dim] // (config.num_workers * accumulate)
            x = x.reshape(*x.shape[:dim], parts[0], size, *parts[1:], *x.shape[dim + 1 :])
            x = jnp.moveaxis(x, (dim, dim + 2)[: len(parts)], range(len(parts)))
        within = sample_spec(dim, axes or None)
        return _constrain(x, mesh, PartitionSpec(workers, *[None] * len(parts[1:]), *within))

    return jax.tree.unflatten(treedef, map(split, leaves, dims))


def join_micro_batches(config: StepConfig, micro_batches: PyTree) -> PyTree:
    """One worker's batch, from the micro-batches that :func:`split_batch` has made of it."""
    first = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), micro_batches)
    leaves, treedef = jax.tree.flatten(micro_batches)
    pairs = zip(leaves, resolve_sample_dims("step", first, config.sample_dims), strict=True)
    return jax.tree.unflatten(
        treedef, [x[0] if dim is None else SplitDim(dim).join(x) for x, dim in pairs]
    )


def _shard_global_batch(
    leaves: list[jax.Array], dims: list[int | None], mesh: Mesh, axes: tuple[str, ...], warns: bool
) -> list[jax.Array]:
    """The batch of one program, which is not cut: a leaf is sharded if the axes divide its samples.

    Its leaves may therefore have any shapes, as the nodes and edges of a graph do.
    """
    if not leaves:
        raise ValueError("step: the batch has no leaves.")
    parts = count_shards(axes, mesh)

    def is_divisible(x: jax.Array, dim: int | None) -> bool:
        return dim is not None and x.shape[dim] % parts == 0

    if warns and parts > 1 and not any(map(is_divisible, leaves, dims)):
        warn_once_per_job(
            f"step: the {parts} devices on axes {axes} divide dim {dims[0] or 0} of no leaf of the "
            f"batch, whose first has shape {leaves[0].shape}. The result is right, but devices "
            f"repeat each other's work; use a multiple of {parts} samples."
        )
    return [
        _constrain(x, mesh, sample_spec(dim, axes or None)) if is_divisible(x, dim) else x
        for x, dim in zip(leaves, dims, strict=True)
    ]


def _constrain(x: jax.Array, mesh: Mesh, spec: PartitionSpec) -> jax.Array:
    return jax.lax.with_sharding_constraint(x, NamedSharding(mesh, spec))
