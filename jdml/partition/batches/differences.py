"""Names the results of a loss that change if parts of the batch compute it and are averaged."""

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

import jax
from flax import nnx

from jdml._typing import PyTree
from jdml.sharding.counts import split_count
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.graph import Array, Node
from jdml.tracing.growth import Cause, Growth, growth_of, is_users
from jdml.tracing.mixing import Way, find_mixing
from jdml.tracing.primitives import Kind
from jdml.tracing.trace import Trace, trace

_MOST_LISTED = 6


class Difference(NamedTuple):
    """A result, such as ``"loss"`` or ``"metrics/accuracy"``, what it does, and at which line."""

    path: str
    does: str
    line: str

    def __str__(self) -> str:
        return f"{'The loss' if self.path == 'loss' else self.path} {self.does} at {self.line}"


class Parts(NamedTuple):
    """How the parts of the batch relate.

    Attributes:
      workers: If the parts are those of workers alone, their axes; see ``find_mixing``.
      in_turn: Whether each part gets the model state that the one before has returned.
    """

    workers: Collection[str] = ()
    in_turn: bool = False


def find_differences(
    loss: Callable[..., Any],
    arguments: Sequence[PyTree],
    sample_dims: Sequence[int | None],
    parts: Parts,
    axis_names: Sequence[str] = (),
) -> Iterator[Difference]:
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

    def traced(times: int) -> Trace:
        def repeated(x: jax.Array, dim: int | None) -> jax.Array:
            return x if dim is None else jax.lax.concatenate([x] * times, dim)

        larger = jax.eval_shape(lambda xs: list(map(repeated, xs, sample_dims)), leaves)
        return trace(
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
        return _differences(traced(1), {}, parts)
    growth = growth_of(traces[0].graph, traces[1].graph, times * min(sizes))
    return _differences(traces[0], growth, parts)


def _differences(traced: Trace, growth: dict[Array, Growth], parts: Parts) -> Iterator[Difference]:
    graph = traced.graph
    loss, (metrics, state) = traced.rebuild(graph.results)
    metrics, count = split_count(metrics)
    has_count = isinstance(count, Array) and graph.has_samples(count)
    makers = {x: node for node in graph.nodes for x in node.results}
    results = {"loss": loss, "metrics": metrics, "state": state}
    for path, x in leaves_with_paths(results, is_leaf=lambda x: isinstance(x, nnx.RngState)):
        if not isinstance(x, Array) or x not in makers:
            continue
        is_state, maker = path.startswith("state"), makers[x]
        is_updated_in_turn = is_state and parts.in_turn
        causes = growth.get(x, Growth()).causes
        if is_state or not has_count:
            causes.pop(Cause.PLAIN_MEAN, None)
        # A total to which every part adds its own samples ends as that of the whole batch.
        is_total = maker.name == "add" and not set(maker.operands).isdisjoint(graph.scope.arguments)
        if is_updated_in_turn and is_total and set(causes) in ({Cause.SUM}, {Cause.SIZE}):
            continue
        mixing = graph.has_samples(x) and find_mixing(
            graph, x, spanning=parts.workers, keeps_groups=bool(parts.workers)
        )
        if mixing and (mixing.way is not Way.COUNT or is_state or not has_count):
            yield Difference(path, mixing.way.value, mixing.line)
        elif cause := next((c for c in Cause if c in causes and is_users(causes[c])), None):
            yield Difference(path, cause.value, causes[cause].line)
        elif graph.has_samples(x) and any(map(graph.samples_in, x.dims)):
            yield Difference(path, "has a row for each sample", maker.line)
        elif is_updated_in_turn:
            update = _last_change(x, makers)
            if update.kind is not Kind.ANNOTATION and is_users(update):
                yield Difference(path, "is updated for each micro-batch", update.line)


def _last_change(array: Array, makers: dict[Array, Node]) -> Node:
    """The last operation that does more than pass the array through a call or a loop, if any."""
    node, seen = makers[array], {array}
    while node.kind is Kind.ANNOTATION and (array := node.operands[0]) in makers.keys() - seen:
        node = makers[array]
        seen.add(array)
    return node


def listed(differences: Iterator[Difference]) -> list[Difference]:
    """The first few; the states of many layers at one line count as one."""
    found: dict[Any, Difference] = {}
    for x in differences:
        parts = x.path.split("/")
        found.setdefault((parts[0], parts[-1], x.does, x.line), x)
        if len(found) == _MOST_LISTED:
            break
    return list(found.values())
