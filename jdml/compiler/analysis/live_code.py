"""Removes the dead code of a traced loss, so that estimates count only what XLA will run.

Models often return more than the loss reads::

    h = tower(tokens); logits = h @ table.T; loss = contrast(h)   # before
    h = tower(tokens); loss = contrast(h)                         # after

Unlike :func:`jdml.tracing.dataflow.remove_dead_code`, this also acts inside calls, scans and
branches. All arguments, results and side effects are preserved, and so are custom derivatives.
"""

from jax.extend.core import Jaxpr, JaxprEqn, Primitive
from jax.interpreters.partial_eval import dce_jaxpr

from jdml.compiler.analysis.residuals import estimate_residuals, num_bytes, num_matmuls
from jdml.tracing.primitives import CUSTOM_DERIVATIVES, get_primitive_name
from jdml.tracing.walk import map_bodies, replace_equations, rewrite_jaxpr, walk_equations

_hidden_p = Primitive("jdml_hidden")
"""Stands for a custom derivative, whose rules ``dce_jaxpr`` would replace with wrappers."""


def without_dead_code(jaxpr: Jaxpr) -> Jaxpr:
    """Returns the jaxpr without the equations that no result or side effect depends on.

    If those have neither matmuls nor residuals, the same object is returned, so that JAX's caches
    still hit.
    """
    hidden = _hide_custom_derivatives(jaxpr)
    pruned, _ = dce_jaxpr(hidden, [True] * len(jaxpr.outvars), instantiate=True)
    live = rewrite_jaxpr(pruned, _restore_hidden)
    has_dead_code = _count_equations(live) < _count_equations(jaxpr)
    if not has_dead_code or _count_costs(live) == _count_costs(jaxpr):
        return jaxpr
    return live.with_consts(jaxpr.consts)


def _hide_custom_derivatives(jaxpr: Jaxpr) -> Jaxpr:
    """Replaces the outermost custom derivatives with equations that have no bodies."""
    equations = []
    for equation in jaxpr.eqns:
        if get_primitive_name(equation) in CUSTOM_DERIVATIVES:
            equation = equation.replace(primitive=_hidden_p, params={"original": equation})
        equations.append(map_bodies(equation, _hide_custom_derivatives))
    return replace_equations(jaxpr, equations)


def _restore_hidden(equation: JaxprEqn) -> list[JaxprEqn]:
    return [equation.params["original"] if equation.primitive is _hidden_p else equation]


def _count_equations(jaxpr: Jaxpr) -> int:
    return sum(1 for _ in walk_equations(jaxpr))


def _count_costs(jaxpr: Jaxpr) -> tuple[int, int]:
    """Returns the number of matmuls, and the bytes of the residuals if all arguments are data."""
    residual_bytes = 0
    for residuals in estimate_residuals(jaxpr, jaxpr.invars):
        residual_bytes += sum(x.copies * num_bytes(x.variable) for x in residuals)
    return sum(map(num_matmuls, jaxpr.eqns)), residual_bytes
