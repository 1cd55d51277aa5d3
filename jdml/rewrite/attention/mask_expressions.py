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
from jdml.rewrite.attention.dim_labels import AttentionLayout, flatten_labels
from jdml.rewrite.attention.mask_views import MaskCondition, MaskView
from jdml.sharding.region import unify_varying_axes


class MaskInputs(NamedTuple):
    """The ``arrays`` of the expressions, which broadcast to the scores, and the wanted rows."""

    arrays: Sequence[jax.Array]
    rank: int
    queries: Span
    num_keys: int

    @classmethod
    def for_all_queries(
        cls, arrays: Sequence[jax.Array], query: jax.Array, key: jax.Array
    ) -> "MaskInputs":
        """The inputs for all rows."""
        return cls(arrays, query.ndim, Span(0, query.shape[-2]), key.shape[-2])


class MaskExpression(NamedTuple):
    """``function(*operands, *params)``; a function without operands gets the ``Inputs``."""

    function: Callable[..., Any]
    operands: tuple["MaskExpression", ...] = ()
    params: tuple[Any, ...] = ()

    def __call__(self, inputs: MaskInputs) -> jax.Array:
        """Its array, which has the rank of the scores and broadcasts to them."""
        arguments: list[Any] = [x(inputs) for x in self.operands] or [inputs]
        return jax.lax.broadcast_to_rank(self.function(*arguments, *self.params), inputs.rank)


class MaskExpressionBuilder:
    """Translates the views of one attention, and collects the ``sources`` that they read."""

    def __init__(self, layout: AttentionLayout) -> None:
        self.layout = layout
        self.sources: list[MaskView] = []

    def from_view(self, view: MaskView) -> MaskExpression:
        """The expression with the view's values."""
        if view.array.is_constant and not view.varying_labels and view.uniform_value is not None:
            return MaskExpression(_evaluate_scalar, params=(view.uniform_value, view.dtype))
        if view.name == "iota" and view.varying_labels in (
            {self.layout.queries},
            {self.layout.keys},
        ):
            return make_positions(self.layout.queries in view.varying_labels, view.dtype)
        if view.operands and not _has_full_size_source(view, frozenset(flatten_labels(view.dims))):
            equation = view.array.equation
            assert equation is not None
            params = tuple((k, None if "sharding" in k else x) for k, x in equation.params.items())
            operands = tuple(map(self.from_view, view.operands))
            return MaskExpression(_bind_primitive, operands, (equation.primitive, params))
        if view not in self.sources:
            self.sources.append(view)
        varies = tuple(not view.varying_labels.isdisjoint(dim) for dim in self.layout.score_dims)
        return MaskExpression(_read_source, params=(self.sources.index(view), varies))

    def from_condition(self, condition: MaskCondition) -> MaskExpression:
        """True where the condition holds."""
        return MaskExpression(is_among, (self.from_view(condition.view),), condition[1:])


def make_positions(for_queries: bool, dtype: Any) -> MaskExpression:
    """The position of each query, or of each key."""
    return MaskExpression(_evaluate_positions, params=(for_queries, dtype))


def and_masks(first: MaskExpression | None, second: MaskExpression) -> MaskExpression:
    """True where both are; None is always true."""
    return second if first is None else MaskExpression(jnp.logical_and, (first, second))


def is_among(x: jax.Array, values: frozenset[Any], is_negated: bool) -> jax.Array:
    """Evaluates a ``Factor``."""
    tests = (x == jnp.asarray(value, x.dtype) for value in sorted(values))
    found = functools.reduce(jnp.logical_or, tests)
    return ~found if is_negated else found


def _has_full_size_source(view: MaskView, labels: frozenset[int]) -> bool:
    """Whether an array with all these labels enters the view, so that its parts are no smaller."""
    if view.operands:
        return any(
            x.varying_labels >= labels and _has_full_size_source(x, labels) for x in view.operands
        )
    return view.name != "iota"


def _read_source(inputs: MaskInputs, index: int, varies: Sequence[bool]) -> jax.Array:
    # An iota of the samples or the heads is repeated along its other dims.
    x = inputs.arrays[index][..., *(slice(None if whole else 1) for whole in varies)]
    return inputs.queries.of(x, -2)


def _evaluate_scalar(_: MaskInputs, value: Any, dtype: Any) -> jax.Array:
    return jnp.asarray(value, dtype)


def _evaluate_positions(inputs: MaskInputs, for_queries: bool, dtype: Any) -> jax.Array:
    start, size = inputs.queries
    found = start + jnp.arange(size)[:, None] if for_queries else jnp.arange(inputs.num_keys)
    return found.astype(dtype)


def _bind_primitive(*arguments: Any) -> jax.Array:
    *operands, primitive, params = arguments
    return primitive.bind(*unify_varying_axes(*jnp.broadcast_arrays(*operands)), **dict(params))
