"""The roles that an array can have in a batch, and how one equation passes them on."""

import enum
from collections.abc import Sequence
from typing import NamedTuple

from jax.extend.core import JaxprEqn, Var

from jdml.tracing.linearity import ZERO_PRESERVING_PRIMITIVES, find_linear_operands, is_affine
from jdml.tracing.primitives import CUSTOM_PARTITIONING, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_dtype, is_float


class RoleKind(enum.Enum):
    """How the values of an array in several batches give its value for all their examples."""

    ZERO = "holds only zeros"
    CONSTANT = "does not depend on the examples"
    EXAMPLES = "has entries for each example"
    POSITIONS = "has indices that follow from the positions of the examples, as ``arange(n)`` does"
    SUM = "the values add up"
    MEAN = "the values are averaged, weighted by their numbers of examples"
    MAX = "the largest value counts"
    MIN = "the smallest value counts"
    DERIVED = "is computed from other totals"
    MIXED = "must be computed from all examples at once"
    LOCAL = "has a meaning only in its own batch, as a graph's indices and a model's statistics do"


CONSTANT_KINDS = frozenset({RoleKind.ZERO, RoleKind.CONSTANT})
TOTAL_KINDS = frozenset({RoleKind.SUM, RoleKind.MEAN, RoleKind.MAX, RoleKind.MIN, RoleKind.DERIVED})

_TOTALS_OF_REDUCTIONS = {
    "dot_general": RoleKind.SUM,
    "reduce_sum": RoleKind.SUM,
    "scatter-add": RoleKind.SUM,
    "reduce_max": RoleKind.MAX,
    "reduce_or": RoleKind.MAX,
    "reduce_min": RoleKind.MIN,
    "reduce_and": RoleKind.MIN,
}
_ON_MESH = (OpKind.SHARD_MAP, OpKind.COLLECTIVE, OpKind.KERNEL)


class Role(NamedTuple):
    """The dependence of an array on the examples of a batch.

    Attributes:
      kind: How the values of several batches are combined.
      is_size: Whether the array depends on the number of examples, but not on their values.
      is_sum: Whether the values grow like a sum. Unlike for ``SUM``, anything may be added to it.
      is_scaled: Whether a total has been multiplied or divided.
      is_in_model: Whether the model uses a total, so that examples get that of their own batch.
      num_examples: The number of examples in a sum or a mean. A graph has one for its nodes, and
        another for its edges.
    """

    kind: RoleKind
    is_size: bool = False
    is_sum: bool = False
    is_scaled: bool = False
    is_in_model: bool = False
    num_examples: int = 0


ZERO = Role(RoleKind.ZERO)
CONSTANT = Role(RoleKind.CONSTANT)
EXAMPLES = Role(RoleKind.EXAMPLES)
POSITIONS = Role(RoleKind.POSITIONS)
MIXED = Role(RoleKind.MIXED)
LOCAL = Role(RoleKind.LOCAL)


def apply_to_examples(
    equation: JaxprEqn, operands: Sequence[Role], result: Var, mixes: bool
) -> Role:
    """Returns the role of a result that grows; ``mixes`` if an entry reads several examples."""
    kinds = _get_data_kinds([LOCAL if role.is_in_model else role for role in operands])
    if RoleKind.MIXED in kinds or kinds & TOTAL_KINDS:
        return MIXED
    if RoleKind.LOCAL in kinds and not (mixes and RoleKind.EXAMPLES in kinds):
        return EXAMPLES if is_float(result.aval) else LOCAL
    if mixes:
        return MIXED
    is_indexing = get_op_kind(equation) in (OpKind.GATHER, OpKind.SCATTER)
    if is_indexing and operands[0] == EXAMPLES:  # as in logits[arange(n), labels]
        return EXAMPLES
    if POSITIONS in operands or any(role.is_size for role in operands):
        is_index = not is_float(result.aval) and get_primitive_name(equation) != "rem"
        return POSITIONS if is_index else MIXED
    return EXAMPLES


def reduce_examples(equation: JaxprEqn, operands: Sequence[Role], num_examples: int) -> Role:
    """Returns the role of a result that does not grow with the batch, although an operand does."""
    name = get_primitive_name(equation)
    kind = _TOTALS_OF_REDUCTIONS.get(name)
    if name == "scatter-add":
        table, *operands = operands
        kind = kind if table.kind in (RoleKind.ZERO, RoleKind.SUM) else None
    is_bitwise = name in ("reduce_or", "reduce_and") and get_dtype(equation.invars[0]).kind != "b"
    if kind is None or is_bitwise or not set(operands) <= {EXAMPLES, LOCAL, CONSTANT, ZERO}:
        return without_rule(operands)
    return Role(kind, is_sum=kind is RoleKind.SUM, num_examples=num_examples)


def combine_totals(equation: JaxprEqn, operands: Sequence[Role], is_nested: bool) -> Role:
    """Returns the role of the results of an equation in which no array grows with the batch."""
    name = get_primitive_name(equation)
    totals = [role for role in operands if role.kind not in CONSTANT_KINDS]
    if not totals:
        is_zero = name in ZERO_PRESERVING_PRIMITIVES and list(operands) == [ZERO]
        return ZERO if is_zero else CONSTANT
    if _get_data_kinds(operands) == {RoleKind.LOCAL}:
        return LOCAL
    is_size = all(role.is_size for role in totals)
    if any(role.kind is RoleKind.MIXED for role in totals):
        return Role(RoleKind.MIXED, is_size)
    kind = _get_kind(equation, operands, is_nested)
    is_linear = len(totals) == 1 and is_affine(equation, [operands.index(totals[0])])
    keeps_sums = is_linear or name in ("add", "sub")
    return Role(
        kind,
        is_size,
        is_sum=kind is RoleKind.SUM or (keeps_sums and any(role.is_sum for role in totals)),
        is_scaled=name in ("mul", "dot_general", "div") or any(role.is_scaled for role in totals),
        is_in_model=all(role.is_in_model for role in totals),
        num_examples=max(role.num_examples for role in totals),
    )


def can_feed_back(role: Role, variable: Var) -> bool:
    """Checks for a total whose value for all batches may replace that of one batch.

    It would overflow in float16, and an integer may be an index into its own batch.
    """
    is_total = role.kind in TOTAL_KINDS and not role.is_size and not role.is_in_model
    return is_total and is_float(variable.aval) and get_dtype(variable) != "float16"


def within_batch(role: Role, variable: Var, has_examples: bool) -> Role:
    """Returns the role of an array in the model, which never sees the examples of other batches."""
    if role == EXAMPLES or role.kind in CONSTANT_KINDS:
        return role
    if role.kind in TOTAL_KINDS:
        return role._replace(is_in_model=not role.is_size)
    return EXAMPLES if has_examples and is_float(variable.aval) else LOCAL


def leave_body(role: Role) -> Role:
    """Returns the role of a result of a body that is not inlined, and so hides its totals."""
    return MIXED if role.kind is RoleKind.DERIVED else role


def without_rule(operands: Sequence[Role]) -> Role:
    """Returns the role of a result that may depend on its operands in any way."""
    return LOCAL if _get_data_kinds(operands) == {RoleKind.LOCAL} else MIXED


def join_roles(first: Role, second: Role) -> Role:
    """Returns the role of an array that is one of two others, as a loop's carry is."""
    if first == second or second == ZERO:
        return first
    if first == ZERO:
        return second
    if CONSTANT in (first, second):
        other = second if first == CONSTANT else first
        return MIXED if other.kind is RoleKind.SUM else other
    if first.kind is not second.kind:
        return LOCAL if {first, second} == {LOCAL, EXAMPLES} else MIXED
    return first._replace(
        is_size=first.is_size and second.is_size, is_scaled=first.is_scaled or second.is_scaled
    )


def needs_mesh(equation: JaxprEqn) -> bool:
    """Checks for an equation that cannot be part of a formula, which runs on a single device."""
    is_kernel = get_primitive_name(equation) in ("pallas_call", CUSTOM_PARTITIONING)
    return is_kernel or get_op_kind(equation) in _ON_MESH


def _get_data_kinds(operands: Sequence[Role]) -> set[RoleKind]:
    """Returns the kinds of the operands that depend on the values of the examples."""
    return {x.kind for x in operands if not x.is_size} - {*CONSTANT_KINDS, RoleKind.POSITIONS}


def _get_kind(equation: JaxprEqn, operands: Sequence[Role], is_nested: bool) -> RoleKind:
    """Returns the kind of a function of totals, which keeps their kind if it commutes with them."""
    name = get_primitive_name(equation)
    positions = [i for i, role in enumerate(operands) if role.kind not in CONSTANT_KINDS]
    kinds = {operands[i].kind for i in positions}
    linear = find_linear_operands(equation, positions)
    if kinds == {RoleKind.SUM} and linear and CONSTANT not in (operands[i] for i in linear):
        return RoleKind.SUM
    # Two means may have different weights, so they stay apart unless a loop must return them.
    if kinds == {RoleKind.MEAN} and linear and (len(positions) == 1 or is_nested):
        return RoleKind.MEAN
    if name == "convert_element_type" and is_float(equation.outvars[0].aval):
        return operands[0].kind
    if kinds == {RoleKind.MAX} and name in ("max", "or", "reduce_max", "pmax"):
        return RoleKind.MAX
    if kinds == {RoleKind.MIN} and name in ("min", "and", "reduce_min", "pmin"):
        return RoleKind.MIN
    if name == "div" and positions == [0, 1] and kinds == {RoleKind.SUM} and operands[1].is_size:
        return RoleKind.MEAN
    return RoleKind.LOCAL if needs_mesh(equation) else RoleKind.DERIVED
