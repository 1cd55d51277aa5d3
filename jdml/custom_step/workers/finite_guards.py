"""Prevents a deadlock if ``optax.apply_if_finite`` (a *guard*) wraps an update that communicates.

Each worker tests its own gradients, so a single NaN would make one skip a collective for which the
others wait. This pass adds the line that a user cannot put into Optax::

    is_finite = all(isfinite(gradients))
    is_finite = pmin(is_finite, "data")                  # added
    cond(is_finite | has_given_up, method.update, skip)

All workers then skip the same steps and count the same errors, as one device would. A guard whose
branches do not communicate is unchanged, and so are the user's own conditions.
"""

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.custom_step.workers.variation import is_worker_collective
from jdml.sharding.mesh import WORKERS
from jdml.tracing.interpret import trace_replacement
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import (
    get_bodies,
    get_frames,
    get_name_stack,
    is_in_package,
    is_user_file,
    rewrite_jaxpr,
    walk_equations,
)

_AGREEMENT_SCOPE = "jdml_agree_on_finite"

_PRIMITIVES_BACK_TO_TEST = ("convert_element_type", "or", "reduce_and")
"""The equations from the guard's ``cond`` back to its test, along their first operands."""


def with_agreed_guards(step: Jaxpr) -> Jaxpr:
    """Applies the pass to one worker's step. The workers' axis must be bound."""
    guards = list(filter(_is_optax_branch_with_collective, walk_equations(step)))
    if not guards:
        return step
    producers = {}
    for equation in walk_equations(step):
        producers.update(dict.fromkeys(equation.outvars, equation))
    tests = {_find_test(guard, producers) for guard in guards}
    return rewrite_jaxpr(
        step, lambda equation: _agree(equation) if equation in tests else [equation]
    )


def has_agreed_guards(step: Jaxpr) -> bool:
    """Checks whether :func:`with_agreed_guards` has changed a step."""
    return any(_AGREEMENT_SCOPE in get_name_stack(equation) for equation in walk_equations(step))


def is_from_optax(equation: JaxprEqn) -> bool:
    """Checks whether Optax has traced an equation, and not a user's function that Optax calls."""
    for frame in get_frames(equation):  # from the innermost
        if is_user_file(frame.file_name):
            return False
        if is_in_package(frame.file_name, "optax"):
            return True
    return False


def _is_optax_branch_with_collective(equation: JaxprEqn) -> bool:
    if get_op_kind(equation) is not OpKind.COND or not is_from_optax(equation):
        return False
    branches = (walk_equations(body.jaxpr) for body in get_bodies(equation))
    return any(any(map(is_worker_collective, branch)) for branch in branches)


def _find_test(guard: JaxprEqn, producers: dict[Var, JaxprEqn]) -> JaxprEqn | None:
    """Returns the equation that computes ``is_finite``, or None for another wrapper of Optax."""
    equation = guard
    for name in _PRIMITIVES_BACK_TO_TEST:
        operand = equation.invars[0]
        if isinstance(operand, Literal) or operand not in producers:
            return None
        equation = producers[operand]
        if get_primitive_name(equation) != name or not is_from_optax(equation):
            return None
    return equation


def _agree(test: JaxprEqn) -> list[JaxprEqn]:
    def is_finite_everywhere(flags: jax.Array) -> jax.Array:
        return jax.lax.pmin(flags.all(), WORKERS)

    name_stack = test.source_info.name_stack.extend(_AGREEMENT_SCOPE)
    marked = test.replace(source_info=test.source_info.replace(name_stack=name_stack))
    return trace_replacement(is_finite_everywhere, marked)
