"""Proves that what a model does to its logits is a scale and a mask, for any batch.

A query that sees a key gives no weight to the hidden ones, whatever low number fills their place.
For a query that sees none, the result depends on how they were hidden:

- ``where`` with one finite filler gives the mean of all values, and with -inf it gives NaN.
- An added filler keeps the logits' gradient, and as much of their values as rounding spares.
- Among several fillers the highest wins.

The last two have no simple formula, so ``own_rows`` repeats the model's operations for such
queries. It also does so where the logits are large enough to outweigh a filler such as -10,000.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np

from jdml.rewrite.attention.mask_expressions import MaskExpressionBuilder
from jdml.rewrite.attention.mask_views import (
    ZERO,
    MaskCondition,
    MaskView,
    MaskViewFactory,
    split_condition,
)
from jdml.rewrite.attention.report import FusionObstacle, require
from jdml.rewrite.attention.scores import ScoreOp
from jdml.rewrite.attention.unfused_fallback import FallbackOp, UnfusedFallback

_STRONG_FILL = 1e6
"""A filler that is this far below 0 hides any logit. In float16, half of its range does."""
_WEAKEST_FILL = 400.0
"""A filler that is closer to 0 is no mask: ordinary logits would often outweigh it."""
_ONE = frozenset({1})


class LogitsAnalysis:
    """What the terms between the two matmuls amount to; raises ``NotProved`` for any others.

    Attributes:
      scale: The factor of the scores.
      factors: The conditions under which a query sees a key.
      is_strong: Whether the fillers hide their keys for any logits.
    """

    def __init__(self, ops: Sequence[ScoreOp], views: MaskViewFactory) -> None:
        self._ops, self._views = ops, views
        self.scale, self.has_strong_fill = 1.0, True
        self.conditions: list[MaskCondition] = []
        self._max_fill = -_STRONG_FILL  # the highest filler, as the softmax gets it
        self._unverified_masks: list[tuple[MaskView, float]] = []  # as in ``OwnRows``
        self._mask_indices: list[int] = []  # the positions of the terms that hide keys
        self._softmax_index = [term.name for term in ops].index("softmax")
        for i in reversed(
            range(self._softmax_index)
        ):  # ``scale`` is then the factor after the term
            known = len(self.conditions)
            self._analyze_op(ops[i])
            self._mask_indices += [i] * (len(self.conditions) > known)
        self._post_softmax_conditions = {
            x
            for term in ops[self._softmax_index + 1 :]
            for x in self._analyze_post_softmax_op(term)
        }
        # Only the weights of hidden keys may be set to 0, which they are unless all are hidden.
        require(self._post_softmax_conditions <= {*self.conditions}, FusionObstacle.DROPOUT)

    def find_fully_masked_weight(self) -> float | None:
        """The multiple of the values' mean that a query gets if it sees no key, if that is one."""
        self._require_stable_softmax()
        if any(self._ops[i].name in ("add", "sub") for i in self._mask_indices):
            return None
        filler, *others = {self._compute_final_fill(i) for i in self._mask_indices}
        if others:
            return None
        if self._post_softmax_conditions:
            return (
                0.0
                if self._post_softmax_conditions == {*self.conditions} and math.isfinite(filler)
                else None
            )
        return 1.0 if math.isfinite(filler) else math.nan

    def make_fallback(self, dtype: Any, expressions: MaskExpressionBuilder) -> UnfusedFallback:
        """The model's operations on the first matmul's result, which has this dtype."""
        self._require_stable_softmax()
        steps = [FallbackOp("convert", dtype)]
        for term in self._ops:
            operands = tuple(map(expressions.from_view, self._get_operands(term)))
            steps.append(FallbackOp(term.name, term.dtype, operands))
        unknown = tuple(
            (expressions.from_view(view), limit) for view, limit in self._unverified_masks
        )
        return UnfusedFallback(tuple(steps), self._max_fill, unknown)

    def _get_operands(self, term: ScoreOp) -> list[MaskView]:
        return [self._views.get_view(x, term.dims) for x in term.operands]

    def _analyze_op(self, term: ScoreOp) -> None:
        operands = self._get_operands(term)
        if term.name in ("mul", "div"):
            number = operands[0].uniform_value or 0.0
            require(0 < number < math.inf, FusionObstacle.OTHER)
            self.scale *= number if term.name == "mul" else 1 / number
        elif term.name in ("add", "sub"):
            self._analyze_additive_mask(operands[0], 1 if term.name == "add" else -1)
        elif term.name in ("keep", "hide") and (found := _split_where_condition(term, operands[0])):
            self._record_fill(
                operands[1].uniform_value or 0.0, term.dtype, FusionObstacle.WEAK_MASK
            )
            self.conditions += found

    def _analyze_additive_mask(self, view: MaskView, sign: int) -> None:
        require(not view.array.has_gradient, FusionObstacle.BIAS)
        if view.possible_values is not None:
            for value in view.possible_values - ZERO:
                self._record_fill(sign * value, view.dtype, FusionObstacle.BIAS)
            self.conditions += split_condition(view, ZERO)
        elif view.name == "add" or _is_cast_from_float(view):
            for operand in view.operands:
                self._analyze_additive_mask(operand, sign)
        else:
            # Nothing proves that the batch has only 0 and 1 in ``(1 - mask) * -1e9``, so each step
            # checks that the product is 0 or at least half as low as the number.
            numbers = [
                x.uniform_value for x in view.operands if view.name == "mul" and x.uniform_value
            ]
            limit = -abs(numbers[0]) / 2 if numbers else 0.0
            self._record_fill(limit, view.dtype, FusionObstacle.BIAS)
            self._unverified_masks.append((view, sign * limit))
            self.conditions.append(MaskCondition(view, ZERO))
            self.has_strong_fill = False

    def _record_fill(self, filler: float, dtype: Any, obstacle: FusionObstacle) -> None:
        filler *= self.scale
        require(filler <= -_WEAKEST_FILL, obstacle)
        self._max_fill = max(self._max_fill, filler)
        self.has_strong_fill &= filler <= -min(_STRONG_FILL, float(jnp.finfo(dtype).max) / 2)

    def _analyze_post_softmax_op(self, term: ScoreOp) -> list[MaskCondition]:
        """The conditions under which a term after the softmax keeps a weight; it zeroes others."""
        mask, *filler = self._get_operands(term)
        if term.name == "mul":
            require(
                mask.possible_values is not None and mask.possible_values <= {0, 1},
                FusionObstacle.DROPOUT,
            )
            return split_condition(mask, _ONE)
        require(filler[0].uniform_value == 0, FusionObstacle.DROPOUT)
        return _split_where_condition(term, mask)

    def _compute_final_fill(self, position: int) -> float:
        """A term's filler as the softmax gets it; a scale or a narrow dtype may make it -inf."""
        filler = self._get_operands(self._ops[position])[1].uniform_value
        for term in itertools.takewhile(lambda x: x.name != "peak", self._ops[position:]):
            if term.name in ("mul", "div"):
                number = self._get_operands(term)[0].uniform_value
                filler = filler * number if term.name == "mul" else filler / number
            with np.errstate(over="ignore"):
                filler = float(np.float64(filler).astype(term.dtype))
        return filler

    def _require_stable_softmax(self) -> None:
        """A row of fillers underflows, unless exactly its own maximum is subtracted."""
        *before, last = (x for x in self._ops[: self._softmax_index] if x.name != "convert")
        is_last = last.name == "peak" and all(x.name not in ("peak", "shift") for x in before)
        floors = self._get_operands(last)
        require(is_last and all(x.uniform_value == -math.inf for x in floors), FusionObstacle.OTHER)


def _split_where_condition(term: ScoreOp, condition: MaskView) -> list[MaskCondition]:
    return split_condition(condition, frozenset({term.name == "keep"}))


def _is_cast_from_float(view: MaskView) -> bool:
    if view.name != "convert_element_type":
        return False
    return bool(jnp.issubdtype(view.operands[0].dtype, jnp.floating))
