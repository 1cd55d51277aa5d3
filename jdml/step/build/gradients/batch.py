"""Splits the global batch among workers, micro-batches and the devices of each worker.

The devices of one worker lie along ``batch_axes``. These functions run inside the jitted training
step, before the loss is called.
"""

import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.analysis.batch_splitting.forms import SplitDim
from jdml.compiler.gradient_passes.accumulation.planner import round_up_to_divisor
from jdml.compiler.gradient_passes.differentiation import WorkerAxis
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding.batches.samples import (
    batch_size_gcd,
    describe_examples,
    describe_idle_devices,
    list_batch_sizes,
    map_with_dims,
    resolve_sample_dims,
    sample_spec,
)
from jdml.sharding.constrain import manual_axes, remove_spec_axes
from jdml.sharding.mesh import SEQ
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.build.gradients.config import GradientConfig


def split_batch(config: GradientConfig, batch: PyTree, may_warn: bool) -> PyTree:
    """Reshapes ``[batch, ...]`` to ``[workers, examples, ...]`` and shards it.

    If a leaf's batch dim is not dim 0, it keeps its position after the worker dim. A leaf without a
    batch dim is broadcast to every worker.

    Args:
      config: The gradient's configuration.
      batch: The global batch.
      may_warn: Whether to warn if the batch cannot be sharded.
    """
    mesh, workers, axes = config.mesh, config.workers, config.batch_axes
    dims = resolve_sample_dims("step", batch, config.sample_dims)
    batch = jax.tree.map(jnp.asarray, batch)
    if not workers and config.accumulate == 1:
        # Nothing is split, so the leaves may have any shapes, as the nodes and edges of a graph do.
        if not dims:
            raise ValueError("step: the batch has no leaves.")
        if may_warn:
            _warn_of_idle_devices(config, batch)
        batch = _replicate_uneven_leaves(config, batch)
        return jax.tree.map(lambda leaf: leaf[None], shard_divisible_leaves(config, batch))
    # Micro-batches that jdml has chosen may be uneven. The gradient's passes then pad them.
    is_chosen_by_jdml = config.if_inexact == "raise"
    if is_chosen_by_jdml and not workers:
        micro_batch_size = batch_size_gcd(batch, config.sample_dims) // config.accumulate
        axes = () if micro_batch_size % count_shards(axes, mesh) else axes
    check_batch(batch, mesh, workers, config.accumulate, axes, dims)

    def split(leaf: jax.Array, dim: int | None) -> jax.Array:
        if dim is None:
            leaf = jnp.broadcast_to(leaf, (config.num_workers, *leaf.shape))
        else:
            size = leaf.shape[dim] // config.num_workers
            leaf = leaf.reshape(*leaf.shape[:dim], config.num_workers, size, *leaf.shape[dim + 1 :])
            leaf = jnp.moveaxis(leaf, dim, 0)
        return constrain_on(
            mesh, leaf, PartitionSpec(workers, *_make_spec(mesh, leaf.shape[1:], dim, axes))
        )

    return map_with_dims(split, batch, config.sample_dims)


def split_micro_batches(config: GradientConfig, batch: PyTree) -> PyTree:
    """Gives one worker's batch a leading dim of micro-batches.

    Micro-batch i takes every ``accumulate``-th example, so that no example changes its device.
    """

    def split(leaf: jax.Array, dim: int | None) -> jax.Array:
        if dim is None:
            return jnp.broadcast_to(leaf, (config.accumulate, *leaf.shape))
        spec = PartitionSpec(None, *_make_spec(config.mesh, leaf.shape, dim, config.batch_axes))
        return constrain_on(config.mesh, SplitDim(dim).split(leaf, config.accumulate), spec)

    return map_with_dims(split, batch, config.sample_dims)


def get_part_shapes(config: GradientConfig, batch: PyTree, num_parts: int) -> PyTree:
    """Returns the shapes of one of ``num_parts`` equal parts of the batch."""

    def take(leaf: jax.Array, dim: int | None) -> jax.ShapeDtypeStruct:
        shape = list(leaf.shape)
        if dim is not None:
            shape[dim] = max(shape[dim] // num_parts, 1)
        return jax.ShapeDtypeStruct(shape, leaf.dtype)

    return map_with_dims(take, batch, config.sample_dims)


def choose_num_micro_batches(config: GradientConfig, batch: PyTree) -> int:
    """Returns the number of micro-batches for this global batch.

    With exact accumulation the number does not affect the result, so ``accumulate`` is rounded up
    to a divisor of the per-device batch size, and capped at that size.
    """
    if config.accumulate == 1 or config.is_pipeline or not config.wants_whole_batch:
        return config.accumulate
    batch_size = batch_size_gcd(batch, config.sample_dims)
    per_device, remainder = divmod(batch_size, count_shards(config.all_batch_axes, config.mesh))
    if remainder or not per_device:  # split_batch reports the error
        return config.accumulate
    return round_up_to_divisor(config.accumulate, per_device)


def constrain_on(mesh: Mesh, array: jax.Array, spec: PartitionSpec) -> jax.Array:
    """Constrains an array, also inside the workers' ``shard_map``, which takes a bare spec."""
    manual = manual_axes()
    if not manual:
        return jax.lax.with_sharding_constraint(array, NamedSharding(mesh, spec))
    if manual.issuperset(mesh.axis_names):
        return array
    return jax.lax.with_sharding_constraint(array, remove_spec_axes(spec, manual))


def check_batch(
    batch: PyTree,
    mesh: Mesh,
    workers: WorkerAxis,
    accumulate: int,
    batch_axes: tuple[str, ...],
    sample_dims: Sequence[int | None] | None = None,
) -> None:
    """Checks that every leaf splits evenly over the workers, micro-batches and ``batch_axes``.

    ``sample_dims`` has each leaf's batch dim (0 by default), or None for a leaf without one.
    """
    num_workers, shards_per_worker = count_shards(workers, mesh), count_shards(batch_axes, mesh)
    divisor = num_workers * accumulate * shards_per_worker
    factors = [f"{num_workers} workers on axis {workers!r}"] if workers else []
    if accumulate > 1:
        factors.append(f"{accumulate} micro-batches")
    if shards_per_worker > 1:
        used_axes = tuple(axis for axis in batch_axes if mesh.shape[axis] > 1)
        factors.append(f"{shards_per_worker} devices on axes {used_axes}")
    if not jax.tree.leaves(batch):
        raise ValueError("step: the batch has no leaves.")
    leaves = leaves_with_paths(batch)
    dims = sample_dims or [0] * len(leaves)
    if all(dim is None for dim in dims):
        raise ValueError(
            "step: no leaf of the batch holds samples, because each is a scalar or has None in "
            "sample_dims. Give the batch a dim of samples."
        )
    for (path, x), dim in zip(leaves, dims, strict=True):
        shape = jnp.shape(x)
        if dim is not None and (not shape or shape[dim] % divisor or not shape[dim]):
            size = shape[dim] if shape else "none (a scalar)"
            alternative = (
                "another accumulate="
                if accumulate > 1
                else f"fewer {'workers' if workers else 'devices'}"
            )
            next_multiple = math.ceil((shape[dim] if shape else 1) / divisor) * divisor or divisor
            raise ValueError(
                f"step: batch leaf {path!r} has shape {shape}; its dim {dim} ({size}) is not a "
                f"positive multiple of {divisor} = {' × '.join(factors) or 'one device'}. Use "
                f"{next_multiple} samples, or {alternative}; for a leaf that all samples share, "
                "give None in sample_dims."
            )


def shard_divisible_leaves(config: GradientConfig, batch: PyTree) -> PyTree:
    """Shards the examples of each leaf over ``batch_axes``, if these divide their number."""
    num_shards = count_shards(config.batch_axes, config.mesh)

    def shard(leaf: jax.Array, dim: int | None) -> jax.Array:
        if dim is None or leaf.shape[dim] % num_shards:
            return leaf
        return constrain_on(
            config.mesh, leaf, _make_spec(config.mesh, leaf.shape, dim, config.batch_axes)
        )

    return map_with_dims(shard, batch, config.sample_dims)


def _replicate_uneven_leaves(config: GradientConfig, batch: PyTree) -> PyTree:
    """Keeps XLA from sharding an input over a part of an axis, which no spec can describe."""
    num_shards = count_shards(config.batch_axes, config.mesh)

    def replicate(leaf: jax.Array, dim: int | None) -> jax.Array:
        if dim is None or math.gcd(leaf.shape[dim], num_shards) in (1, num_shards):
            return leaf
        return constrain_on(config.mesh, leaf, _make_spec(config.mesh, leaf.shape, dim, ()))

    return map_with_dims(replicate, batch, config.sample_dims)


def _make_spec(
    mesh: Mesh, shape: Sequence[int], dim: int | None, axes: tuple[str, ...]
) -> PartitionSpec:
    """Shards the examples over ``axes``, and leaves open the dims that ``seq`` may have sharded."""
    seq_size = mesh.shape.get(SEQ, 1)
    if dim is None or seq_size == 1 or SEQ in axes:
        return sample_spec(dim, axes or None)
    entries: list[Any] = [None if n % seq_size else PartitionSpec.UNCONSTRAINED for n in shape]
    entries[dim] = axes or None
    return PartitionSpec(*entries)


def _warn_of_idle_devices(config: GradientConfig, batch: PyTree) -> None:
    num_shards = count_shards(config.batch_axes, config.mesh)
    sizes = list_batch_sizes(batch, config.sample_dims)
    if message := describe_idle_devices(sizes, num_shards):
        examples = describe_examples(batch, config.sample_dims)
        warn_once_per_job(f"step: {message}. Here {examples}.", PerformanceWarning)
