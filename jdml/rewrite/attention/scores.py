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

from jdml.rewrite.attention.dim_labels import DimLabels, reshape_labels
from jdml.rewrite.attention.report import FusionObstacle
from jdml.rewrite.attention.symbolic_arrays import SymbolicArray
from jdml.tracing.primitives import OpKind, get_op_kind, name_of
from jdml.tracing.walk import get_aval, get_dtype, get_shape


class SoftmaxStage(enum.IntEnum):
    """How far the softmax has come. ``PEAK`` and ``SUM`` have one number for each row."""

    ROW_MAX = 1
    ROW_SUM = 2
    LOGITS = 3
    EXPONENTIALS = 4
    WEIGHTS = 5


class ScoreOp(NamedTuple):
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
    operands: tuple[SymbolicArray, ...] = ()
    dims: DimLabels = ()


@dataclasses.dataclass(frozen=True, eq=False)
class TrackedScores:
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
    dims: DimLabels
    stage: SoftmaxStage = SoftmaxStage.LOGITS
    ops: tuple[ScoreOp, ...] = ()
    floors: tuple[SymbolicArray, ...] = ()
    reduced: frozenset[int] = frozenset()
    logits: "TrackedScores | None" = None
    num_bytes: int = 0
    obstacle: FusionObstacle | None = None

    @property
    def sizes(self) -> tuple[int, ...]:
        """The size of each label."""
        return get_shape(self.matmul.outvars[0])

    def replace(self, **fields: Any) -> "TrackedScores":
        """A copy with other fields."""
        return dataclasses.replace(self, **fields)

    def with_op(self, name: str, dtype: Any, *operands: SymbolicArray) -> "TrackedScores":
        """A copy with one more term."""
        return self.replace(terms=(*self.ops, ScoreOp(name, dtype, operands, self.dims)))

    def with_obstacle(self, obstacle: FusionObstacle | None) -> "TrackedScores":
        """A copy with this obstacle, unless it has one."""
        return self.replace(obstacle=self.obstacle or obstacle)


def start_tracking(equation: JaxprEqn) -> TrackedScores | None:
    """The result of a ``dot_general``, if queries and keys could be its operands.

    They have a dim of samples or heads in common, which a layer's weights and inputs do not.
    """
    (summed, _), (batched, _) = equation.params["dimension_numbers"]
    result = get_aval(equation.outvars[0])
    if len(summed) != 1 or not batched or not jnp.issubdtype(result.dtype, jnp.floating):
        return None
    return TrackedScores(
        equation, tuple((i,) if size > 1 else () for i, size in enumerate(result.shape))
    )


def propagate(equation: JaxprEqn, operands: Sequence[Any]) -> TrackedScores | None:
    """The result of an equation on scores and formulas, if it is scores."""
    name, kind, params = name_of(equation), get_op_kind(equation), equation.params
    scores = max((x for x in operands if isinstance(x, TrackedScores)), key=lambda x: x.stage)
    if len(equation.outvars) != 1:
        return None
    shape = get_shape(equation.outvars[0])
    if kind is OpKind.ANNOTATION:
        return scores
    if kind is OpKind.ELEMENTWISE:
        return _propagate_elementwise(equation, operands, scores)
    dims: DimLabels | None = None
    if name in ("reduce_max", "reduce_sum"):
        return _propagate_reduction(equation, scores)
    if name == "transpose":
        dims = tuple(scores.dims[i] for i in params["permutation"])
    elif name == "broadcast_in_dim":
        old = dict(zip(params["broadcast_dimensions"], scores.dims, strict=True))
        dims = tuple(old.get(i, ()) for i in range(len(shape)))
    elif name == "squeeze" or (name == "reshape" and params["dimensions"] is None):
        dims = reshape_labels(scores.dims, scores.sizes, shape)
    elif kind is not OpKind.REARRANGE:
        return None
    if dims is None:
        return scores.replace(dims=((),) * len(shape)).with_obstacle(FusionObstacle.OTHER)
    return scores.replace(dims=dims)


def _propagate_reduction(equation: JaxprEqn, scores: TrackedScores) -> TrackedScores:
    axes, shape = equation.params["axes"], get_shape(equation.invars[0])
    labels = {label for i in axes for label in scores.dims[i]}
    is_max = name_of(equation) == "reduce_max"
    is_expected = scores.stage is (SoftmaxStage.LOGITS if is_max else SoftmaxStage.EXPONENTIALS)
    has_copies = math.prod(shape[i] for i in axes) != math.prod(scores.sizes[x] for x in labels)
    return scores.replace(
        dims=tuple(dim for i, dim in enumerate(scores.dims) if i not in axes),
        stage=SoftmaxStage.ROW_MAX if is_max else SoftmaxStage.ROW_SUM,
        reduced=scores.reduced | labels,
    ).with_obstacle(None if is_expected and labels and not has_copies else FusionObstacle.OTHER)


def _propagate_elementwise(
    equation: JaxprEqn, operands: Sequence[Any], scores: TrackedScores
) -> TrackedScores:
    name, stage, result = name_of(equation), scores.stage, get_aval(equation.outvars[0])
    if len(scores.dims) != result.ndim:  # a scalar
        return scores.replace(dims=((),) * result.ndim).with_obstacle(FusionObstacle.OTHER)
    others = [x for x in operands if x is not scores]
    are_formulas = len(others) == len(operands) - 1 and all(
        isinstance(x, SymbolicArray) for x in others
    )
    is_first = operands[0] is scores

    if name in ("convert_element_type", "copy"):
        is_wide = jnp.issubdtype(result.dtype, jnp.floating) and result.dtype.itemsize >= 2
        # Rounding changes the fillers, and with them the result of a query that sees no key.
        if stage in (SoftmaxStage.LOGITS, SoftmaxStage.ROW_MAX) and result.dtype != get_dtype(
            equation.invars[0]
        ):
            scores = scores.with_op("convert", result.dtype)
        return scores.with_obstacle(None if is_wide else FusionObstacle.OTHER)
    # Any number may be subtracted from a row, and its gradient cancels.
    if stage is SoftmaxStage.ROW_MAX and name == "stop_gradient":
        return scores
    if stage is SoftmaxStage.ROW_MAX and name == "max" and are_formulas:
        is_number = others[0].is_constant and not others[0].aval.shape
        scores = scores.replace(floors=(*scores.floors, *others))
        return scores.with_obstacle(None if is_number else FusionObstacle.OTHER)
    if stage is SoftmaxStage.LOGITS and name == "exp":
        num_bytes = result.size * result.dtype.itemsize
        return scores.replace(stage=SoftmaxStage.EXPONENTIALS, logits=scores, num_bytes=num_bytes)
    if is_first and len(others) == 1 and isinstance(rows := others[0], TrackedScores):
        if (name, stage, rows.stage) == ("sub", SoftmaxStage.LOGITS, SoftmaxStage.ROW_MAX):
            term = "peak" if rows.ops == scores.ops else "shift"
            return _combine_with_row_statistic(scores, rows).with_op(
                term, result.dtype, *rows.floors
            )
        if (name, stage, rows.stage) == ("div", SoftmaxStage.EXPONENTIALS, SoftmaxStage.ROW_SUM):
            weights = _combine_with_row_statistic(scores, rows).replace(stage=SoftmaxStage.WEIGHTS)
            return weights.with_op("softmax", result.dtype)
    if stage in (SoftmaxStage.LOGITS, SoftmaxStage.WEIGHTS) and are_formulas:
        if name == "select_n" and get_dtype(equation.invars[0]) == jnp.bool_:
            where_true = "keep" if operands[2] is scores else "hide"
            return scores.with_op(where_true, result.dtype, *others)
        is_affine = name == "add" or (name in ("div", "sub") and is_first)
        if name == "mul" or (is_affine and stage is SoftmaxStage.LOGITS):
            return scores.with_op(name, result.dtype, *others)
    return scores.with_obstacle(_classify_obstacle(name, stage))


def _combine_with_row_statistic(scores: TrackedScores, rows: TrackedScores) -> TrackedScores:
    """Scores after an operation with the maxima or the sums of their rows."""
    # With as many keys as queries, the rows' numbers could also be broadcast along the wrong dim.
    expected = tuple(() if rows.reduced.issuperset(dim) else dim for dim in scores.dims)
    is_own = rows.matmul is scores.matmul and rows.logits is scores.logits
    scores = scores.with_obstacle(rows.obstacle).replace(reduced=scores.reduced | rows.reduced)
    return scores.with_obstacle(None if is_own and rows.dims == expected else FusionObstacle.OTHER)


def _classify_obstacle(name: str, stage: SoftmaxStage) -> FusionObstacle:
    if stage is SoftmaxStage.WEIGHTS and name in ("mul", "div", "select_n"):
        return FusionObstacle.DROPOUT
    of_logits = {"add": FusionObstacle.BIAS, "tanh": FusionObstacle.SOFT_CAP}
    return (
        of_logits.get(name, FusionObstacle.OTHER)
        if stage is SoftmaxStage.LOGITS
        else FusionObstacle.OTHER
    )
