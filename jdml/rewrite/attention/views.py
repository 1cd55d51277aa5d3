"""Reads a mask as an elementwise function of arrays whose dims are those of the scores.

Broadcasts, transposes and reshapes disappear in this view. It knows the values that an array can
have, such as 0 and -1e9 for ``(1 - is_real) * -1e9``, and splits a condition into the factors that
must all hold. It does so by truth tables, so ``&``, ``*``, ``minimum`` and ``where`` are all alike.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from jdml.rewrite.attention.constants import Constants
from jdml.rewrite.attention.formulas import Formula
from jdml.rewrite.attention.labels import Dims, labels_in, regrouped
from jdml.tracing.primitives import Kind, kind_of, name_of

OPERATIONS: dict[str, Callable[..., Any]] = {
    "add": np.add, "sub": np.subtract, "mul": np.multiply, "neg": np.negative,
    "min": np.minimum, "max": np.maximum,
    "and": np.bitwise_and, "or": np.bitwise_or, "xor": np.bitwise_xor, "not": np.invert,
    "eq": np.equal, "ne": np.not_equal, "lt": np.less, "le": np.less_equal,
    "gt": np.greater, "ge": np.greater_equal,
    "convert_element_type": np.asarray, "copy": np.asarray, "stop_gradient": np.asarray,
    "select_n": lambda which, *cases: cases[int(which)],
}  # fmt: skip
"""The primitives for which NumPy has the results of XLA."""

_MOST_CASES = 64
"""The length of the longest truth table."""

ZERO = frozenset({0})


class Views:
    """Creates the views for scores whose labels have these ``sizes``."""

    def __init__(self, sizes: tuple[int, ...], constants: Constants) -> None:
        self.sizes, self.constants = sizes, constants
        self._view = functools.cache(View)

    def of(self, formula: Formula, dims: Dims) -> "View":
        """The view of an array that broadcasts to these dims."""
        pairs = zip(dims, formula.aval.shape, strict=False)  # a scalar has no dims
        dims = tuple(dim if size > 1 else () for dim, size in pairs)
        if (before := self._before(formula, dims)) is not None:
            return self.of(formula.operands[formula.index], before)
        return self._view(self, formula, dims)

    def _before(self, formula: Formula, dims: Dims) -> Dims | None:
        """The dims of the operand, if the formula only moves its elements."""
        if formula.equation is None:
            return None
        name, params = name_of(formula.equation), formula.equation.params
        if name == "broadcast_in_dim":
            return tuple(dims[i] for i in params["broadcast_dimensions"])
        if name == "transpose":
            return tuple(dims[i] for i in np.argsort(params["permutation"]))
        if name == "squeeze" or (name == "reshape" and params["dimensions"] is None):
            return regrouped(dims, self.sizes, formula.operands[0].aval.shape)
        return dims if kind_of(formula.equation) is Kind.ANNOTATION else None


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class View:
    """An array with the labels of its dims. Equal views are one object."""

    views: Views
    formula: Formula
    dims: Dims

    @property
    def name(self) -> str | None:
        """The primitive that computes it."""
        return None if self.formula.equation is None else name_of(self.formula.equation)

    @property
    def dtype(self) -> Any:
        """The dtype of the array."""
        return self.formula.aval.dtype

    @functools.cached_property
    def operands(self) -> tuple["View", ...]:
        """Those of an elementwise operation; none for any other, and for an activation."""
        formula, equation = self.formula, self.formula.equation
        if equation is None or formula.has_gradient or equation.primitive.multiple_results:
            return ()
        if kind_of(equation) is not Kind.ELEMENTWISE:
            return ()
        return tuple(self.views.of(x, self.dims) for x in formula.operands)

    @functools.cached_property
    def labels(self) -> frozenset[int]:
        """The labels along which its values may differ."""
        if self.formula.equation and self.name == "iota":
            return frozenset(self.dims[self.formula.equation.params["dimension"]])
        return frozenset(labels_in([[*x.labels] for x in self.operands] or self.dims))

    @functools.cached_property
    def values(self) -> frozenset[Any] | None:
        """Some numbers among which all its elements are, for any batch; None if unknown."""
        if self.dtype == jnp.bool_ and (self.labels or not self.formula.is_constant):
            return frozenset({False, True})
        if self.table is not None:
            return frozenset(self.table.values())
        return self.views.constants.values(self.formula) if self.formula.is_constant else None

    @property
    def number(self) -> Any:
        """The value of all its elements; None unless they are known to be equal."""
        return min(self.values) if self.values and len(self.values) == 1 else None

    @functools.cached_property
    def table(self) -> dict[tuple[Any, ...], Any] | None:
        """Its value for each combination of its operands' values, if these are few."""
        # Constants come last, because finding their values may compile a program.
        operands = sorted(self.operands, key=lambda x: x.formula.is_constant)
        if self.name not in OPERATIONS or not operands or not all(x.values for x in operands):
            return None
        cases = list(itertools.product(*(x.values or () for x in self.operands)))
        if len(cases) > _MOST_CASES:
            return None
        operation, dtypes = OPERATIONS[self.name], [x.dtype for x in self.operands]
        try:
            # NaN is invalid, and so is a float that the integers cannot hold.
            with np.errstate(all="ignore", invalid="raise"):
                results = [operation(*map(np.asarray, x, dtypes)).astype(self.dtype) for x in cases]
        except FloatingPointError:
            return None
        table = {case: result.item() for case, result in zip(cases, results, strict=True)}
        return table if all(x == x for x in table.values()) else None


class Factor(NamedTuple):
    """The condition that an array has one of some ``values``, or none of them if ``is_negated``."""

    view: View
    values: frozenset[Any]
    is_negated: bool = False


def factors(view: View, wanted: frozenset[Any]) -> list[Factor]:
    """Conditions that hold together exactly where the array has one of the ``wanted`` values."""
    if view.values is not None and view.values <= wanted:
        return []
    if view.formula.is_constant:  # it is evaluated as a whole
        return [Factor(view, wanted)]
    if view.table is not None:
        cases = [case for case, result in view.table.items() if result in wanted]
        columns = list(map(frozenset, zip(*cases, strict=True)))
        # The operands can be tested one by one only if every combination is among the cases.
        if len(cases) == math.prod(map(len, columns)):
            return list(itertools.chain(*map(factors, view.operands, columns)))
    elif (tested := _tested_for_nonzero(view, wanted)) is not None:
        return _nonzero(tested)
    return [Factor(view, wanted)]


def _tested_for_nonzero(view: View, wanted: frozenset[Any]) -> View | None:
    """The product of integers, if the condition says that such a product is not 0."""
    if view.dtype != jnp.bool_ or not view.operands:
        return None
    first, *others = view.operands
    if first.name not in ("mul", "and") or not jnp.issubdtype(first.dtype, jnp.integer):
        return None
    is_test = view.name in ("convert_element_type", "ne", "eq") and wanted == {view.name != "eq"}
    return first if is_test and all(x.number == 0 for x in others) else None


def _nonzero(view: View) -> list[Factor]:
    """The factors of ``view != 0`` for integers. Two unknown ones may overflow to 0."""
    if view.name in ("mul", "and"):
        for flag, other in itertools.permutations(view.operands):
            if flag.values is not None and flag.values <= {0, 1}:
                rest = _nonzero(other) if view.name == "mul" else [Factor(view, ZERO, True)]
                return [*factors(flag, frozenset({1})), *rest]
    return [Factor(view, ZERO, True)]
