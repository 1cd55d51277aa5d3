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

from jdml.rewrite.attention.constants import ConstantEvaluator
from jdml.rewrite.attention.dim_labels import DimLabels, flatten_labels, reshape_labels
from jdml.rewrite.attention.symbolic_arrays import SymbolicArray
from jdml.tracing.primitives import OpKind, get_op_kind, name_of

NUMPY_OPERATIONS: dict[str, Callable[..., Any]] = {
    "add": np.add, "sub": np.subtract, "mul": np.multiply, "neg": np.negative,
    "min": np.minimum, "max": np.maximum,
    "and": np.bitwise_and, "or": np.bitwise_or, "xor": np.bitwise_xor, "not": np.invert,
    "eq": np.equal, "ne": np.not_equal, "lt": np.less, "le": np.less_equal,
    "gt": np.greater, "ge": np.greater_equal,
    "convert_element_type": np.asarray, "copy": np.asarray, "stop_gradient": np.asarray,
    "select_n": lambda which, *cases: cases[int(which)],
}  # fmt: skip
"""The primitives for which NumPy has the results of XLA."""

_MAX_TRUTH_TABLE_SIZE = 64
"""The length of the longest truth table."""

ZERO = frozenset({0})


class MaskViewFactory:
    """Creates the views for scores whose labels have these ``sizes``."""

    def __init__(self, sizes: tuple[int, ...], constants: ConstantEvaluator) -> None:
        self.sizes, self.constants = sizes, constants
        self._view = functools.cache(MaskView)

    def get_view(self, array: SymbolicArray, dims: DimLabels) -> "MaskView":
        """The view of an array that broadcasts to these dims."""
        pairs = zip(dims, array.aval.shape, strict=False)  # a scalar has no dims
        dims = tuple(dim if size > 1 else () for dim, size in pairs)
        if (before := self._find_operand_dims(array, dims)) is not None:
            return self.get_view(array.operands[array.index], before)
        return self._view(self, array, dims)

    def _find_operand_dims(self, formula: SymbolicArray, dims: DimLabels) -> DimLabels | None:
        """The dims of the operand, if the formula only moves its elements."""
        if formula.equation is None:
            return None
        name, params = name_of(formula.equation), formula.equation.params
        if name == "broadcast_in_dim":
            return tuple(dims[i] for i in params["broadcast_dimensions"])
        if name == "transpose":
            return tuple(dims[i] for i in np.argsort(params["permutation"]))
        if name == "squeeze" or (name == "reshape" and params["dimensions"] is None):
            return reshape_labels(dims, self.sizes, formula.operands[0].aval.shape)
        return dims if get_op_kind(formula.equation) is OpKind.ANNOTATION else None


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class MaskView:
    """An array with the labels of its dims. Equal views are one object."""

    factory: MaskViewFactory
    array: SymbolicArray
    dims: DimLabels

    @property
    def name(self) -> str | None:
        """The primitive that computes it."""
        return None if self.array.equation is None else name_of(self.array.equation)

    @property
    def dtype(self) -> Any:
        """The dtype of the array."""
        return self.array.aval.dtype

    @functools.cached_property
    def operands(self) -> tuple["MaskView", ...]:
        """Those of an elementwise operation; none for any other, and for an activation."""
        formula, equation = self.array, self.array.equation
        if equation is None or formula.has_gradient or equation.primitive.multiple_results:
            return ()
        if get_op_kind(equation) is not OpKind.ELEMENTWISE:
            return ()
        return tuple(self.factory.get_view(x, self.dims) for x in formula.operands)

    @functools.cached_property
    def varying_labels(self) -> frozenset[int]:
        """The labels along which its values may differ."""
        if self.array.equation and self.name == "iota":
            return frozenset(self.dims[self.array.equation.params["dimension"]])
        return frozenset(flatten_labels([[*x.varying_labels] for x in self.operands] or self.dims))

    @functools.cached_property
    def possible_values(self) -> frozenset[Any] | None:
        """Some numbers among which all its elements are, for any batch; None if unknown."""
        if self.dtype == jnp.bool_ and (self.varying_labels or not self.array.is_constant):
            return frozenset({False, True})
        if self.truth_table is not None:
            return frozenset(self.truth_table.values())
        return (
            self.factory.constants.find_distinct_values(self.array)
            if self.array.is_constant
            else None
        )

    @property
    def uniform_value(self) -> Any:
        """The value of all its elements; None unless they are known to be equal."""
        return (
            min(self.possible_values)
            if self.possible_values and len(self.possible_values) == 1
            else None
        )

    @functools.cached_property
    def truth_table(self) -> dict[tuple[Any, ...], Any] | None:
        """Its value for each combination of its operands' values, if these are few."""
        # Constants come last, because finding their values may compile a program.
        operands = sorted(self.operands, key=lambda x: x.array.is_constant)
        if (
            self.name not in NUMPY_OPERATIONS
            or not operands
            or not all(x.possible_values for x in operands)
        ):
            return None
        cases = list(itertools.product(*(x.possible_values or () for x in self.operands)))
        if len(cases) > _MAX_TRUTH_TABLE_SIZE:
            return None
        operation, dtypes = NUMPY_OPERATIONS[self.name], [x.dtype for x in self.operands]
        try:
            # NaN is invalid, and so is a float that the integers cannot hold.
            with np.errstate(all="ignore", invalid="raise"):
                results = [operation(*map(np.asarray, x, dtypes)).astype(self.dtype) for x in cases]
        except FloatingPointError:
            return None
        table = {case: result.item() for case, result in zip(cases, results, strict=True)}
        return table if all(x == x for x in table.values()) else None


class MaskCondition(NamedTuple):
    """The condition that an array has one of some ``values``, or none of them if ``is_negated``."""

    view: MaskView
    values: frozenset[Any]
    is_negated: bool = False


def split_condition(view: MaskView, wanted: frozenset[Any]) -> list[MaskCondition]:
    """Conditions that hold together exactly where the array has one of the ``wanted`` values."""
    if view.possible_values is not None and view.possible_values <= wanted:
        return []
    if view.array.is_constant:  # it is evaluated as a whole
        return [MaskCondition(view, wanted)]
    if view.truth_table is not None:
        cases = [case for case, result in view.truth_table.items() if result in wanted]
        columns = list(map(frozenset, zip(*cases, strict=True)))
        # The operands can be tested one by one only if every combination is among the cases.
        if len(cases) == math.prod(map(len, columns)):
            return list(itertools.chain(*map(split_condition, view.operands, columns)))
    elif (tested := _match_nonzero_test(view, wanted)) is not None:
        return _split_nonzero_condition(tested)
    return [MaskCondition(view, wanted)]


def _match_nonzero_test(view: MaskView, wanted: frozenset[Any]) -> MaskView | None:
    """The product of integers, if the condition says that such a product is not 0."""
    if view.dtype != jnp.bool_ or not view.operands:
        return None
    first, *others = view.operands
    if first.name not in ("mul", "and") or not jnp.issubdtype(first.dtype, jnp.integer):
        return None
    is_test = view.name in ("convert_element_type", "ne", "eq") and wanted == {view.name != "eq"}
    return first if is_test and all(x.uniform_value == 0 for x in others) else None


def _split_nonzero_condition(view: MaskView) -> list[MaskCondition]:
    """The factors of ``view != 0`` for integers. Two unknown ones may overflow to 0."""
    if view.name in ("mul", "and"):
        for flag, other in itertools.permutations(view.operands):
            if flag.possible_values is not None and flag.possible_values <= {0, 1}:
                rest = (
                    _split_nonzero_condition(other)
                    if view.name == "mul"
                    else [MaskCondition(view, ZERO, True)]
                )
                return [*split_condition(flag, frozenset({1})), *rest]
    return [MaskCondition(view, ZERO, True)]
