"""The operations that may be applied to each term of a sum, instead of to the sum."""

from collections.abc import Sequence

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.tracing.batch_splitting.forms import EquationSplit, PartialReduction, make_split
from jdml.tracing.primitives import name_of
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
"""The operands in which, taken together, an operation is linear."""

BILINEAR_PRIMITIVES = ("mul", "dot_general", "conv_general_dilated")
ZERO_PRESERVING_PRIMITIVES = (
    "broadcast_in_dim",
    "convert_element_type",
    "pvary",
    "sharding_constraint",
)


def find_linear_operands(equation: JaxprEqn, sum_positions: Sequence[int]) -> Sequence[int]:
    """The operands, with those at ``sums`` among them, in which the equation is linear; or none."""
    name, positions = name_of(equation), range(len(equation.invars))
    linear = (
        sum_positions[:1]
        if name in BILINEAR_PRIMITIVES
        else positions[_LINEAR_OPERANDS.get(name, slice(0))]
    )
    if not sum_positions or not set(sum_positions) <= set(linear):
        return ()
    old, new = get_dtype(equation.invars[sum_positions[0]]), get_dtype(equation.outvars[0])
    rounds = not jnp.issubdtype(new, jnp.inexact) and (name == "div" or old != new)
    # A sum of booleans saturates, and one of short integers wraps around.
    is_short = not jnp.issubdtype(old, jnp.inexact) and old.itemsize < 4
    return () if rounds or is_short else linear


def split_over_partial_sums(
    equation: JaxprEqn, sum_positions: Sequence[int]
) -> EquationSplit | None:
    """The proof, if any, in which the operands at these positions are terms."""
    if not (linear := find_linear_operands(equation, sum_positions)):
        return None
    operands = [PartialReduction.SUM if i in linear else None for i in range(len(equation.invars))]
    return make_split(equation, [*operands, *[PartialReduction.SUM] * len(equation.outvars)])
