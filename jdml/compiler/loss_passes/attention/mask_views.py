"""Decomposes an attention mask into simple conditions that must all hold.

Fused kernels take causal masks, padding and segment ids separately, but models combine them into
one array. :func:`split_condition` undoes this::

    (1 - (causal & is_real)) * -1e9 == 0   ->   [causal is True, is_real is True]

It works on a ``MaskView``, which presents the mask's expression graph as elementwise operations,
skipping broadcasts, transposes and reshapes. Labels identify which dims of the scores each array
spans. A view also infers its possible values, such as 0 and -1e9 above. The analysis uses truth
tables, so ``&``, ``*``, ``minimum`` and ``where`` need no separate rules. The result of an unknown
primitive is not decomposed, and remains a single condition.
"""

import dataclasses
import functools
import itertools
import math
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from jdml.compiler.analysis.symbolic_arrays import SymbolicArray
from jdml.compiler.loss_passes.attention.constants import ConstantEvaluator
from jdml.compiler.loss_passes.attention.dim_labels import (
    DimLabels,
    flatten_labels,
    move_labels,
    reshape_labels,
)
from jdml.tracing.constant_folding import ELEMENTWISE_FUNCTIONS, UnknownValuesError
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name

_ON_POSITIONS = {"clamp", "div", "rem", "shift_right_arithmetic", "sign"}
"""Primitives that get no truth table: it would compile a program for each vector of positions."""

_MAX_TRUTH_TABLE_SIZE = 64
"""The maximum number of operand combinations to enumerate."""

ZERO = frozenset({0})


class MaskViewFactory:
    """A cache of the views for one attention. ``sizes`` gives the size of each dim label."""

    def __init__(self, sizes: tuple[int, ...], constants: ConstantEvaluator) -> None:
        self.sizes, self.constants = sizes, constants
        self._view = functools.cache(MaskView)

    def get_view(self, array: SymbolicArray, dims: DimLabels) -> MaskView:
        """Returns the view of an array that broadcasts to ``dims``, skipping pure shape changes."""
        pairs = zip(dims, array.aval.shape, strict=False)  # The lengths differ for a scalar.
        dims = tuple(dim if size > 1 else () for dim, size in pairs)
        if (operand_dims := self._find_operand_dims(array, dims)) is not None:
            return self.get_view(array.operands[array.index], operand_dims)
        return self._view(self, array, dims)

    def _find_operand_dims(self, array: SymbolicArray, dims: DimLabels) -> DimLabels | None:
        """Returns the operand's labels if ``array`` only rearranges its operand, or else None."""
        if array.equation is None:
            return None
        name, params = get_primitive_name(array.equation), array.equation.params
        if name in ("broadcast_in_dim", "transpose"):
            return move_labels(array.equation, dims, source=-1, target=0)
        if name == "squeeze" or (name == "reshape" and params["dimensions"] is None):
            return reshape_labels(dims, self.sizes, array.operands[0].aval.shape)
        return dims if get_op_kind(array.equation) is OpKind.ANNOTATION else None


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class MaskView:
    """A symbolic array whose dims are labeled like the scores. Equal views are the same object."""

    factory: MaskViewFactory
    array: SymbolicArray
    dims: DimLabels

    @property
    def name(self) -> str | None:
        """The name of the primitive that computes the array, or None for a leaf."""
        return None if self.array.equation is None else get_primitive_name(self.array.equation)

    @property
    def dtype(self) -> Any:
        """The dtype of the array."""
        return self.array.aval.dtype

    @functools.cached_property
    def operands(self) -> tuple[MaskView, ...]:
        """The operands of an elementwise op, or else nothing."""
        array, equation = self.array, self.array.equation
        if equation is None or equation.primitive.multiple_results:
            return ()
        # An array with a gradient is no mask, but it may be the sum of a learned bias and a mask.
        if array.has_gradient and self.name not in ("add", "convert_element_type"):
            return ()
        if get_op_kind(equation) is not OpKind.ELEMENTWISE:
            return ()
        return tuple(self.factory.get_view(x, self.dims) for x in array.operands)

    @functools.cached_property
    def varying_labels(self) -> frozenset[int]:
        """The labels of the dims along which the array may vary."""
        if self.array.equation and self.name == "iota":
            return frozenset(self.dims[self.array.equation.params["dimension"]])
        return frozenset(flatten_labels([[*x.varying_labels] for x in self.operands] or self.dims))

    @functools.cached_property
    def possible_values(self) -> frozenset[Any] | None:
        """A superset of the values that the array can contain for any batch, or None if unknown."""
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
        """The value of every element if all are known to be equal, or else None."""
        return (
            min(self.possible_values)
            if self.possible_values and len(self.possible_values) == 1
            else None
        )

    @functools.cached_property
    def truth_table(self) -> dict[tuple[Any, ...], Any] | None:
        """The result for each combination of operand values, or None if not enumerable."""
        # Constants come last, because finding their values may compile a program.
        operands = sorted(self.operands, key=lambda x: x.array.is_constant)
        if (
            self.name not in ELEMENTWISE_FUNCTIONS
            or self.name in _ON_POSITIONS
            or not operands
            or not all(x.possible_values for x in operands)
        ):
            return None
        cases = list(itertools.product(*(x.possible_values or () for x in self.operands)))
        if len(cases) > _MAX_TRUTH_TABLE_SIZE:
            return None
        operation, dtypes = ELEMENTWISE_FUNCTIONS[self.name], [x.dtype for x in self.operands]
        try:
            # Give up if an operation produces NaN or casts an out-of-range float to an integer.
            with np.errstate(all="ignore", invalid="raise"):
                results = [operation(*map(np.asarray, x, dtypes)).astype(self.dtype) for x in cases]
        except FloatingPointError, UnknownValuesError:
            return None
        table = {case: result.item() for case, result in zip(cases, results, strict=True)}
        return table if all(x == x for x in table.values()) else None  # x == x is False for NaN


class MaskCondition(NamedTuple):
    """The elementwise test ``view in values``, or ``view not in values`` if ``is_negated``."""

    view: MaskView
    values: frozenset[Any]
    is_negated: bool = False


def split_condition(
    view: MaskView, allowed: frozenset[Any], split_constants: bool = False
) -> list[MaskCondition]:
    """Returns conditions whose conjunction equals the elementwise test ``view in allowed``.

    A constant can be evaluated directly, so it remains one condition unless ``split_constants``.
    """
    if view.possible_values is not None and view.possible_values <= allowed:
        return []
    # A comparison of two vectors has no parts, and their truth tables would compile programs.
    combines_matrices = any(len(x.varying_labels) > 1 for x in view.operands)
    if view.array.is_constant and not (split_constants and combines_matrices):
        return [MaskCondition(view, allowed)]
    if view.truth_table is not None:
        cases = [case for case, result in view.truth_table.items() if result in allowed]
        operand_values = list(map(frozenset, zip(*cases, strict=True)))
        # The operands can be tested independently only if the cases form a Cartesian product.
        if len(cases) == math.prod(map(len, operand_values)):
            split = functools.partial(split_condition, split_constants=split_constants)
            return list(itertools.chain(*map(split, view.operands, operand_values)))
    elif (tested := _match_nonzero_test(view, allowed)) is not None:
        return _split_nonzero_condition(tested)
    return [MaskCondition(view, allowed)]


def _match_nonzero_test(view: MaskView, allowed: frozenset[Any]) -> MaskView | None:
    """Matches the integer tests ``a * b != 0`` and ``a & b != 0``, and returns the left side."""
    if view.dtype != jnp.bool_ or not view.operands:
        return None
    first, *others = view.operands
    if first.name not in ("mul", "and") or not jnp.issubdtype(first.dtype, jnp.integer):
        return None
    # "x is nonzero" can be written as bool(x) is True, (x != 0) is True, or (x == 0) is False.
    is_test = view.name in ("convert_element_type", "ne", "eq") and allowed == {view.name != "eq"}
    return first if is_test and all(x.uniform_value == 0 for x in others) else None


def _split_nonzero_condition(view: MaskView) -> list[MaskCondition]:
    """Splits the integer test ``view != 0`` into conditions.

    Only operands known to be 0 or 1 are split off, because a product of two arbitrary nonzero
    integers can overflow to 0.
    """
    if view.name in ("mul", "and"):
        for flag, other in itertools.permutations(view.operands):
            if flag.possible_values is not None and flag.possible_values <= {0, 1}:
                # flag & other tests only the lowest bit of other, so the full test must remain.
                rest = (
                    _split_nonzero_condition(other)
                    if view.name == "mul"
                    else [MaskCondition(view, ZERO, is_negated=True)]
                )
                return [*split_condition(flag, frozenset({1})), *rest]
    return [MaskCondition(view, ZERO, is_negated=True)]
