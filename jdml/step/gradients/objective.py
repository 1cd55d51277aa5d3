"""Checks that a distributed step optimizes the same objective as a single device.

Workers (data-parallel replicas) and averaged micro-batches each compute the loss on a *part* of the
batch, and the results are averaged. That is correct for ``mean(f(x))``, but not for a sum, nor for
a loss that *mixes* examples, such as ``mean(f(x - mean(x)))``, BatchNorm or a contrastive loss. A
masked mean is correct only if the loss also returns its denominator (see ``with_count``).

``LossCaller`` runs these checks in the step's first trace. If they fail, ``WorkerGradient`` lets
the workers share one loss where it can. Workers whose weights differ are exempt: a method such as
local SGD asks for a loss per worker.
"""

import copy
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Jaxpr

from jdml._typing import PyTree
from jdml.compiler.analysis.batch_size_dependence import DependenceCause
from jdml.compiler.analysis.mixing import SampleMixingKind
from jdml.compiler.analysis.trace import trace_graph
from jdml.compiler.gradient_passes.accumulation.averaging_differences import (
    AveragingDifference,
    AveragingSetup,
    find_differences,
    select_for_report,
)
from jdml.compiler.gradient_passes.differentiation import check_results
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.step.gradients.batch import get_part_shapes
from jdml.step.gradients.config import GradientConfig
from jdml.step.gradients.running_totals import StateUpdates, repeat_batch
from jdml.tracing.call import trace_call
from jdml.tracing.primitives import get_named_axes, get_primitive_name
from jdml.tracing.walk import walk_equations


class SplitLossError(ValueError):
    """Averaging over workers or micro-batches would change a result of the loss."""


def make_plain_loss(config: GradientConfig) -> Callable[..., PyTree]:
    """Returns ``(params, model_state, batch, key) -> (loss, (metrics, model_state))``."""
    if isinstance(config.loss_fn, StagedLoss):  # which hides the model in a shard_map
        return config.loss_fn.plain_results
    takes_state = config.loss_takes_state

    def loss(params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array) -> PyTree:
        results = config.loss_fn(params, *([model_state] if takes_state else []), batch, key)
        return check_results(results, takes_state, model_state)

    return loss


def check_micro_batches(config: GradientConfig, count: int, arguments: Sequence[PyTree]) -> None:
    """Raises ``SplitLossError`` if averaging ``count`` micro-batches changes a result.

    ``arguments`` are those of :func:`make_plain_loss`, for the batch of one call of the loss.
    """
    params, model_state, batch, key = arguments
    unsplit = config
    if count > config.accumulate:  # A pipeline's plain results still come from its micro-batches.
        pipeline: Any = copy.copy(config.loss_fn)
        pipeline.micro_batches = 1
        unsplit = dataclasses.replace(config, loss_fn=pipeline)
        batch = get_part_shapes(config, batch, count // config.accumulate)
    # A pipeline that the user has built is meant to balance the experts in each micro-batch.
    checks_balance = config.whole_batch and count == config.accumulate
    setup = AveragingSetup(is_sequential=config.accumulate > 1, checks_balance=checks_balance)
    found = _find_differences(unsplit, (params, model_state, batch, key), setup, count)
    if not (differences := select_for_report(iter(found))):
        return
    changes = []
    if config.is_pipeline:
        changes.append("use FSDP instead of the pipeline")
    if config.accumulate > 1:
        changes.append("leave out accumulate=")
    remedy = " and ".join(changes)
    raise SplitLossError(_describe(config, differences, f"{count} micro-batches", remedy))


def check_equal_workers(
    config: GradientConfig, arguments: Sequence[PyTree], updates: StateUpdates
) -> None:
    """Raises ``SplitLossError`` if averaging over workers with equal weights changes a result."""

    def is_handled(difference: AveragingDifference) -> bool:
        is_state = difference.path.startswith("state")
        return is_state and (config.has_separate_states or difference.path in updates.incremented)

    setup = AveragingSetup(config.worker_axes)
    differences = _find_differences(config, arguments, setup, config.num_workers)
    differences = [x for x in differences if not is_handled(x)]
    if not differences or _takes_only_row(config, arguments):
        return
    # Sizes and indices may refer to the global batch, if the loss itself communicates.
    collectives = _list_collectives(config, trace_call(make_plain_loss(config), *arguments).jaxpr)
    ignored = [DependenceCause.SIZE] if collectives else []
    if any(name.startswith("all_gather") for name in collectives):
        ignored = list(DependenceCause)
    descriptions = {cause.value for cause in ignored}
    differences = select_for_report(x for x in differences if x.description not in descriptions)
    if not differences:
        return
    remedy = "compute it with a collective over the workers"
    if differences[0].description == SampleMixingKind.STATISTIC.value:
        remedy += f", as BatchNorm does with axis_name={config.workers!r}"
    raise SplitLossError(_describe(config, differences, f"{config.num_workers} workers", remedy))


def check_differing_workers(
    config: GradientConfig, arguments: Sequence[PyTree], updates: StateUpdates
) -> None:
    """Raises ``SplitLossError`` for two cases that are wrong even with a loss per worker.

    One is integer state that cannot be combined. The other is a GNN batch that is one flat graph:
    its node indices may count from the start of the global batch or of a worker's part.
    """
    parts = f"{config.num_workers} workers"
    if updates.other_integers:
        remedy = "store floats, which are averaged, or only add to the integers"
        raise SplitLossError(_describe(config, updates.other_integers[:1], parts, remedy))
    if len(_get_batch_sizes(config, arguments[2])) < 2:  # A graph has both nodes and edges.
        return
    for difference in _find_differences(config, arguments, AveragingSetup(config.worker_axes), 1):
        if difference.description == SampleMixingKind.INDEX.value:
            remedy = "give each graph its own row of the batch"
            raise SplitLossError(_describe(config, [difference], parts, remedy))


def _find_differences(
    config: GradientConfig, arguments: Sequence[PyTree], setup: AveragingSetup, num_parts: int
) -> list[AveragingDifference]:
    """Analyzes the loss at sizes up to ``num_parts`` times its batch, which one device would get.

    A loss that fails at those sizes has no such result to compare with, and is analyzed as it is.
    """
    loss = make_plain_loss(config)
    params, model_state, batch, key = arguments
    dims = resolve_sample_dims("step", batch, config.sample_dims)
    times = max(num_parts // 2, 1)  # The analysis doubles the batch.
    if times * min(_get_batch_sizes(config, batch), default=0) <= 2:  # too few to reveal anything
        times = num_parts
    larger = params, model_state, repeat_batch(batch, dims, times), key
    try:
        return list(find_differences(loss, larger, dims, setup))
    except Exception:  # A loss that is written for the size of one part may fail in any way.
        return list(find_differences(loss, arguments, dims, setup))


def _takes_only_row(config: GradientConfig, arguments: Sequence[PyTree]) -> bool:
    """Checks for a batch with one row per worker, which the loss takes out, as in ``batch[0]``.

    Such a loss is written for one worker: on the global batch it would ignore the other rows.
    """
    params, model_state, batch, key = arguments
    if _get_batch_sizes(config, batch) != {1}:
        return False
    loss = make_plain_loss(config)
    dims = resolve_sample_dims("step", batch, config.sample_dims)

    def of_batch(params: PyTree, batch: PyTree, model_state: PyTree, key: jax.Array) -> PyTree:
        return loss(params, model_state, batch, key)

    larger = repeat_batch(batch, dims, 4)
    try:
        graph = trace_graph(of_batch, params, larger, model_state, key, sample_dims=dims).graph
    except Exception:  # A loss that is written for one row may fail in any way.
        return True
    for node in graph.nodes:
        if node.name in ("slice", "dynamic_slice"):
            for dim, size in zip(node.operands[0].dims, node.results[0].shape, strict=True):
                if size == 1 and graph.get_example_layout(dim) is not None:
                    return True
    return False


def _get_batch_sizes(config: GradientConfig, batch: PyTree) -> set[int]:
    dims = resolve_sample_dims("step", batch, config.sample_dims)
    leaves = zip(jax.tree.leaves(batch), dims, strict=True)
    return {leaf.shape[dim] for leaf, dim in leaves if dim is not None}


def _list_collectives(config: GradientConfig, loss: Jaxpr) -> set[str]:
    """Returns the names of the loss's primitives that name an axis of the workers."""
    return {
        get_primitive_name(equation)
        for equation in walk_equations(loss)
        if not get_named_axes(equation).isdisjoint(config.worker_axes)
    }


def _describe(
    config: GradientConfig, differences: Sequence[AveragingDifference], parts: str, remedy: str
) -> str:
    first, *others = differences
    if first.path == "loss" and first.description == SampleMixingKind.COUNT.value:
        remedy = "return the count with the metrics: return loss, jdml.with_count({}, count)"
    also = f" Likewise, {'; '.join(map(str, others))}." if others else ""
    return (
        f"{config.caller}: {first}, but {parts} would each compute it on their own part of the "
        f"batch.{also} For the result of one device, {remedy}. If a separate loss for each part is "
        "intended, pass loss_per_part=True."
    )
