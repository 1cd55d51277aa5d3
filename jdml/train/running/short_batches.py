"""Lets a step train on a batch that it cannot split evenly, such as the last one of an epoch.

One program on the global batch takes any size. But workers with their own losses, and fixed numbers
of micro-batches, need equal parts. Such a batch is repeated as a whole, so that all its examples
keep the same weight: 6 examples on 4 workers become 12. This changes no mean over the examples.
It would change a sum, which is therefore refused.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding

from jdml._typing import PyTree
from jdml.compiler.analysis.batch_splitting.relations import Cause
from jdml.compiler.gradient_passes.accumulation.averaging_differences import (
    AveragingDifference,
    AveragingSetup,
    find_differences,
)
from jdml.compiler.gradient_passes.frozen import unwrap_lookahead
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.runtime.exit_on_failure import JobError
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.step.build.gradients.objective import make_plain_loss
from jdml.train.running.batch_sizes import get_sizes
from jdml.train.step.train_step import TrainStep


def count_repeats(step: TrainStep, size: int) -> int:
    """Returns how many copies of a global batch of this size a step from ``make_step`` needs."""
    config = step.config.loss_config
    num_micro_batches = config.accumulate
    if isinstance(config.loss_fn, StagedLoss):
        num_micro_batches *= config.loss_fn.micro_batches
    elif not config.workers and num_micro_batches == 1:
        return 1
    elif config.wants_whole_batch:  # Exact accumulation adapts its number to the batch.
        num_micro_batches = 1
    multiple = count_shards(config.all_batch_axes, config.mesh) * num_micro_batches
    return multiple // math.gcd(multiple, size)


class BatchRepeater:
    """A callable that repeats a global batch if the step needs that; all processes must call it."""

    def __init__(self, step: TrainStep, log: Callable[[str], object]) -> None:
        self._step, self._log = step, log
        self._count = step.count_repeats or functools.partial(count_repeats, step)
        self._repeats_by_shapes: dict[tuple[Any, ...], int] = {}

    def __call__(self, batch: PyTree) -> PyTree:
        # The guarantee of a private run counts on each example being there once.
        if self._step.privacy is not None:
            return batch
        leaves, structure = jax.tree.flatten(batch)
        shapes = tuple(map(np.shape, leaves))
        if shapes not in self._repeats_by_shapes:
            self._repeats_by_shapes[shapes] = self._choose_repeats(batch)
        if (repeats := self._repeats_by_shapes[shapes]) == 1:
            return batch
        for index, dim in enumerate(self._step.placer.get_sample_dims(batch)):
            if dim is not None:
                leaves[index] = self._repeat(leaves[index], dim, repeats)
        return jax.tree.unflatten(structure, leaves)

    def _choose_repeats(self, batch: PyTree) -> int:
        sizes = set(get_sizes(batch, self._step.placer.get_sample_dims(batch)))
        if len(sizes) != 1:  # A graph's edges would still point to the first copy of its nodes.
            return 1
        size = sizes.pop()
        if (repeats := self._count(size)) == 1:
            return 1
        if difference := _find_change(self._step, batch, repeats):
            raise JobError(
                f"{difference}, so a batch of {size} examples, which the step cannot split evenly, "
                f"cannot be repeated to {size * repeats}. Let the loss be a mean over the "
                "examples, or pad the batch to the full size and mask the padding in the loss."
            )
        if all(earlier == 1 for earlier in self._repeats_by_shapes.values()):
            self._log(
                f"the step cannot split a batch of {size} examples evenly, so it takes {repeats} "
                "copies of it, which have the same mean"
            )
        return repeats

    def _repeat(self, x: Any, dim: int, repeats: int) -> Any:
        if not isinstance(x, jax.Array):
            return np.concatenate([x] * repeats, dim)
        shape = (*x.shape[:dim], x.shape[dim] * repeats, *x.shape[dim + 1 :])
        sharding = None
        if self._step.placer.is_active:
            sharding = self._step.placer.joiner.get_sharding(shape, dim)
        with jax.set_mesh(None):
            # On CPUs, programs with collectives must run one at a time.
            return jax.block_until_ready(_make_repeat_fn(dim, repeats, sharding)(x))


@functools.lru_cache(maxsize=256)
def _make_repeat_fn(dim: int, repeats: int, sharding: NamedSharding | None) -> Any:
    return jax.jit(lambda x: jnp.concatenate([x] * repeats, dim), out_shardings=sharding)


def _find_change(step: TrainStep, batch: PyTree, repeats: int) -> AveragingDifference | None:
    """Returns the reason why repeating the batch changes the step's loss, if one is found."""
    config = step.config.loss_config
    try:
        difference = _find_loss_difference(step, batch)
    except Exception:  # Some losses can be traced only inside the step, which proves nothing.
        return None
    if difference is None:
        return None
    changing = {Cause.SUM, Cause.SIZE}
    if config.num_workers == 1 and not config.loss_per_part:  # One loss sees all copies.
        changing |= {Cause.STATISTIC, Cause.PAIRS, Cause.INDEX, Cause.ORDER, Cause.EXAMPLE_INDICES}
    elif repeats > config.num_workers * config.accumulate:  # A part holds an example twice.
        changing.add(Cause.PAIRS)
    return difference if difference.obstacle.cause in changing else None


def _find_loss_difference(step: TrainStep, batch: PyTree) -> AveragingDifference | None:
    """Returns why the loss of a batch is not the mean of the losses of its parts, if it is not."""
    config, layout = step.config, step.layout

    def loss(params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array) -> PyTree:
        value, _ = make_plain_loss(config)(params, model_state, batch, key)
        return value, ({}, None)

    def get_type(x: Any, has_leading_dim: bool) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct(x.shape[int(has_leading_dim) :], x.dtype)

    state = jax.tree.map(get_type, layout.abstract, layout.flags)
    params = layout.join(unwrap_lookahead(state.params), step.frozen_shapes)
    batch = jax.eval_shape(lambda x: x, batch)
    batch = jax.tree.map(lambda x: get_type(x, step.steps_per_call > 1), batch)
    dims = resolve_sample_dims("step", batch, step.sample_dims)
    axes = entry_to_axes(config.workers)
    arguments = params, state.model_state, batch, state.key
    return next(iter(find_differences(loss, arguments, dims, AveragingSetup(2), axes)), None)
