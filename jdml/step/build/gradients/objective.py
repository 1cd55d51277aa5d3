"""Checks that a distributed step optimizes the same objective as a single device.

Workers and averaged micro-batches each compute the loss on a *part* of the batch, and the results
are averaged. That is correct for ``mean(f(x))``, but not for a sum, nor for a loss that *mixes*
examples, such as ``mean(f(x - mean(x)))``, BatchNorm or a contrastive loss. A masked mean is
correct only if the loss also returns its denominator (see ``with_count``).

``LossCaller`` runs these checks in the step's first trace. Without a proof, ``WorkerGradient`` lets
the workers share one loss. Where they cannot, a difference is an error if it is certain. Workers
whose weights differ are exempt: a method such as local SGD asks for a loss per worker.
"""

import copy
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.compiler.analysis.batch_splitting.relations import Cause
from jdml.compiler.drivers.loss import apply_matmul_grouping
from jdml.compiler.gradient_passes.accumulation.averaging_differences import (
    AveragingDifference,
    AveragingSetup,
    find_differences,
    get_batch_sizes,
    select_for_report,
)
from jdml.compiler.gradient_passes.differentiation import check_results
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.step.build.gradients.batch import get_part_shapes
from jdml.step.build.gradients.config import GradientConfig

PER_PART_ADVICE = "If a separate loss for each part is intended, pass loss_per_part=True."


class SplitLossError(ValueError):
    """Averaging over workers or micro-batches would change a result of the loss."""


class UnprovedLossError(SplitLossError):
    """Averaging over workers may change a result, so they should try to share their loss."""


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
    """Raises ``SplitLossError`` if ``count`` micro-batches that the user averages change a result.

    ``arguments`` are those of :func:`make_plain_loss`, for the batch of one call of the loss.
    """
    params, model_state, batch, key = arguments
    unsplit = config
    if count > config.accumulate:  # A pipeline's plain results still come from its micro-batches.
        pipeline: Any = copy.copy(config.loss_fn)
        pipeline.micro_batches = 1
        unsplit = dataclasses.replace(config, loss_fn=pipeline)
        batch = get_part_shapes(config, batch, count // config.accumulate)
    is_sequential = config.accumulate > 1
    setup = AveragingSetup(count, is_sequential=is_sequential)
    differences = _find_differences(unsplit, (params, model_state, batch, key), setup)
    if is_sequential:
        differences = [x for x in differences if not x.is_running_total]
    changes = []
    if config.is_pipeline:
        changes.append("use FSDP instead of the pipeline")
    if config.accumulate > 1:
        changes.append("leave out accumulate=")
    _refuse_certain(config, differences, f"{count} micro-batches", " and ".join(changes))


def check_workers(
    config: GradientConfig, arguments: Sequence[PyTree], weights_differ: bool
) -> frozenset[str]:
    """Checks that the workers' results can be averaged, apart from their running totals.

    Returns:
      The paths of the model state's *running totals*, such as ``seen + len(x)``, whose increments
      the workers must add up.
    """
    _, model_state, batch, _ = arguments
    merges_states = bool(jax.tree.leaves(model_state)) and not config.has_separate_states
    dims = resolve_sample_dims("step", batch, config.sample_dims)
    may_be_graph = len(get_batch_sizes(batch, dims)) > 1  # which has both nodes and edges
    needs_check = not config.loss_per_part and (may_be_graph or not weights_differ)
    if not (merges_states or needs_check):
        return frozenset()
    setup = AveragingSetup(config.num_workers, config.worker_axes)
    found = _find_differences(config, arguments, setup)
    if not merges_states:
        found = [x for x in found if not x.path.startswith("state")]
    totals = frozenset(x.path for x in found if x.is_running_total)
    differences = [x for x in found if x.path not in totals]
    parts = f"{config.num_workers} workers"
    if config.loss_per_part or not differences:
        return totals
    if weights_differ:  # Two cases are wrong even with a loss per worker.
        integers = [x for x in differences if x.obstacle.cause is Cause.INTEGERS]
        remedy = "store floats, which are averaged, or only add to the integers"
        _refuse_certain(config, integers[:1], parts, remedy)
        # A flat graph's node indices may count from the start of the batch or of a worker's part.
        indexed = [x for x in differences if may_be_graph and x.obstacle.cause is Cause.INDEX]
        _refuse_certain(config, indexed[:1], parts, "give each graph its own row of the batch")
        return totals
    remedy = "compute it with a collective over the workers"
    if differences[0].obstacle.cause is Cause.STATISTIC:
        remedy += f", as BatchNorm does with axis_name={config.workers!r}"
    _refuse_certain(config, differences, parts, remedy)
    if config.can_share_loss:
        raise UnprovedLossError(str(differences[0]))
    return totals


def _find_differences(
    config: GradientConfig, arguments: Sequence[PyTree], setup: AveragingSetup
) -> list[AveragingDifference]:
    loss = make_plain_loss(config)
    dims = resolve_sample_dims("step", arguments[2], config.sample_dims)
    differences = find_differences(loss, arguments, dims, setup)
    if all(x.obstacle.is_certain for x in differences):
        return differences
    # This pass proves that a router's sort only regroups the tokens, and removes it.
    return find_differences(apply_matmul_grouping(loss), arguments, dims, setup)


def _refuse_certain(
    config: GradientConfig, differences: Sequence[AveragingDifference], parts: str, remedy: str
) -> None:
    if not (certain := select_for_report(x for x in differences if x.obstacle.is_certain)):
        return
    first, *others = certain
    if first.path == "loss" and first.obstacle.cause is Cause.COUNT:
        remedy = "return the count with the metrics: return loss, jdml.with_count({}, count)"
    also = f" Likewise, {'; '.join(map(str, others))}." if others else ""
    raise SplitLossError(
        f"{config.caller}: {first}, but {parts} would each compute it on their own part of the "
        f"batch.{also} For the result of one device, {remedy}. {PER_PART_ADVICE}"
    )
