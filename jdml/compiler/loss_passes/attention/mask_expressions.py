"""Expression trees that recompute an attention mask from the small arrays it was built from.

A model may build a dense [queries, keys] mask from positions and a padding vector. Fused attention
receives only such sources, and evaluates a ``MaskExpression`` to get the mask for all queries or
for one block of them. ``MaskExpressionBuilder`` derives the expression from a ``MaskView``, the
fusion pass's record of how the model computed the mask.

An expression refers to its sources by index and holds no arrays. Identical layers therefore have
equal expressions, and share one traced and compiled function.
"""

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml.compiler.loss_passes.attention.dim_labels import AttentionDims, flatten_labels
from jdml.compiler.loss_passes.attention.mask_views import MaskCondition, MaskView
from jdml.kernels.attention.visible import Span
from jdml.sharding.operations.region import unify_varying_axes


class MaskInputs(NamedTuple):
    """The run-time inputs of a ``MaskExpression``.

    Attributes:
      arrays: The source arrays, each broadcastable to the scores.
      rank: The rank of the scores.
      queries: The range of queries to compute the mask for.
      num_keys: The number of key positions.
    """

    arrays: Sequence[jax.Array]
    rank: int
    queries: Span
    num_keys: int

    @classmethod
    def for_all_queries(
        cls, arrays: Sequence[jax.Array], query: jax.Array, key: jax.Array
    ) -> MaskInputs:
        """Returns inputs that select every query."""
        return cls(arrays, query.ndim, Span(0, query.shape[-2]), key.shape[-2])


class MaskExpression(NamedTuple):
    """A tree node that computes ``function(*operands, *params)``.

    A leaf has no operands, and computes ``function(mask_inputs, *params)``.
    """

    function: Callable[..., Any]
    operands: tuple[MaskExpression, ...] = ()
    params: tuple[Any, ...] = ()

    def __call__(self, inputs: MaskInputs) -> jax.Array:
        """Evaluates the tree. The result has the rank of the scores and broadcasts to them."""
        arguments: list[Any] = [x(inputs) for x in self.operands] or [inputs]
        return jax.lax.broadcast_to_rank(self.function(*arguments, *self.params), inputs.rank)


class MaskExpressionBuilder:
    """A builder for the expressions of one attention, which collects their ``sources``."""

    def __init__(self, layout: AttentionDims) -> None:
        self.layout = layout
        self.sources: list[MaskView] = []

    def from_view(self, view: MaskView) -> MaskExpression:
        """Returns an expression that computes the view, adding to ``sources`` as needed.

        The first matching case applies: a uniform constant becomes a scalar; an iota over queries
        or keys becomes positions; an elementwise operation is recomputed if that saves memory; and
        anything else becomes a source. A view's ``varying_labels`` identify the dims of the scores
        along which its values vary.
        """
        if view.array.is_constant and not view.varying_labels and view.uniform_value is not None:
            return MaskExpression(_evaluate_scalar, params=(view.uniform_value, view.dtype))
        is_iota = view.name == "iota"
        if is_iota and view.varying_labels in ({self.layout.queries}, {self.layout.keys}):
            return make_positions(self.layout.queries in view.varying_labels, view.dtype)
        if view.operands and not _has_full_size_source(view, frozenset(flatten_labels(view.dims))):
            return apply_operation(view, map(self.from_view, view.operands))
        return self.from_source(view)

    def from_source(self, view: MaskView) -> MaskExpression:
        """Returns an expression that reads the view from ``sources``, without recomputing it."""
        if view not in self.sources:
            self.sources.append(view)
        varies = tuple(not view.varying_labels.isdisjoint(dim) for dim in self.layout.score_dims)
        return MaskExpression(_read_source, params=(self.sources.index(view), varies))

    def from_condition(self, condition: MaskCondition) -> MaskExpression:
        """Returns a boolean expression that is True where the condition holds."""
        return MaskExpression(
            is_among, (self.from_view(condition.view),), (condition.values, condition.is_negated)
        )


def apply_operation(view: MaskView, operands: Iterable[MaskExpression]) -> MaskExpression:
    """Returns an expression that applies the view's elementwise operation to ``operands``."""
    equation = view.array.equation
    assert equation is not None
    params = tuple((k, None if "sharding" in k else x) for k, x in equation.params.items())
    return MaskExpression(_bind_primitive, tuple(operands), (equation.primitive, params))


def make_positions(for_queries: bool, dtype: Any) -> MaskExpression:
    """Returns an expression for the position of each query, or else of each key."""
    return MaskExpression(_evaluate_positions, params=(for_queries, dtype))


def and_masks(first: MaskExpression | None, second: MaskExpression) -> MaskExpression:
    """Returns the logical AND of two masks, treating None as all True."""
    return second if first is None else MaskExpression(jnp.logical_and, (first, second))


def is_among(x: jax.Array, values: frozenset[Any], is_negated: bool) -> jax.Array:
    """Tests elementwise whether ``x`` is in ``values``, or not in them if ``is_negated``."""
    tests = (x == jnp.asarray(value, x.dtype) for value in sorted(values))
    is_member = functools.reduce(jnp.logical_or, tests)
    return ~is_member if is_negated else is_member


def _has_full_size_source(view: MaskView, labels: frozenset[int]) -> bool:
    """Checks whether the view reads an array that varies along all the dims in ``labels``.

    If so, recomputing the view from its operands would save no memory.
    """
    if view.operands:
        return any(
            x.varying_labels >= labels and _has_full_size_source(x, labels) for x in view.operands
        )
    return view.name != "iota"


def _read_source(inputs: MaskInputs, index: int, varies: Sequence[bool]) -> jax.Array:
    """Returns a source for the selected queries, with size 1 in dims where it does not vary."""
    # An iota over the batch or the heads arrives broadcast along its other dims.
    x = inputs.arrays[index][..., *(slice(None if keep else 1) for keep in varies)]
    return inputs.queries.of(x, -2)


def _evaluate_scalar(_: MaskInputs, value: Any, dtype: Any) -> jax.Array:
    return jnp.asarray(value, dtype)


def _evaluate_positions(inputs: MaskInputs, for_queries: bool, dtype: Any) -> jax.Array:
    start, size = inputs.queries
    positions = start + jnp.arange(size)[:, None] if for_queries else jnp.arange(inputs.num_keys)
    return positions.astype(dtype)


def _bind_primitive(*arguments: Any) -> jax.Array:
    *operands, primitive, params = arguments
    return primitive.bind(*unify_varying_axes(*jnp.broadcast_arrays(*operands)), **dict(params))
