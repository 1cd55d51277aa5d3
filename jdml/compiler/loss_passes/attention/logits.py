"""Verifies that the operations between attention's two matmuls are those that the kernels have.

These are a scale and a soft cap, followed by biases and masks. For example, ``softmax(where(m,
scores / 8, -1e9))`` yields the scale 1/8 and the condition ``m``. The result must hold for any
batch. Anything else, such as dropout, raises ``CannotFuseError``, and the fusion pass leaves that
attention unchanged.

The exact fill value is irrelevant if a query has at least one visible key. For a *fully masked*
query, the output depends on the details:

- ``where`` with one finite fill value gives the mean of all values, and with -inf it gives NaN.
- An additive mask preserves the gradient of the logits, and their values up to rounding.
- With several different fill values, the highest one dominates the softmax.

The last two cases have no simple formula, so ``unfused_fallback`` replays the model's operations
for such queries. It also does so when the logits could outweigh a fill value such as -10,000, and
when a bias turns out to contain a mask that hides all keys of a query.

Besides arithmetic, casts and the softmax, an op can be ``"keep"`` (``where(m, scores, fill)``),
``"hide"`` (``where(m, fill, scores)``), ``"peak"`` (subtracts the maximum of the row and the op's
operands) or ``"shift"`` (subtracts another number from each row). A *view* is a symbolic operand
whose dims are labeled like those of the scores.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np

from jdml.compiler.loss_passes.attention.mask_expressions import (
    MaskExpression,
    MaskExpressionBuilder,
    apply_operation,
)
from jdml.compiler.loss_passes.attention.mask_views import (
    ZERO,
    MaskCondition,
    MaskView,
    MaskViewFactory,
    split_condition,
)
from jdml.compiler.loss_passes.attention.report import FusionObstacle, require
from jdml.compiler.loss_passes.attention.scores import ScoreOp
from jdml.compiler.loss_passes.attention.unfused_fallback import (
    BiasTerm,
    FallbackOp,
    UnfusedFallback,
)

_STRONG_FILL = 1e6
"""A fill value this far below 0 is assumed to mask any logit. In float16, half the range does."""
_WEAKEST_FILL = 400.0
"""A fill value closer to 0 does not count as a mask, since logits would often outweigh it."""
_ONE = frozenset({1})


class LogitsAnalysis:
    """The scale, soft cap, bias and mask that equal a sequence of operations on attention scores.

    Attributes:
      scale: The overall multiplier of the scores.
      softcap: The scaled scores become ``softcap * tanh(scores / softcap)``, unless it is None.
      conditions: The conditions that must all hold for a query to attend to a key.
      has_strong_fill: Whether the fill values are low enough to mask any logit.

    Raises:
      CannotFuseError: The operations do more than that and a softmax.
    """

    def __init__(self, ops: Sequence[ScoreOp], views: MaskViewFactory) -> None:
        self._ops, self._views = ops, views
        self.scale, self.has_strong_fill = 1.0, True
        self.softcap: float | None = None
        self.conditions: list[MaskCondition] = []
        self._biases: dict[MaskView, float] = {}  # Each has its factor in the final logits.
        self._split_addends: set[MaskView] = set()  # The sums and casts of biases and masks.
        self._max_fill = -_STRONG_FILL  # The highest fill value, after scaling.
        # Additive masks whose values must be checked at run time, each with its threshold.
        self._unverified_masks: list[tuple[MaskView, float]] = []
        self._mask_indices: list[int] = []  # The indices of the ops that mask keys.
        self._softmax_index = [op.name for op in ops].index("softmax")
        # In reverse order, ``self.scale`` is always the scale that is applied after the current op.
        for i in reversed(range(self._softmax_index)):
            num_conditions = len(self.conditions)
            self._analyze_op(ops[i])
            is_mask = len(self.conditions) > num_conditions
            self._mask_indices += [i] if is_mask else []
        self._post_softmax_conditions = {
            x for op in ops[self._softmax_index + 1 :] for x in self._analyze_post_softmax_op(op)
        }
        # After the softmax, the model may only zero the weights of keys that it masked before.
        # These weights are already 0 unless the query is fully masked.
        require(self._post_softmax_conditions <= {*self.conditions}, FusionObstacle.DROPOUT)

    @property
    def has_bias(self) -> bool:
        """Whether an array that is not known to be a mask is added to the scores."""
        return bool(self._biases)

    def find_fully_masked_weight(self) -> float | None:
        """Returns ``c`` such that a fully masked query outputs ``c * mean(values)``.

        ``c`` is 0, 1 or NaN. Returns None if the output has no such form.
        """
        self._require_stable_softmax()
        if any(self._ops[i].name in ("add", "sub") for i in self._mask_indices):
            return None
        fill, *others = {self._compute_final_fill(i) for i in self._mask_indices}
        if others:
            return None
        if self._post_softmax_conditions:
            zeroes_all_masked = self._post_softmax_conditions == {*self.conditions}
            return 0.0 if zeroes_all_masked and math.isfinite(fill) else None
        return 1.0 if math.isfinite(fill) else math.nan

    def make_fallback(self, dtype: Any, expressions: MaskExpressionBuilder) -> UnfusedFallback:
        """Returns a fallback that replays the ops. ``dtype`` is the dtype of ``q @ k.T``."""
        self._require_stable_softmax()

        def replay(view: MaskView) -> MaskExpression:
            # The replay must read a bias from the same source as the kernel, for its gradient.
            if view in self._biases:
                return expressions.from_source(view)
            if self.has_bias and view in self._split_addends:
                return apply_operation(view, map(replay, view.operands))
            return expressions.from_view(view)

        ops = [FallbackOp("convert", dtype)]
        for op in self._ops:
            operands = tuple(map(replay, self._get_operands(op)))
            ops.append(FallbackOp(op.name, op.dtype, operands))
        unverified = tuple(
            (expressions.from_view(view), limit) for view, limit in self._unverified_masks
        )
        biases = tuple(
            BiasTerm(expressions.sources.index(view), replay(view), factor)
            for view, factor in self._biases.items()
        )
        return UnfusedFallback(tuple(ops), self._max_fill, unverified, biases)

    def _get_operands(self, op: ScoreOp) -> list[MaskView]:
        return [self._views.get_view(x, op.dims) for x in op.operands]

    def _analyze_op(self, op: ScoreOp) -> None:
        """Folds one pre-softmax op into the scale, the soft cap, the bias or the conditions."""
        operands = self._get_operands(op)
        if self.softcap is not None:  # This op precedes the cap.
            require(op.name in ("mul", "div", "convert"), FusionObstacle.SOFT_CAP)
        if op.name in ("mul", "div"):
            factor = operands[0].uniform_value or 0.0
            require(0 < factor < math.inf, FusionObstacle.OTHER)
            self.scale *= factor if op.name == "mul" else 1 / factor
        elif op.name == "tanh":
            self.softcap = self.scale
        elif op.name in ("add", "sub"):
            self._analyze_addend(operands[0], 1 if op.name == "add" else -1)
        elif op.name in ("keep", "hide") and (
            conditions := _split_where_condition(op, operands[0])
        ):
            self._record_fill(operands[1].uniform_value or 0.0, op.dtype)
            self.conditions += conditions

    def _analyze_addend(self, view: MaskView, sign: int) -> None:
        """Splits ``scores + sign * view`` into biases, and masks that allow keys where 0."""
        if (fills := self._find_fills(view, sign)) is not None:
            for fill in fills:
                self._record_fill(fill, view.dtype)
            self.conditions += split_condition(view, ZERO)
        elif (limit := self._find_fill_limit(view)) is not None:
            self._record_fill(limit, view.dtype)
            self._unverified_masks.append((view, sign * limit))
            self.conditions.append(MaskCondition(view, ZERO))
            self.has_strong_fill = False
        elif _is_upcast(view) or self._contains_mask(view, sign):
            self._split_addends.add(view)
            for operand in view.operands:
                self._analyze_addend(operand, sign)
        else:
            self._biases[view] = self._biases.get(view, 0.0) + sign * self.scale

    def _find_fills(self, view: MaskView, sign: int) -> list[float] | None:
        """Returns the addend's nonzero values if all are known, and low enough for a mask."""
        if view.possible_values is None:
            return None
        fills = [sign * value for value in view.possible_values - ZERO]
        return fills if all(map(self._is_fill, fills)) else None

    def _find_fill_limit(self, view: MaskView) -> float | None:
        """Returns -1e9 / 2 for an addend like ``(1 - mask) * -1e9``, and None for others.

        A mask from the batch could hold values other than 0 and 1. Each step therefore checks that
        the product is either 0 or at most this limit.
        """
        if view.name != "mul" or view.possible_values is not None:
            return None
        limits = (-abs(operand.uniform_value or 0.0) / 2 for operand in view.operands)
        return next(filter(self._is_fill, limits), None)

    def _contains_mask(self, view: MaskView, sign: int) -> bool:
        """Checks whether the addend is a mask, or a sum in which one term is."""
        if self._find_fills(view, sign) is not None or self._find_fill_limit(view) is not None:
            return True
        has_terms = view.name == "add" or _is_cast_from_float(view)
        return has_terms and any(self._contains_mask(term, sign) for term in view.operands)

    def _is_fill(self, value: float) -> bool:
        return value * self.scale <= -_WEAKEST_FILL

    def _record_fill(self, fill: float, dtype: Any) -> None:
        """Records a fill value, or raises if it is too high to mask a logit."""
        require(self._is_fill(fill), FusionObstacle.WEAK_MASK)
        fill *= self.scale
        self._max_fill = max(self._max_fill, fill)
        self.has_strong_fill &= fill <= -min(_STRONG_FILL, float(jnp.finfo(dtype).max) / 2)

    def _analyze_post_softmax_op(self, op: ScoreOp) -> list[MaskCondition]:
        """Returns the conditions under which the op keeps a weight. It must zero the others."""
        mask, *fill = self._get_operands(op)
        if op.name == "mul":
            require(
                mask.possible_values is not None and mask.possible_values <= {0, 1},
                FusionObstacle.DROPOUT,
            )
            return split_condition(mask, _ONE)
        require(fill[0].uniform_value == 0, FusionObstacle.DROPOUT)
        return _split_where_condition(op, mask)

    def _compute_final_fill(self, position: int) -> float:
        """Returns an op's fill value after later scales and casts, which may overflow to -inf."""
        fill = self._get_operands(self._ops[position])[1].uniform_value
        for op in itertools.takewhile(lambda x: x.name != "peak", self._ops[position:]):
            if op.name in ("mul", "div"):
                factor = self._get_operands(op)[0].uniform_value
                fill = fill * factor if op.name == "mul" else fill / factor
            with np.errstate(over="ignore"):
                fill = float(np.float64(fill).astype(op.dtype))
        return fill

    def _require_stable_softmax(self) -> None:
        """Requires that the softmax subtracts exactly the maximum of each row.

        Otherwise the exponentials of a fully masked row would underflow.
        """
        *before, last = (x for x in self._ops[: self._softmax_index] if x.name != "convert")
        subtracts_max_last = last.name == "peak" and all(
            x.name not in ("peak", "shift") for x in before
        )
        floors = self._get_operands(last)
        require(
            subtracts_max_last and all(x.uniform_value == -math.inf for x in floors),
            FusionObstacle.OTHER,
        )


def _split_where_condition(op: ScoreOp, condition: MaskView) -> list[MaskCondition]:
    """Returns the conditions under which a ``where`` selects the score over the fill value."""
    value_that_keeps_score = op.name == "keep"
    return split_condition(condition, frozenset({value_that_keeps_score}))


def _is_upcast(view: MaskView) -> bool:
    return _is_cast_from_float(view) and 2 <= view.operands[0].dtype.itemsize < view.dtype.itemsize


def _is_cast_from_float(view: MaskView) -> bool:
    if view.name != "convert_element_type":
        return False
    return bool(jnp.issubdtype(view.operands[0].dtype, jnp.floating))
