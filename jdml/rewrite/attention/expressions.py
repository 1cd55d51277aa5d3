"""Computes a mask, or some of its rows, from the small arrays that the model makes it of.

An expression holds no arrays, and refers to them by number. Equal layers therefore have equal
expressions, and share one traced and compiled function.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml.models.attention.visible import Span
from jdml.rewrite.attention.labels import Layout, labels_in
from jdml.rewrite.attention.views import Factor, View
from jdml.sharding.region import alike


class Inputs(NamedTuple):
    """The ``arrays`` of the expressions, which broadcast to the scores, and the wanted rows."""

    arrays: Sequence[jax.Array]
    rank: int
    queries: Span
    num_keys: int

    @classmethod
    def of(cls, arrays: Sequence[jax.Array], query: jax.Array, key: jax.Array) -> "Inputs":
        """The inputs for all rows."""
        return cls(arrays, query.ndim, Span(0, query.shape[-2]), key.shape[-2])


class Expression(NamedTuple):
    """``function(*operands, *params)``; a function without operands gets the ``Inputs``."""

    function: Callable[..., Any]
    operands: tuple["Expression", ...] = ()
    params: tuple[Any, ...] = ()

    def __call__(self, inputs: Inputs) -> jax.Array:
        """Its array, which has the rank of the scores and broadcasts to them."""
        arguments: list[Any] = [x(inputs) for x in self.operands] or [inputs]
        return jax.lax.broadcast_to_rank(self.function(*arguments, *self.params), inputs.rank)


class Expressions:
    """Translates the views of one attention, and collects the ``sources`` that they read."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.sources: list[View] = []

    def of_view(self, view: View) -> Expression:
        """The expression with the view's values."""
        if view.formula.is_constant and not view.labels and view.number is not None:
            return Expression(_number, params=(view.number, view.dtype))
        if view.name == "iota" and view.labels in ({self.layout.queries}, {self.layout.keys}):
            return positions(self.layout.queries in view.labels, view.dtype)
        if view.operands and not _has_whole_source(view, frozenset(labels_in(view.dims))):
            equation = view.formula.equation
            assert equation is not None
            params = tuple((k, None if "sharding" in k else x) for k, x in equation.params.items())
            operands = tuple(map(self.of_view, view.operands))
            return Expression(_bind, operands, (equation.primitive, params))
        if view not in self.sources:
            self.sources.append(view)
        varies = tuple(not view.labels.isdisjoint(dim) for dim in self.layout.of_scores)
        return Expression(_source, params=(self.sources.index(view), varies))

    def of_factor(self, factor: Factor) -> Expression:
        """True where the condition holds."""
        return Expression(is_among, (self.of_view(factor.view),), factor[1:])


def positions(of_queries: bool, dtype: Any) -> Expression:
    """The position of each query, or of each key."""
    return Expression(_positions, params=(of_queries, dtype))


def both(first: Expression | None, second: Expression) -> Expression:
    """True where both are; None is always true."""
    return second if first is None else Expression(jnp.logical_and, (first, second))


def is_among(x: jax.Array, values: frozenset[Any], is_negated: bool) -> jax.Array:
    """Evaluates a ``Factor``."""
    tests = (x == jnp.asarray(value, x.dtype) for value in sorted(values))
    found = functools.reduce(jnp.logical_or, tests)
    return ~found if is_negated else found


def _has_whole_source(view: View, labels: frozenset[int]) -> bool:
    """Whether an array with all these labels enters the view, so that its parts are no smaller."""
    if view.operands:
        return any(x.labels >= labels and _has_whole_source(x, labels) for x in view.operands)
    return view.name != "iota"


def _source(inputs: Inputs, number: int, varies: Sequence[bool]) -> jax.Array:
    # An iota of the samples or the heads is repeated along its other dims.
    x = inputs.arrays[number][..., *(slice(None if whole else 1) for whole in varies)]
    return inputs.queries.of(x, -2)


def _number(_: Inputs, value: Any, dtype: Any) -> jax.Array:
    return jnp.asarray(value, dtype)


def _positions(inputs: Inputs, of_queries: bool, dtype: Any) -> jax.Array:
    start, size = inputs.queries
    found = start + jnp.arange(size)[:, None] if of_queries else jnp.arange(inputs.num_keys)
    return found.astype(dtype)


def _bind(*arguments: Any) -> jax.Array:
    *operands, primitive, params = arguments
    return primitive.bind(*alike(*jnp.broadcast_arrays(*operands)), **dict(params))
