"""The table of linear primitives, which can be applied to partial sums instead of their total.

If ``f`` is linear, then ``f(a + b) == f(a) + f(b)``. A sum over micro-batches or devices can
therefore be postponed until after ``f``. Gradient accumulation and
``jdml.sharding.partial_gradients`` both rely on this table, so a wrong entry changes values. A
primitive that is not listed is treated as nonlinear.
"""

from collections.abc import Sequence

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.tracing.batch_splitting.forms import EquationSplit, PartialReduction, make_split
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_dtype

_LINEAR_IN_FIRST_OPERAND = """
    all_gather all_gather_invariant all_to_all broadcast_in_dim conj convert_element_type copy
    cumsum div dynamic_slice imag jdml_fsdp_mark neg ppermute psum psum_invariant real
    reduce_precision reduce_scatter reduce_sum reshape rev slice split squeeze stop_gradient tile
    transpose unstack
"""
_LINEAR_OPERANDS = {
    **dict.fromkeys(_LINEAR_IN_FIRST_OPERAND.split(), slice(1)),
    **dict.fromkeys(("add", "add_any", "concatenate", "pad", "stack", "sub"), slice(None)),
    "dynamic_update_slice": slice(2),
    "scatter-add": slice(0, 3, 2),
    "select_n": slice(1, None),
}
"""For each primitive, the slice of its operands in which it is jointly linear."""

BILINEAR_PRIMITIVES = ("mul", "dot_general", "conv_general_dilated")
"""Primitives that are linear in either operand while the other is held fixed."""
ZERO_PRESERVING_PRIMITIVES = (
    "broadcast_in_dim",
    "convert_element_type",
    "pvary",
    "sharding_constraint",
)
"""Primitives through which the analyses track arrays of zeros."""


def find_linear_operands(equation: JaxprEqn, sum_positions: Sequence[int]) -> Sequence[int]:
    """Returns the positions of the operands in which the equation is jointly linear.

    The result includes ``sum_positions``, the operands that are partial sums. It is empty if the
    equation cannot be applied to those partial sums. For example, given ``[0]``, the result is
    ``[0, 1]`` for ``add``, ``[0]`` for ``mul``, and empty for ``exp``.
    """
    name, positions = get_primitive_name(equation), range(len(equation.invars))
    linear = (
        sum_positions[:1]
        if name in BILINEAR_PRIMITIVES
        else positions[_LINEAR_OPERANDS.get(name, slice(0))]
    )
    if not sum_positions or not set(sum_positions) <= set(linear):
        return ()
    in_dtype = get_dtype(equation.invars[sum_positions[0]])
    out_dtype = get_dtype(equation.outvars[0])
    rounds = not jnp.issubdtype(out_dtype, jnp.inexact) and (name == "div" or in_dtype != out_dtype)
    # A sum of booleans saturates, and a sum of narrow integers wraps around.
    is_narrow = not jnp.issubdtype(in_dtype, jnp.inexact) and in_dtype.itemsize < 4
    return () if rounds or is_narrow else linear


def split_over_partial_sums(
    equation: JaxprEqn, sum_positions: Sequence[int]
) -> EquationSplit | None:
    """Returns a split that applies the equation to each chunk's partial sums, or None."""
    if not (linear := find_linear_operands(equation, sum_positions)):
        return None
    operands = [PartialReduction.SUM if i in linear else None for i in range(len(equation.invars))]
    return make_split(equation, [*operands, *[PartialReduction.SUM] * len(equation.outvars)])
