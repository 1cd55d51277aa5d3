"""Tracks the result of a batched matmul through scaling, masking and softmax.

A jaxpr has no softmax primitive, so the attention fusion pass recognizes the arithmetic. It calls
:func:`propagate` for each equation, which advances a small state machine::

    s = q @ k.T * scale    # LOGITS, records "mul"
    m = max(s, axis=-1)    # ROW_MAX
    e = exp(s - m)         # EXPONENTIALS, records "peak"
    w = e / sum(e, -1)     # WEIGHTS, records "softmax"

Operations that could be a scale, a soft cap, a bias or a mask are recorded for ``logits`` to
verify. Any other elementwise or rearranging operation is an *obstacle* to fusion. Tracking
continues past an obstacle so that the report can name it, and ends at an unknown primitive.
"""

import dataclasses
import enum
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.symbolic_arrays import SymbolicArray
from jdml.compiler.loss_passes.attention.dim_labels import DimLabels, move_labels, reshape_labels
from jdml.compiler.loss_passes.attention.report import FusionObstacle
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_aval, get_dtype, get_shape


class SoftmaxStage(enum.IntEnum):
    """An intermediate value of a softmax. Where operands differ, the highest stage is followed."""

    ROW_MAX = 1
    ROW_SUM = 2
    LOGITS = 3
    EXPONENTIALS = 4
    WEIGHTS = 5


class ScoreOp(NamedTuple):
    """An operation applied to the scores in ``dtype``. Its ``operands`` broadcast to ``dims``.

    ``name`` is one of:

    - ``"mul"``, ``"div"``, ``"add"``, ``"sub"``, ``"tanh"``, ``"convert"`` or ``"softmax"``;
    - ``"keep"``: ``where(operands[0], scores, operands[1])``;
    - ``"hide"``: ``where(operands[0], operands[1], scores)``;
    - ``"peak"``: subtracts from each row the maximum of that row and the operands;
    - ``"shift"``: subtracts some other number from each row.
    """

    name: str
    dtype: Any
    operands: tuple[SymbolicArray, ...] = ()
    dims: DimLabels = ()


@dataclasses.dataclass(frozen=True, eq=False)
class TrackedScores:
    """The history of an array that derives from a candidate ``q @ k.T``.

    Attributes:
      matmul: The ``q @ k.T`` equation.
      dims: The labels of the array's dims. A label is the index of a dim in the matmul's result.
      stage: The intermediate value of the softmax that the array holds.
      ops: The operations applied so far.
      floors: Scalar lower bounds on a row maximum, as in ``max(x, initial=-inf)``.
      reduced: The labels over which a maximum or a sum was taken.
      logits: The input of the exponential, once it has been applied.
      num_bytes: The size of the exponentials.
      obstacle: The first reason found why the attention cannot be fused.
    """

    matmul: JaxprEqn
    dims: DimLabels
    stage: SoftmaxStage = SoftmaxStage.LOGITS
    ops: tuple[ScoreOp, ...] = ()
    floors: tuple[SymbolicArray, ...] = ()
    reduced: frozenset[int] = frozenset()
    logits: TrackedScores | None = None
    num_bytes: int = 0
    obstacle: FusionObstacle | None = None

    @property
    def sizes(self) -> tuple[int, ...]:
        """The size of each label."""
        return get_shape(self.matmul.outvars[0])

    def replace(self, **fields: Any) -> TrackedScores:
        """Returns a copy with the given fields replaced."""
        return dataclasses.replace(self, **fields)

    def with_op(self, name: str, dtype: Any, *operands: SymbolicArray) -> TrackedScores:
        """Returns a copy with one more recorded operation."""
        return self.replace(ops=(*self.ops, ScoreOp(name, dtype, operands, self.dims)))

    def with_obstacle(self, obstacle: FusionObstacle | None) -> TrackedScores:
        """Returns a copy with this obstacle, unless an earlier one is already recorded."""
        return self.replace(obstacle=self.obstacle or obstacle)


def start_tracking(equation: JaxprEqn) -> TrackedScores | None:
    """Starts tracking a ``dot_general`` if it could be ``q @ k.T``, or else returns None.

    Queries and keys share a batch or head dim, whereas a dense layer's weights and inputs do not.
    """
    (summed, _), (batched, _) = equation.params["dimension_numbers"]
    result = get_aval(equation.outvars[0])
    if len(summed) != 1 or not batched or not jnp.issubdtype(result.dtype, jnp.floating):
        return None
    return TrackedScores(
        equation, tuple((i,) if size > 1 else () for i, size in enumerate(result.shape))
    )


def propagate(equation: JaxprEqn, operands: Sequence[Any]) -> TrackedScores | None:
    """Returns the record for the result of an equation on scores, or None to stop tracking.

    Each operand is a ``TrackedScores`` (at least one must be), a ``SymbolicArray`` or None.
    """
    name, kind, params = get_primitive_name(equation), get_op_kind(equation), equation.params
    scores = max((x for x in operands if isinstance(x, TrackedScores)), key=lambda x: x.stage)
    if len(equation.outvars) != 1:
        return None
    shape = get_shape(equation.outvars[0])
    if kind is OpKind.ANNOTATION:
        return scores
    if kind is OpKind.ELEMENTWISE:
        return _propagate_elementwise(equation, operands, scores)
    if name == "dot_general":
        return _propagate_product(equation, operands, scores)
    dims: DimLabels | None = None
    if name in ("reduce_max", "reduce_sum"):
        return _propagate_reduction(equation, scores)
    if name in ("transpose", "broadcast_in_dim"):
        dims = move_labels(equation, scores.dims)
    elif name == "squeeze" or (name == "reshape" and params["dimensions"] is None):
        dims = reshape_labels(scores.dims, scores.sizes, shape)
    elif kind is not OpKind.REARRANGE:
        return None
    if dims is None:
        return scores.replace(dims=((),) * len(shape)).with_obstacle(FusionObstacle.OTHER)
    return scores.replace(dims=dims)


def _propagate_product(
    equation: JaxprEqn, operands: Sequence[Any], scores: TrackedScores
) -> TrackedScores | None:
    """Handles an einsum that sums over nothing, such as ``"bhqk,h->bhqk"`` with a head mask."""
    side = operands.index(scores)
    factor = operands[1 - side]
    _, batched = equation.params["dimension_numbers"]
    if len(batched[side]) != len(get_shape(equation.invars[1 - side])):
        return None  # an outer product
    product = scores.replace(dims=move_labels(equation, scores.dims, side))
    if not isinstance(factor, SymbolicArray):
        return product.with_obstacle(FusionObstacle.DROPOUT)
    factor_dims = move_labels(equation, scores.dims, side, 1 - side)
    op = ScoreOp("mul", get_dtype(equation.outvars[0]), (factor,), factor_dims)
    return product.replace(ops=(*scores.ops, op))


def _propagate_reduction(equation: JaxprEqn, scores: TrackedScores) -> TrackedScores:
    axes, shape = equation.params["axes"], get_shape(equation.invars[0])
    labels = {label for i in axes for label in scores.dims[i]}
    is_max = get_primitive_name(equation) == "reduce_max"
    is_expected = scores.stage is (SoftmaxStage.LOGITS if is_max else SoftmaxStage.EXPONENTIALS)
    reduces_broadcast = math.prod(shape[i] for i in axes) != math.prod(
        scores.sizes[x] for x in labels
    )
    return scores.replace(
        dims=move_labels(equation, scores.dims),
        stage=SoftmaxStage.ROW_MAX if is_max else SoftmaxStage.ROW_SUM,
        reduced=scores.reduced | labels,
    ).with_obstacle(
        None if is_expected and labels and not reduces_broadcast else FusionObstacle.OTHER
    )


def _propagate_elementwise(
    equation: JaxprEqn, operands: Sequence[Any], scores: TrackedScores
) -> TrackedScores:
    """Advances the state machine over an elementwise equation.

    ``scores`` is the tracked operand with the highest stage. The first matching case applies: a
    cast, an operation on the row maximum, the exponential, ``logits - max`` or ``exp / sum``, and a
    mask, scale, soft cap or bias. Anything else is an obstacle.
    """
    name, stage, result = get_primitive_name(equation), scores.stage, get_aval(equation.outvars[0])
    if len(scores.dims) != result.ndim:  # The tracked operand is a scalar that is being broadcast.
        return scores.replace(dims=((),) * result.ndim).with_obstacle(FusionObstacle.OTHER)
    others = [x for x in operands if x is not scores]
    # The length test excludes equations that use the scores twice, such as `s * s`.
    others_are_symbolic = len(others) == len(operands) - 1 and all(
        isinstance(x, SymbolicArray) for x in others
    )
    is_first = operands[0] is scores

    if name in ("convert_element_type", "copy"):
        is_supported_float = (
            jnp.issubdtype(result.dtype, jnp.floating) and result.dtype.itemsize >= 2
        )
        # Casts are recorded because rounding changes the mask's fill values, and with them the
        # output of a fully masked query.
        is_before_exp = stage in (SoftmaxStage.LOGITS, SoftmaxStage.ROW_MAX)
        if is_before_exp and result.dtype != get_dtype(equation.invars[0]):
            scores = scores.with_op("convert", result.dtype)
        return scores.with_obstacle(None if is_supported_float else FusionObstacle.OTHER)
    # Softmax is invariant to shifting a row, so the gradient through the maximum cancels anyway.
    if stage is SoftmaxStage.ROW_MAX and name == "stop_gradient":
        return scores
    if stage is SoftmaxStage.ROW_MAX and name == "max" and others_are_symbolic:
        is_scalar_constant = others[0].is_constant and not others[0].aval.shape
        scores = scores.replace(floors=(*scores.floors, *others))
        return scores.with_obstacle(None if is_scalar_constant else FusionObstacle.OTHER)
    if stage is SoftmaxStage.LOGITS and name == "exp":
        num_bytes = result.size * result.dtype.itemsize
        return scores.replace(stage=SoftmaxStage.EXPONENTIALS, logits=scores, num_bytes=num_bytes)
    if is_first and len(others) == 1 and isinstance(statistic := others[0], TrackedScores):
        if (name, stage, statistic.stage) == ("sub", SoftmaxStage.LOGITS, SoftmaxStage.ROW_MAX):
            # The maximum is that of these logits only if both have had the same operations.
            op_name = "peak" if statistic.ops == scores.ops else "shift"
            return _combine_with_row_statistic(scores, statistic).with_op(
                op_name, result.dtype, *statistic.floors
            )
        if (name, stage, statistic.stage) == (
            "div",
            SoftmaxStage.EXPONENTIALS,
            SoftmaxStage.ROW_SUM,
        ):
            weights = _combine_with_row_statistic(scores, statistic).replace(
                stage=SoftmaxStage.WEIGHTS
            )
            return weights.with_op("softmax", result.dtype)
    if stage in (SoftmaxStage.LOGITS, SoftmaxStage.WEIGHTS) and others_are_symbolic:
        if name == "select_n" and get_dtype(equation.invars[0]) == jnp.bool_:
            # The operands of select_n are (condition, if_false, if_true).
            where_true = "keep" if operands[2] is scores else "hide"
            return scores.with_op(where_true, result.dtype, *others)
        is_logit_op = name in ("add", "tanh") or (name in ("div", "sub") and is_first)
        if name == "mul" or (is_logit_op and stage is SoftmaxStage.LOGITS):
            return scores.with_op(name, result.dtype, *others)
    return scores.with_obstacle(_classify_obstacle(name, stage))


def _combine_with_row_statistic(scores: TrackedScores, statistic: TrackedScores) -> TrackedScores:
    """Merges in a row maximum or sum, adding an obstacle unless it belongs to these scores."""
    # With square scores, the statistic could be broadcast along the wrong dim without an error.
    expected = tuple(() if statistic.reduced.issuperset(dim) else dim for dim in scores.dims)
    is_same_source = statistic.matmul is scores.matmul and statistic.logits is scores.logits
    scores = scores.with_obstacle(statistic.obstacle).replace(
        reduced=scores.reduced | statistic.reduced
    )
    return scores.with_obstacle(
        None if is_same_source and statistic.dims == expected else FusionObstacle.OTHER
    )


def _classify_obstacle(name: str, stage: SoftmaxStage) -> FusionObstacle:
    """Guesses the purpose of an unsupported elementwise primitive, for the report."""
    if stage is SoftmaxStage.WEIGHTS and name in ("mul", "div", "select_n"):
        return FusionObstacle.DROPOUT
    if stage is SoftmaxStage.LOGITS and name == "add":
        return FusionObstacle.SECOND_SCORES
    return FusionObstacle.OTHER
