"""Finds the counters in a model's state, whose increments the workers must add up.

If each worker (data-parallel replica) computes its own loss, it also updates its own copy of the
model state. The mean of these copies is right for a running mean and for a step counter, but not
for a *running total* over the examples::

    mean = 0.9 * mean + 0.1 * x.mean()   # averaged
    steps = steps + 1                    # equal on all workers
    seen = seen + len(x)                 # a running total
    hits = hits.at[labels].add(1)        # a running total
    last = labels[0]                     # an integer that can be neither averaged nor added

``LossCaller`` classifies the state in the first trace, and the step then calls ``add_increments``.
"""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from jdml._internals.errors import Failure
from jdml._typing import PyTree
from jdml.compiler.analysis.batch_size_dependence import (
    BatchSizeDependence,
    DependenceCause,
    find_batch_size_dependence,
)
from jdml.compiler.analysis.graph import GraphArray, GraphNode
from jdml.compiler.analysis.trace import TracedGraph, trace_graph
from jdml.compiler.gradient_passes.accumulation.averaging_differences import AveragingDifference
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.primitives import OpKind
from jdml.tracing.signature import is_prng_key
from jdml.tracing.walk import is_float


class StateUpdates(NamedTuple):
    """How a loss updates the leaves of its model state, whose paths begin with ``state``.

    Attributes:
      totals: The running totals over one worker's examples.
      incremented: All leaves to which the loss only adds, including the totals.
      other_integers: The remaining integers that depend on the batch.
    """

    totals: frozenset[str] = frozenset()
    incremented: frozenset[str] = frozenset()
    other_integers: tuple[AveragingDifference, ...] = ()


def find_state_updates(
    loss: Callable[..., PyTree],
    arguments: Sequence[PyTree],
    dims: Sequence[int | None],
    worker_axes: Sequence[str],
) -> StateUpdates:
    """Classifies the leaves of the model state.

    Args:
      loss: ``(params, model_state, batch, key) -> (loss, (metrics, model_state))``.
      arguments: The four arguments of ``loss`` on one worker, or their shapes.
      dims: The batch dim of each leaf of the batch, or None for a leaf without one.
      worker_axes: The workers' axes, which must be bound.
    """
    params, state, batch, key = arguments
    if not _list_leaves(state):
        return StateUpdates()

    def old_and_new(params: PyTree, batch: PyTree, state: PyTree, key: jax.Array) -> PyTree:
        old = _list_leaves(state)  # first, because NNX updates its variables in place
        _, (_, new_state) = loss(params, state, batch, key)
        return old, _list_leaves(new_state)

    def trace(times: int, axes_of_size_1: Sequence[str] = ()) -> TracedGraph | None:
        inputs = params, repeat_batch(batch, dims, times), state, key
        try:
            return trace_graph(old_and_new, *inputs, sample_dims=dims, axis_names=axes_of_size_1)
        except Exception as error:  # A loss that is written for one size may fail in any way.
            if Failure.NEEDS_EXPLICIT_AXES.matches(error):  # The caller then traces again.
                raise
            return None

    leaves = zip(jax.tree.leaves(batch), dims, strict=True)
    size = min((leaf.shape[dim] for leaf, dim in leaves if dim is not None), default=1)
    times = 1 if size > 1 else 2  # A single example does not reveal a sum.
    if (traced := trace(times)) is None:
        return StateUpdates()
    graph = traced.graph
    old, new = traced.rebuild(graph.results)
    producers = {array: node for node in graph.nodes for array in node.results}
    incremented = {}
    other_integers = []
    for path, array in new.items():
        if not isinstance(array, GraphArray) or array not in producers:
            continue
        if _is_incremented(array, old.get(path), producers):
            incremented[path] = array
        elif not is_float(array) and graph.depends_on_batch(array):
            reason = "holds integers from the batch"
            other_integers.append(AveragingDifference(path, reason, producers[array].line))

    def find_causes(other: TracedGraph | None) -> dict[str, set[DependenceCause]]:
        found = find_batch_size_dependence(graph, other.graph, times * size) if other else {}
        return {
            path: set(found.get(array, BatchSizeDependence()).causes)
            for path, array in incremented.items()
        }

    # An increment makes a running total if it grows with the batch.
    totals = set()
    if incremented:
        growing = {DependenceCause.SUM, DependenceCause.SIZE}
        of_larger_batch = find_causes(trace(2 * times))
        totals = {path for path, causes in of_larger_batch.items() if causes & growing}
    if totals:  # A loss may multiply by the number of workers itself.
        of_one_worker = find_causes(trace(times, worker_axes))
        totals = {path for path in totals if DependenceCause.SIZE not in of_one_worker[path]}
    return StateUpdates(frozenset(totals), frozenset(incremented), tuple(other_integers))


def add_increments(totals: Collection[str], old: PyTree, new: PyTree) -> PyTree:
    """Gives each worker's running totals the increments of all workers.

    Args:
      totals: The paths of :class:`StateUpdates`.
      old: The model state before the step, with or without a worker dim.
      new: The workers' model states after it.
    """
    old_leaves = jax.tree.leaves(old)
    leaves = []
    for (path, leaf), old_leaf in zip(leaves_with_paths({"state": new}), old_leaves, strict=True):
        if path in totals:
            increment = jnp.sum(leaf - old_leaf, axis=0, dtype=leaf.dtype)
            leaves.append(jnp.broadcast_to(old_leaf + increment, leaf.shape))
        else:
            leaves.append(leaf)
    return jax.tree.unflatten(jax.tree.structure(new), leaves)


def repeat_batch(batch: PyTree, dims: Sequence[int | None], times: int) -> PyTree:
    """Returns the shapes of a batch with ``times`` as many examples."""
    leaves, structure = jax.tree.flatten(batch)

    def repeat(leaf: jax.Array, dim: int | None) -> jax.Array:
        return leaf if dim is None else jax.lax.concatenate([leaf] * times, dim)

    repeated = jax.eval_shape(lambda leaves: list(map(repeat, leaves, dims)), leaves)
    return jax.tree.unflatten(structure, repeated)


def _list_leaves(state: PyTree) -> dict[str, PyTree]:
    """Returns the leaves by path, without random streams."""

    def is_stream(node: PyTree) -> bool:
        return isinstance(node, nnx.RngState)

    leaves = leaves_with_paths({"state": state}, is_leaf=is_stream)
    return {path: leaf for path, leaf in leaves if not is_stream(leaf) and not is_prng_key(leaf)}


def _is_incremented(
    array: GraphArray, old: GraphArray | None, producers: dict[GraphArray, GraphNode]
) -> bool:
    """Checks whether ``array`` is ``old``, or a sum that has ``old`` among its terms."""
    pending = [array]
    seen = set()
    while pending:
        term = pending.pop()
        if term is old:
            return True
        node = producers.get(term)
        if node is None or term in seen:
            continue
        seen.add(term)
        if node.name == "add" or node.kind is OpKind.ANNOTATION:
            pending.extend(node.operands)
        elif node.name in ("sub", "scatter-add"):
            pending.append(node.operands[0])
    return False
