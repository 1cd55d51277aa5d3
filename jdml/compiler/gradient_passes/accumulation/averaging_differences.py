"""Finds the results of a loss that change when it is averaged over the parts of a batch.

A *part* is a micro-batch or a worker's shard. Every result for which ``batch_splitting.parts``
finds no proof is reported::

    losses.mean()   # no difference
    losses.sum()    # "The loss sums over the samples at train.py:12"
    logits.max()    # "metrics/peak uses a statistic of the batch at train.py:13"
"""

import functools
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
from flax import nnx
from jax.extend.core import Literal

from jdml._typing import PyTree
from jdml.compiler.analysis.batch_splitting.forms import SplitDim
from jdml.compiler.analysis.batch_splitting.parts import PartsProof
from jdml.compiler.analysis.batch_splitting.relations import (
    FROM_WEIGHTS,
    Cause,
    Obstacle,
    Relation,
    Scale,
)
from jdml.runtime.warn import log_once_per_job
from jdml.sharding.batches.counts import split_count
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.call import trace_call
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.signature import is_prng_key
from jdml.tracing.walk import is_float

_log = logging.getLogger("jdml.train")

_MAX_LISTED = 6


class AveragingDifference(NamedTuple):
    """A result that averaging changes, or may change.

    Attributes:
      path: The result's name, such as ``"loss"`` or ``"metrics/accuracy"``.
      obstacle: The reason.
      is_sum: Whether adding the values of the parts gives the right value. For the model's state,
        it is their increments that must be added.
    """

    path: str
    obstacle: Obstacle
    is_sum: bool = False

    @property
    def is_running_total(self) -> bool:
        """Whether the result is a counter in the model's state, such as ``seen + len(x)``."""
        return self.is_sum and self.path.startswith("state")

    def __str__(self) -> str:
        return f"{'The loss' if self.path == 'loss' else self.path} {self.obstacle}"


class AveragingSetup(NamedTuple):
    """The way in which the batch is split into parts.

    Attributes:
      num_parts: At least 2.
      worker_axes: The workers' mesh axes, if each part is the contiguous shard of a worker.
        Otherwise the parts are interleaved.
      is_sequential: Whether each part gets the model state that the previous one returned.
      checks_balance: As for ``PartsProof``.
    """

    num_parts: int
    worker_axes: Sequence[str] = ()
    is_sequential: bool = False
    checks_balance: bool = False


def find_differences(
    loss: Callable[..., Any],
    arguments: Sequence[PyTree],
    sample_dims: Sequence[int | None],
    setup: AveragingSetup,
    axis_names: Sequence[str] = (),
) -> list[AveragingDifference]:
    """Returns the results that are not proved to be the whole batch's, starting with the loss.

    A loss that is written for the size of one part has no whole batch to differ from.

    Args:
      loss: ``(params, model_state, batch, key) -> (loss, (metrics, model_state))``.
      arguments: The four arguments of ``loss`` for one part, or their shapes.
      sample_dims: The batch dim of each leaf of the batch, or None for a leaf without one.
      setup: The way in which the batch is split.
      axis_names: Axes that the loss may use in collectives, in addition to those of enclosing
        ``vmap`` or ``shard_map`` calls.
    """
    params, state, batch, key = arguments
    # JAX treats a dim of size 1 specially, so two examples stand for one.
    has_one_row = 1 in get_batch_sizes(batch, sample_dims)

    def trace(times: int, axes: Sequence[str]) -> Any:
        larger = repeat_batch(batch, sample_dims, times * (1 + has_one_row))
        return trace_call(loss, params, state, larger, key, axis_names=axes)

    try:
        part = trace(1, axis_names)
        whole = trace(setup.num_parts, [*axis_names, *setup.worker_axes])
    except Exception as error:  # A loss that is written for one size may fail in any way.
        trace_call(loss, *arguments, axis_names=axis_names)  # raises if the size was not the cause
        log_skipped_check(type(error).__name__)
        return []

    relations = [Relation(labels=FROM_WEIGHTS)] * len(jax.tree.leaves(params))
    for path, _ in leaves_with_paths({"state": state}):
        relations.append(Relation(scale=None, labels=FROM_WEIGHTS, base=path))
    for leaf, dim in zip(jax.tree.leaves(batch), sample_dims, strict=True):
        if dim is None:
            relations.append(Relation())
        else:
            stride = leaf.shape[dim] * (1 + has_one_row) if setup.worker_axes else 1
            relations.append(Relation(SplitDim(dim, stride)))
    relations += [Relation()] * len(jax.tree.leaves(key))
    inputs = [x for x, is_input in zip(relations, part.is_input, strict=True) if is_input]
    proof = PartsProof(setup.num_parts, setup.worker_axes, setup.checks_balance)
    results = proof.relate(whole.jaxpr, part.jaxpr, inputs)
    differences = _judge_results(part, results, setup)
    if has_one_row and any(takes_only_row(x.obstacle) for x in differences):
        return []
    return differences


def _judge_results(
    part: Any, relations: Sequence[Relation], setup: AveragingSetup
) -> list[AveragingDifference]:
    """Returns at most one difference for each leaf of the loss, the metrics and the model state."""
    variables = part.jaxpr.outvars
    producers = {id(x): (equation,) for equation in part.jaxpr.eqns for x in equation.outvars}
    loss, (metrics, state) = part.rebuild(list(map(_Result, relations, variables)))
    # A loss may report a count, such as its number of tokens, which weights the average.
    metrics, count = split_count(metrics)
    is_weighted = isinstance(count, _Result) and bool(count.relation.form)
    results = {"loss": loss, "metrics": metrics, "state": state}
    differences = []
    for path, result in leaves_with_paths(results, is_leaf=_is_leaf):
        if not isinstance(result, _Result) or is_prng_key(result.variable.aval):
            continue
        if setup.worker_axes and path.startswith("metrics") and _counts_workers(result):
            continue
        relation = result.relation
        is_state = path.startswith("state")
        is_incremented = relation.base == path
        obstacle = relation.find_averaging_obstacle(is_weighted and not is_state)
        is_sum = relation.is_sum and (is_incremented if is_state else not relation.obstacle)
        if is_state and not is_sum:
            if (obstacle or relation.form) and not is_float(result.variable.aval):
                obstacle = Obstacle(Cause.INTEGERS, obstacle.path if obstacle else ())
            elif setup.is_sequential and not (obstacle or (is_incremented and not relation.scale)):
                obstacle = Obstacle(Cause.UPDATED, ())
        if obstacle:
            producer = producers.get(id(result.variable), ())  # A literal has none, and no hash.
            obstacle = obstacle._replace(path=obstacle.path or producer)
            differences.append(AveragingDifference(path, obstacle, is_sum))
    return differences


class _Result(NamedTuple):
    relation: Relation
    variable: Any


def _counts_workers(result: _Result) -> bool:
    """Checks for a number such as ``axis_size``, which a part has in place of the whole's 1."""
    return isinstance(result.variable, Literal) and result.relation.scale == Scale(parts=1)


def _is_leaf(node: Any) -> bool:
    return isinstance(node, _Result | nnx.RngState)


def takes_only_row(obstacle: Obstacle) -> bool:
    """Checks whether code for a part with one row takes that out, as in ``batch[0]``.

    Such code is written for one part: on the whole batch it would ignore the other rows.
    """
    names = map(get_primitive_name, obstacle.path[-1:])
    return any(name in ("slice", "dynamic_slice") for name in names)


@functools.cache  # A planner checks the same loss for many splits of the batch.
def log_skipped_check(error_type: str) -> None:
    """Tells the user that a loss cannot be compared with that of the whole batch."""
    log_once_per_job(
        _log,
        "The loss raises %s for a larger batch, so it was not checked for sums and other results "
        "that change when the batch is split. Take sizes from the batch's shape.",
        error_type,
    )


def get_batch_sizes(batch: PyTree, dims: Sequence[int | None]) -> set[int]:
    """Returns the sizes of the batch dims."""
    leaves = zip(jax.tree.leaves(batch), dims, strict=True)
    return {leaf.shape[dim] for leaf, dim in leaves if dim is not None}


def repeat_batch(batch: PyTree, dims: Sequence[int | None], times: int) -> PyTree:
    """Returns the shapes of a batch with ``times`` as many examples."""
    leaves, structure = jax.tree.flatten(batch)

    def repeat(leaf: jax.Array, dim: int | None) -> jax.Array:
        return leaf if dim is None else jax.lax.concatenate([leaf] * times, dim)

    repeated = jax.eval_shape(lambda leaves: list(map(repeat, leaves, dims)), leaves)
    return jax.tree.unflatten(structure, repeated)


def select_for_report(differences: Iterable[AveragingDifference]) -> list[AveragingDifference]:
    """Returns the first few differences, listing the same state of several layers only once."""
    distinct: dict[Any, AveragingDifference] = {}
    for difference in differences:
        keys = difference.path.split("/")
        distinct.setdefault((keys[0], keys[-1], str(difference.obstacle)), difference)
    return list(distinct.values())[:_MAX_LISTED]
