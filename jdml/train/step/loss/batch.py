"""Splits the global batch among workers, micro-batches and the devices of each worker.

A *worker* is one data-parallel replica, which may span several devices (``batch_axes``). These
functions run inside the jitted training step, before the loss is called.
"""

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.analysis.batch_splitting.forms import SplitDim
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding.batches.samples import (
    batch_size_gcd,
    describe_examples,
    resolve_sample_dims,
    sample_spec,
)
from jdml.sharding.trees.divisibility import count_shards
from jdml.train.step.config import StepConfig
from jdml.train.step.validate import check_batch


def split_batch(config: StepConfig, batch: PyTree, is_first: bool) -> PyTree:
    """Reshapes ``[batch, ...]`` to ``[workers, (accumulate,) examples, ...]`` and shards it.

    If a leaf's batch dim is not dim 0, it keeps its position after the new leading dims. A leaf
    without a batch dim is broadcast to every worker and micro-batch.

    Args:
      config: The step's configuration.
      batch: The global batch.
      is_first: Whether to warn if the batch cannot be sharded. Only the first batch shape should
        warn, because a later shape is usually the short last batch of an epoch.
    """
    mesh, workers, accumulate = config.mesh, config.workers, config.accumulate
    dims = resolve_sample_dims("step", batch, config.sample_dims)
    leaves, treedef = jax.tree.flatten(jax.tree.map(jnp.asarray, batch))
    if not workers and accumulate == 1:
        sharded = _shard_global_batch(leaves, dims, mesh, config.batch_axes)
        if is_first:
            _warn_if_replicated(config, jax.tree.unflatten(treedef, leaves), dims)
        return jax.tree.unflatten(treedef, [x[None] for x in sharded])
    axes = config.batch_axes
    # Replicate a micro-batch that cannot be sharded evenly, as _shard_global_batch does.
    if config.must_be_exact and not workers:
        micro_batch_size = batch_size_gcd(batch, config.sample_dims) // accumulate
        axes = () if micro_batch_size % count_shards(axes, mesh) else axes
    check_batch(batch, mesh, workers, accumulate, axes, dims)
    leading = (config.num_workers,) if accumulate == 1 else (config.num_workers, accumulate)

    def split(x: jax.Array, dim: int | None) -> jax.Array:
        if dim is None:
            x = jnp.broadcast_to(x, (*leading, *x.shape))
        else:
            # Micro-batch i takes every accumulate-th sample, so that no sample changes its device.
            size = x.shape[dim] // (config.num_workers * accumulate)
            x = x.reshape(*x.shape[:dim], leading[0], size, *leading[1:], *x.shape[dim + 1 :])
            # The batch dim is now [workers, examples, (accumulate)]. Move the worker dim, and the
            # micro-batch dim if there is one, to the front.
            x = jnp.moveaxis(x, (dim, dim + 2)[: len(leading)], range(len(leading)))
        inner_spec = sample_spec(dim, axes or None)
        return _constrain(x, mesh, PartitionSpec(workers, *[None] * len(leading[1:]), *inner_spec))

    return jax.tree.unflatten(treedef, map(split, leaves, dims))


def join_micro_batches(config: StepConfig, micro_batches: PyTree) -> PyTree:
    """Reassembles one worker's batch from the micro-batches of :func:`split_batch`."""
    first = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), micro_batches)
    leaves, treedef = jax.tree.flatten(micro_batches)
    pairs = zip(leaves, resolve_sample_dims("step", first, config.sample_dims), strict=True)
    return jax.tree.unflatten(
        treedef, [x[0] if dim is None else SplitDim(dim).join(x) for x, dim in pairs]
    )


def _shard_global_batch(
    leaves: list[jax.Array], dims: list[int | None], mesh: Mesh, axes: tuple[str, ...]
) -> list[jax.Array]:
    """Shards each leaf whose batch dim is divisible by the number of devices on ``axes``.

    This is for steps without workers and micro-batches. Nothing has to be split, so the leaves may
    have any shapes, as the nodes and edges of a graph do.
    """
    if not leaves:
        raise ValueError("step: the batch has no leaves.")
    num_shards = count_shards(axes, mesh)

    def is_divisible(x: jax.Array, dim: int | None) -> bool:
        return dim is not None and x.shape[dim] % num_shards == 0

    return [
        _constrain(x, mesh, sample_spec(dim, axes or None)) if is_divisible(x, dim) else x
        for x, dim in zip(leaves, dims, strict=True)
    ]


def _warn_if_replicated(config: StepConfig, batch: PyTree, dims: list[int | None]) -> None:
    num_shards = count_shards(config.batch_axes, config.mesh)
    if num_shards == 1:
        return
    for leaf, dim in zip(jax.tree.leaves(batch), dims, strict=True):
        if dim is not None and leaf.shape[dim] % num_shards == 0:
            return
    warn_once_per_job(
        f"step: the {num_shards} devices on axes {config.batch_axes} divide no leaf of the batch. "
        "The result is right, but devices repeat each other's work; use a multiple of "
        f"{num_shards} samples. Here {describe_examples(batch, config.sample_dims)}.",
        PerformanceWarning,
    )


def _constrain(x: jax.Array, mesh: Mesh, spec: PartitionSpec) -> jax.Array:
    return jax.lax.with_sharding_constraint(x, NamedSharding(mesh, spec))
