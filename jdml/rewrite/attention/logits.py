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

from jdml.rewrite.attention.expressions import Expressions
from jdml.rewrite.attention.own_rows import OwnRows, Step
from jdml.rewrite.attention.report import Obstacle, require
from jdml.rewrite.attention.scores import Term
from jdml.rewrite.attention.views import ZERO, Factor, View, Views, factors

_HIDDEN = 1e6
"""A filler that is this far below 0 hides any logit. In float16, half of its range does."""
_WEAKEST = 400.0
"""A filler that is closer to 0 is no mask: ordinary logits would often outweigh it."""
_ONE = frozenset({1})


class Logits:
    """What the terms between the two matmuls amount to; raises ``NotProved`` for any others.

    Attributes:
      scale: The factor of the scores.
      factors: The conditions under which a query sees a key.
      is_strong: Whether the fillers hide their keys for any logits.
    """

    def __init__(self, terms: Sequence[Term], views: Views) -> None:
        self._terms, self._views = terms, views
        self.scale, self.is_strong = 1.0, True
        self.factors: list[Factor] = []
        self._ceiling = -_HIDDEN  # the highest filler, as the softmax gets it
        self._unknown: list[tuple[View, float]] = []  # as in ``OwnRows``
        self._masks: list[int] = []  # the positions of the terms that hide keys
        self._softmax = [term.name for term in terms].index("softmax")
        for i in reversed(range(self._softmax)):  # ``scale`` is then the factor after the term
            known = len(self.factors)
            self._read(terms[i])
            self._masks += [i] * (len(self.factors) > known)
        self._zeroed = {x for term in terms[self._softmax + 1 :] for x in self._kept_weights(term)}
        # Only the weights of hidden keys may be set to 0, which they are unless all are hidden.
        require(self._zeroed <= {*self.factors}, Obstacle.DROPOUT)

    def blind_weight(self) -> float | None:
        """The multiple of the values' mean that a query gets if it sees no key, if that is one."""
        self._require_stable_softmax()
        if any(self._terms[i].name in ("add", "sub") for i in self._masks):
            return None
        filler, *others = {self._final_filler(i) for i in self._masks}
        if others:
            return None
        if self._zeroed:
            return 0.0 if self._zeroed == {*self.factors} and math.isfinite(filler) else None
        return 1.0 if math.isfinite(filler) else math.nan

    def own_rows(self, dtype: Any, expressions: Expressions) -> OwnRows:
        """The model's operations on the first matmul's result, which has this dtype."""
        self._require_stable_softmax()
        steps = [Step("convert", dtype)]
        for term in self._terms:
            operands = tuple(map(expressions.of_view, self._operands(term)))
            steps.append(Step(term.name, term.dtype, operands))
        unknown = tuple((expressions.of_view(view), limit) for view, limit in self._unknown)
        return OwnRows(tuple(steps), self._ceiling, unknown)

    def _operands(self, term: Term) -> list[View]:
        return [self._views.of(x, term.dims) for x in term.operands]

    def _read(self, term: Term) -> None:
        operands = self._operands(term)
        if term.name in ("mul", "div"):
            number = operands[0].number or 0.0
            require(0 < number < math.inf, Obstacle.OTHER)
            self.scale *= number if term.name == "mul" else 1 / number
        elif term.name in ("add", "sub"):
            self._read_added(operands[0], 1 if term.name == "add" else -1)
        elif term.name in ("keep", "hide") and (found := _selected(term, operands[0])):
            self._note_filler(operands[1].number or 0.0, term.dtype, Obstacle.WEAK_MASK)
            self.factors += found

    def _read_added(self, view: View, sign: int) -> None:
        require(not view.formula.has_gradient, Obstacle.BIAS)
        if view.values is not None:
            for value in view.values - ZERO:
                self._note_filler(sign * value, view.dtype, Obstacle.BIAS)
            self.factors += factors(view, ZERO)
        elif view.name == "add" or _converts_floats(view):
            for operand in view.operands:
                self._read_added(operand, sign)
        else:
            # Nothing proves that the batch has only 0 and 1 in ``(1 - mask) * -1e9``, so each step
            # checks that the product is 0 or at least half as low as the number.
            numbers = [x.number for x in view.operands if view.name == "mul" and x.number]
            limit = -abs(numbers[0]) / 2 if numbers else 0.0
            self._note_filler(limit, view.dtype, Obstacle.BIAS)
            self._unknown.append((view, sign * limit))
            self.factors.append(Factor(view, ZERO))
            self.is_strong = False

    def _note_filler(self, filler: float, dtype: Any, obstacle: Obstacle) -> None:
        filler *= self.scale
        require(filler <= -_WEAKEST, obstacle)
        self._ceiling = max(self._ceiling, filler)
        self.is_strong &= filler <= -min(_HIDDEN, float(jnp.finfo(dtype).max) / 2)

    def _kept_weights(self, term: Term) -> list[Factor]:
        """The conditions under which a term after the softmax keeps a weight; it zeroes others."""
        mask, *filler = self._operands(term)
        if term.name == "mul":
            require(mask.values is not None and mask.values <= {0, 1}, Obstacle.DROPOUT)
            return factors(mask, _ONE)
        require(filler[0].number == 0, Obstacle.DROPOUT)
        return _selected(term, mask)

    def _final_filler(self, position: int) -> float:
        """A term's filler as the softmax gets it; a scale or a narrow dtype may make it -inf."""
        filler = self._operands(self._terms[position])[1].number
        for term in itertools.takewhile(lambda x: x.name != "peak", self._terms[position:]):
            if term.name in ("mul", "div"):
                number = self._operands(term)[0].number
                filler = filler * number if term.name == "mul" else filler / number
            with np.errstate(over="ignore"):
                filler = float(np.float64(filler).astype(term.dtype))
        return filler

    def _require_stable_softmax(self) -> None:
        """A row of fillers underflows, unless exactly its own maximum is subtracted."""
        *before, last = (x for x in self._terms[: self._softmax] if x.name != "convert")
        is_last = last.name == "peak" and all(x.name not in ("peak", "shift") for x in before)
        floors = self._operands(last)
        require(is_last and all(x.number == -math.inf for x in floors), Obstacle.OTHER)


def _selected(term: Term, condition: View) -> list[Factor]:
    return factors(condition, frozenset({term.name == "keep"}))


def _converts_floats(view: View) -> bool:
    if view.name != "convert_element_type":
        return False
    return bool(jnp.issubdtype(view.operands[0].dtype, jnp.floating))
