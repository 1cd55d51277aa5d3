"""Names the results of a loss that change if parts of the batch compute it and are averaged."""

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

import jax
from flax import nnx

from jdml._typing import PyTree
from jdml.sharding.counts import split_count
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.batch_size_dependence import (
    BatchSizeDependence,
    DependenceCause,
    find_batch_size_dependence,
    is_from_user_code,
)
from jdml.tracing.graph import GraphArray, GraphNode
from jdml.tracing.mixing import SampleMixingKind, find_mixing
from jdml.tracing.primitives import OpKind
from jdml.tracing.trace import TracedGraph, trace_graph

_MAX_LISTED = 6


class AveragingDifference(NamedTuple):
    """A result, such as ``"loss"`` or ``"metrics/accuracy"``, what it does, and at which line."""

    path: str
    description: str
    line: str

    def __str__(self) -> str:
        return (
            f"{'The loss' if self.path == 'loss' else self.path} {self.description} at {self.line}"
        )


class AveragingSetup(NamedTuple):
    """How the parts of the batch relate.

    Attributes:
      workers: If the parts are those of workers alone, their axes; see ``find_mixing``.
      in_turn: Whether each part gets the model state that the one before has returned.
    """

    worker_axes: Collection[str] = ()
    is_sequential: bool = False


def find_differences(
    loss: Callable[..., Any],
    arguments: Sequence[PyTree],
    sample_dims: Sequence[int | None],
    setup: AveragingSetup,
    axis_names: Sequence[str] = (),
) -> Iterator[AveragingDifference]:
    """The differences, with that of the loss first.

    Args:
      loss: ``(params, model_state, batch, key) -> (loss, (metrics, model_state))``.
      arguments: These four, with a batch of any size; shapes suffice.
      sample_dims: The dim of the samples in each leaf of the batch, or None.
      parts: How the parts relate.
      axis_names: Axes that the loss may use in collectives, besides those of surrounding maps.
    """
    params, model_state, batch, key = arguments
    leaves, structure = jax.tree.flatten(batch)
    sizes = [x.shape[dim] for x, dim in zip(leaves, sample_dims, strict=True) if dim is not None]

    def traced(times: int) -> TracedGraph:
        def repeated(x: jax.Array, dim: int | None) -> jax.Array:
            return x if dim is None else jax.lax.concatenate([x] * times, dim)

        larger = jax.eval_shape(lambda xs: list(map(repeated, xs, sample_dims)), leaves)
        return trace_graph(
            lambda params, batch, state, key: loss(params, state, batch, key),
            *(params, jax.tree.unflatten(structure, larger), model_state, key),
            sample_dims=sample_dims,
            axis_names=axis_names,
        )

    # One or two samples show too little. A loss that is written for one size of the batch may fail
    # in any way for another.
    times, traces = 1 if min(sizes, default=0) > 2 else 4, []
    with contextlib.suppress(Exception):
        traces = [traced(times), traced(2 * times)]
    if not (traces and sizes):
        return _check_results(traced(1), {}, setup)
    growth = find_batch_size_dependence(traces[0].graph, traces[1].graph, times * min(sizes))
    return _check_results(traces[0], growth, setup)


def _check_results(
    traced: TracedGraph, dependences: dict[GraphArray, BatchSizeDependence], setup: AveragingSetup
) -> Iterator[AveragingDifference]:
    graph = traced.graph
    loss, (metrics, state) = traced.rebuild(graph.results)
    metrics, count = split_count(metrics)
    has_count = isinstance(count, GraphArray) and graph.depends_on_batch(count)
    makers = {x: node for node in graph.nodes for x in node.results}
    results = {"loss": loss, "metrics": metrics, "state": state}
    for path, x in leaves_with_paths(results, is_leaf=lambda x: isinstance(x, nnx.RngState)):
        if not isinstance(x, GraphArray) or x not in makers:
            continue
        is_state, maker = path.startswith("state"), makers[x]
        is_updated_in_turn = is_state and setup.is_sequential
        causes = dependences.get(x, BatchSizeDependence()).causes
        if is_state or not has_count:
            causes.pop(DependenceCause.PLAIN_MEAN, None)
        # A total to which every part adds its own samples ends as that of the whole batch.
        is_total = maker.name == "add" and not set(maker.operands).isdisjoint(graph.scope.arguments)
        if (
            is_updated_in_turn
            and is_total
            and set(causes) in ({DependenceCause.SUM}, {DependenceCause.SIZE})
        ):
            continue
        mixing = graph.depends_on_batch(x) and find_mixing(
            graph, x, worker_axes=setup.worker_axes, is_contiguous=bool(setup.worker_axes)
        )
        if mixing and (mixing.kind is not SampleMixingKind.COUNT or is_state or not has_count):
            yield AveragingDifference(path, mixing.kind.value, mixing.line)
        elif cause := next(
            (c for c in DependenceCause if c in causes and is_from_user_code(causes[c])), None
        ):
            yield AveragingDifference(path, cause.value, causes[cause].line)
        elif graph.depends_on_batch(x) and any(map(graph.get_example_layout, x.dims)):
            yield AveragingDifference(path, "has a row for each sample", maker.line)
        elif is_updated_in_turn:
            update = _find_last_update(x, makers)
            if update.kind is not OpKind.ANNOTATION and is_from_user_code(update):
                yield AveragingDifference(path, "is updated for each micro-batch", update.line)


def _find_last_update(array: GraphArray, producers: dict[GraphArray, GraphNode]) -> GraphNode:
    """The last operation that does more than pass the array through a call or a loop, if any."""
    node, seen = producers[array], {array}
    while node.kind is OpKind.ANNOTATION and (array := node.operands[0]) in producers.keys() - seen:
        node = producers[array]
        seen.add(array)
    return node


def select_for_report(differences: Iterator[AveragingDifference]) -> list[AveragingDifference]:
    """The first few; the states of many layers at one line count as one."""
    found: dict[Any, AveragingDifference] = {}
    for x in differences:
        parts = x.path.split("/")
        found.setdefault((parts[0], parts[-1], x.description, x.line), x)
        if len(found) == _MAX_LISTED:
            break
    return list(found.values())
