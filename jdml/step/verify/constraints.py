"""Removes a model's sharding constraints, which refer to the training mesh, from a reference."""

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import rewrite_jaxpr


def is_constraint(equation: JaxprEqn) -> bool:
    """Checks for a ``with_sharding_constraint``."""
    return get_primitive_name(equation) == "sharding_constraint"


def without_constraints(jaxpr: ClosedJaxpr) -> ClosedJaxpr:
    """Replaces each sharding constraint with a copy."""

    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        if is_constraint(equation):
            equation = equation.replace(primitive=jax.lax.copy_p, params={})
        return [equation]

    return rewrite_jaxpr(jaxpr, replace)
