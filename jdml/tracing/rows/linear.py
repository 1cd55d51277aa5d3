"""The operations that may be applied to each term of a sum, instead of to the sum."""

from collections.abc import Sequence

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.tracing.primitives import name_of
from jdml.tracing.rows.forms import Partial, Proof, proof_of
from jdml.tracing.walk import dtype_of

_IN_FIRST = """
    all_gather all_gather_invariant all_to_all broadcast_in_dim conj convert_element_type copy
    cumsum div dynamic_slice imag jdml_fsdp_mark neg ppermute psum psum_invariant real
    reduce_precision reduce_scatter reduce_sum reshape rev slice split squeeze stop_gradient tile
    transpose unstack
"""
_LINEAR_IN = {
    **dict.fromkeys(_IN_FIRST.split(), slice(1)),
    **dict.fromkeys(("add", "add_any", "concatenate", "pad", "stack", "sub"), slice(None)),
    "dynamic_update_slice": slice(2),
    "scatter-add": slice(0, 3, 2),
    "select_n": slice(1, None),
}
"""The operands in which, taken together, an operation is linear."""

PRODUCTS = ("mul", "dot_general", "conv_general_dilated")
KEEP_ZEROS = ("broadcast_in_dim", "convert_element_type", "pvary", "sharding_constraint")


def linear_operands(equation: JaxprEqn, sums: Sequence[int]) -> Sequence[int]:
    """The operands, with those at ``sums`` among them, in which the equation is linear; or none."""
    name, positions = name_of(equation), range(len(equation.invars))
    linear = sums[:1] if name in PRODUCTS else positions[_LINEAR_IN.get(name, slice(0))]
    if not sums or not set(sums) <= set(linear):
        return ()
    old, new = dtype_of(equation.invars[sums[0]]), dtype_of(equation.outvars[0])
    rounds = not jnp.issubdtype(new, jnp.inexact) and (name == "div" or old != new)
    # A sum of booleans saturates, and one of short integers wraps around.
    is_short = not jnp.issubdtype(old, jnp.inexact) and old.itemsize < 4
    return () if rounds or is_short else linear


def proof_for_terms(equation: JaxprEqn, sums: Sequence[int]) -> Proof | None:
    """The proof, if any, in which the operands at these positions are terms."""
    if not (linear := linear_operands(equation, sums)):
        return None
    operands = [Partial.SUM if i in linear else None for i in range(len(equation.invars))]
    return proof_of(equation, [*operands, *[Partial.SUM] * len(equation.outvars)])
