"""Follows the result of a batched matmul through scale, mask and softmax.

A softmax is recognized by its arithmetic: the logits, less any maximum of their row, are
exponentiated and divided by their sum. Operations that may be a scale or a mask are recorded, and
every other is an obstacle. The scores are followed beyond it, so that the report can name it.
"""

import dataclasses
import enum
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.rewrite.attention.formulas import Formula
from jdml.rewrite.attention.labels import Dims, regrouped
from jdml.rewrite.attention.report import Obstacle
from jdml.tracing.primitives import Kind, kind_of, name_of
from jdml.tracing.walk import aval_of, dtype_of, shape_of


class SoftmaxStep(enum.IntEnum):
    """How far the softmax has come. ``PEAK`` and ``SUM`` have one number for each row."""

    PEAK = 1
    SUM = 2
    LOGITS = 3
    EXPONENTIALS = 4
    WEIGHTS = 5


class Term(NamedTuple):
    """An operation of the scores in a ``dtype``, with ``operands`` that broadcast to ``dims``.

    Its ``name`` is one of

    - ``"mul"``, ``"div"``, ``"add"``, ``"sub"``, ``"convert"`` or ``"softmax"``;
    - ``"keep"`` or ``"hide"``, for what happens to a score where the first operand is True, when
      the hidden ones become the second;
    - ``"peak"``, which subtracts the maximum of the row and the operands, or ``"shift"``, which
      subtracts some other number from each row.
    """

    name: str
    dtype: Any
    operands: tuple[Formula, ...] = ()
    dims: Dims = ()


@dataclasses.dataclass(frozen=True, eq=False)
class Scores:
    """An array that is computed from the result of ``matmul``.

    Attributes:
      matmul: The equation.
      dims: The labels of the array's dims.
      stage: What the array holds.
      terms: What was done to the scores.
      floors: The scalars that a maximum includes besides its row.
      reduced: The labels over which a maximum or a sum was taken.
      logits: What was exponentiated.
      num_bytes: Bytes of the exponentials.
      obstacle: The first operation that fused attention does not have.
    """

    matmul: JaxprEqn
    dims: Dims
    stage: SoftmaxStep = SoftmaxStep.LOGITS
    terms: tuple[Term, ...] = ()
    floors: tuple[Formula, ...] = ()
    reduced: frozenset[int] = frozenset()
    logits: "Scores | None" = None
    num_bytes: int = 0
    obstacle: Obstacle | None = None

    @property
    def sizes(self) -> tuple[int, ...]:
        """The size of each label."""
        return shape_of(self.matmul.outvars[0])

    def changed(self, **fields: Any) -> "Scores":
        """A copy with other fields."""
        return dataclasses.replace(self, **fields)

    def followed_by(self, name: str, dtype: Any, *operands: Formula) -> "Scores":
        """A copy with one more term."""
        return self.changed(terms=(*self.terms, Term(name, dtype, operands, self.dims)))

    def blocked(self, obstacle: Obstacle | None) -> "Scores":
        """A copy with this obstacle, unless it has one."""
        return self.changed(obstacle=self.obstacle or obstacle)


def of_matmul(equation: JaxprEqn) -> Scores | None:
    """The result of a ``dot_general``, if queries and keys could be its operands.

    They have a dim of samples or heads in common, which a layer's weights and inputs do not.
    """
    (summed, _), (batched, _) = equation.params["dimension_numbers"]
    result = aval_of(equation.outvars[0])
    if len(summed) != 1 or not batched or not jnp.issubdtype(result.dtype, jnp.floating):
        return None
    return Scores(equation, tuple((i,) if size > 1 else () for i, size in enumerate(result.shape)))


def after(equation: JaxprEqn, operands: Sequence[Any]) -> Scores | None:
    """The result of an equation on scores and formulas, if it is scores."""
    name, kind, params = name_of(equation), kind_of(equation), equation.params
    scores = max((x for x in operands if isinstance(x, Scores)), key=lambda x: x.stage)
    if len(equation.outvars) != 1:
        return None
    shape = shape_of(equation.outvars[0])
    if kind is Kind.ANNOTATION:
        return scores
    if kind is Kind.ELEMENTWISE:
        return _elementwise(equation, operands, scores)
    dims: Dims | None = None
    if name in ("reduce_max", "reduce_sum"):
        return _reduced(equation, scores)
    if name == "transpose":
        dims = tuple(scores.dims[i] for i in params["permutation"])
    elif name == "broadcast_in_dim":
        old = dict(zip(params["broadcast_dimensions"], scores.dims, strict=True))
        dims = tuple(old.get(i, ()) for i in range(len(shape)))
    elif name == "squeeze" or (name == "reshape" and params["dimensions"] is None):
        dims = regrouped(scores.dims, scores.sizes, shape)
    elif kind is not Kind.REARRANGE:
        return None
    if dims is None:
        return scores.changed(dims=((),) * len(shape)).blocked(Obstacle.OTHER)
    return scores.changed(dims=dims)


def _reduced(equation: JaxprEqn, scores: Scores) -> Scores:
    axes, shape = equation.params["axes"], shape_of(equation.invars[0])
    labels = {label for i in axes for label in scores.dims[i]}
    is_max = name_of(equation) == "reduce_max"
    is_expected = scores.stage is (SoftmaxStep.LOGITS if is_max else SoftmaxStep.EXPONENTIALS)
    has_copies = math.prod(shape[i] for i in axes) != math.prod(scores.sizes[x] for x in labels)
    return scores.changed(
        dims=tuple(dim for i, dim in enumerate(scores.dims) if i not in axes),
        stage=SoftmaxStep.PEAK if is_max else SoftmaxStep.SUM,
        reduced=scores.reduced | labels,
    ).blocked(None if is_expected and labels and not has_copies else Obstacle.OTHER)


def _elementwise(equation: JaxprEqn, operands: Sequence[Any], scores: Scores) -> Scores:
    name, stage, result = name_of(equation), scores.stage, aval_of(equation.outvars[0])
    if len(scores.dims) != result.ndim:  # a scalar
        return scores.changed(dims=((),) * result.ndim).blocked(Obstacle.OTHER)
    others = [x for x in operands if x is not scores]
    are_formulas = len(others) == len(operands) - 1 and all(isinstance(x, Formula) for x in others)
    is_first = operands[0] is scores

    if name in ("convert_element_type", "copy"):
        is_wide = jnp.issubdtype(result.dtype, jnp.floating) and result.dtype.itemsize >= 2
        # Rounding changes the fillers, and with them the result of a query that sees no key.
        if stage in (SoftmaxStep.LOGITS, SoftmaxStep.PEAK) and result.dtype != dtype_of(
            equation.invars[0]
        ):
            scores = scores.followed_by("convert", result.dtype)
        return scores.blocked(None if is_wide else Obstacle.OTHER)
    # Any number may be subtracted from a row, and its gradient cancels.
    if stage is SoftmaxStep.PEAK and name == "stop_gradient":
        return scores
    if stage is SoftmaxStep.PEAK and name == "max" and are_formulas:
        is_number = others[0].is_constant and not others[0].aval.shape
        scores = scores.changed(floors=(*scores.floors, *others))
        return scores.blocked(None if is_number else Obstacle.OTHER)
    if stage is SoftmaxStep.LOGITS and name == "exp":
        num_bytes = result.size * result.dtype.itemsize
        return scores.changed(stage=SoftmaxStep.EXPONENTIALS, logits=scores, num_bytes=num_bytes)
    if is_first and len(others) == 1 and isinstance(rows := others[0], Scores):
        if (name, stage, rows.stage) == ("sub", SoftmaxStep.LOGITS, SoftmaxStep.PEAK):
            term = "peak" if rows.terms == scores.terms else "shift"
            return _with_rows(scores, rows).followed_by(term, result.dtype, *rows.floors)
        if (name, stage, rows.stage) == ("div", SoftmaxStep.EXPONENTIALS, SoftmaxStep.SUM):
            weights = _with_rows(scores, rows).changed(stage=SoftmaxStep.WEIGHTS)
            return weights.followed_by("softmax", result.dtype)
    if stage in (SoftmaxStep.LOGITS, SoftmaxStep.WEIGHTS) and are_formulas:
        if name == "select_n" and dtype_of(equation.invars[0]) == jnp.bool_:
            where_true = "keep" if operands[2] is scores else "hide"
            return scores.followed_by(where_true, result.dtype, *others)
        is_affine = name == "add" or (name in ("div", "sub") and is_first)
        if name == "mul" or (is_affine and stage is SoftmaxStep.LOGITS):
            return scores.followed_by(name, result.dtype, *others)
    return scores.blocked(_obstacle(name, stage))


def _with_rows(scores: Scores, rows: Scores) -> Scores:
    """Scores after an operation with the maxima or the sums of their rows."""
    # With as many keys as queries, the rows' numbers could also be broadcast along the wrong dim.
    expected = tuple(() if rows.reduced.issuperset(dim) else dim for dim in scores.dims)
    is_own = rows.matmul is scores.matmul and rows.logits is scores.logits
    scores = scores.blocked(rows.obstacle).changed(reduced=scores.reduced | rows.reduced)
    return scores.blocked(None if is_own and rows.dims == expected else Obstacle.OTHER)


def _obstacle(name: str, stage: SoftmaxStep) -> Obstacle:
    if stage is SoftmaxStep.WEIGHTS and name in ("mul", "div", "select_n"):
        return Obstacle.DROPOUT
    of_logits = {"add": Obstacle.BIAS, "tanh": Obstacle.SOFT_CAP}
    return of_logits.get(name, Obstacle.OTHER) if stage is SoftmaxStep.LOGITS else Obstacle.OTHER
