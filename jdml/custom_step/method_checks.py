"""Warns about distributed training *methods*, such as ADMM, that a custom step uses wrongly."""

import functools
import itertools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Literal

from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, PlacedMethod, recording_updates
from jdml.custom_step.analysis import StepAnalysis
from jdml.custom_step.gradient_call import gradient_p
from jdml.custom_step.options import CALLER
from jdml.custom_step.program import ProgramSignature
from jdml.runtime.warn import warn_once_per_job
from jdml.tracing.interpret import bind_with_bodies, evaluate
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import AnyJaxpr, get_bodies, walk_equations
from jdml.train.step.assembly import WORKERS
from jdml.train.step.chain_order import warn_of_wrong_order

_has_stubs = jax.make_user_context(False)
"""Keeps traces whose methods are stubs apart from the real ones in JAX's caches."""


def check_methods(signature: ProgramSignature, initialized: Sequence[PlacedMethod]) -> set[int]:
    """Checks the methods of a step with workers, given those that ``create`` has initialized.

    Returns:
      The indices of the parameters for which the step overrides a method's result, for example by a
      projection; see ``jdml.train.step.result_flow``.
    """
    with recording_updates() as updated:
        overridden = _check_order(signature)
    located = {x.description.name for x in initialized if x.path}
    for method in updated:
        is_needed = method.result or method.convert or method.sliced or method.model_weight
        if is_needed and method.name not in located:
            warn_once_per_job(
                f"{CALLER}: the state of {method.name} was not found, so consensus() returns the "
                "workers' plain mean, and a resumed run cannot adapt that state to new settings. "
                "Initialize the optimizer in the function that you pass to init, outside of jit."
            )
        _check_look_ahead(signature.layout.analysis, method)
    return overridden


def _check_order(signature: ProgramSignature) -> set[int]:
    """Runs the Trainer's check on the step, as a function from its gradients to its parameters."""
    analysis, num_workers = signature.layout.analysis, signature.mesh.value.shape[WORKERS]
    mesh = signature.layout.mesh.value if signature.sets_mesh else None
    types: Sequence[Any] = analysis.trace.jaxpr.in_avals
    updated = {i: j for i, j in analysis.successors.items() if i in analysis.params}
    overridden: set[int] = set()

    def chain(gradient: jax.Array, params: dict[int, Any]) -> PyTree:
        leaves = [params.get(i, jnp.zeros(x.shape, x.dtype)) for i, x in enumerate(types)]
        results = _evaluate_with_gradient(analysis.step.trace(types, mesh).jaxpr, gradient, *leaves)
        return [results[j] for j in updated.values()]

    def check() -> None:
        params = {i: types[i] for i in analysis.params}
        flags = warn_of_wrong_order(CALLER, chain, jnp.zeros(()), params, num_workers)
        overridden.update(itertools.compress(updated, flags))

    with jax.set_mesh(None), _has_stubs(True):
        jax.make_jaxpr(check, axis_env=[(WORKERS, num_workers)])()
    return overridden


def _evaluate_with_gradient(jaxpr: AnyJaxpr, gradient: jax.Array, *arguments: Any) -> list[Any]:
    """Evaluates a step without its losses; each gradient is filled with the scalar ``gradient``."""

    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if equation.primitive is gradient_p:
            loss = equation.params["loss"]
            outputs = [jnp.zeros(x.shape, x.dtype) for x in loss.jaxpr.out_avals]
            return [*(jnp.full_like(x, gradient) for x in operands[: loss.num_params]), *outputs]
        kind, bodies = get_op_kind(equation), [x.jaxpr for x in get_bodies(equation)]
        if not any(x.primitive is gradient_p for body in bodies for x in walk_equations(body)):
            return None
        functions = [functools.partial(_evaluate_with_gradient, x, gradient) for x in bodies]
        if kind in (OpKind.SCAN, OpKind.COND):
            return bind_with_bodies(equation, functions, operands)
        return functions[0](*operands) if kind is OpKind.CALL else None

    return evaluate(jaxpr, arguments, rule)


def _check_look_ahead(analysis: StepAnalysis, method: MethodDescription) -> None:
    """Warns of a chain that ``make_step`` runs as EAMSGD; see ``aggregate.look_ahead``."""
    if method.name != "elastic_average" or method.settings.get("momentum"):
        return
    jaxpr = analysis.trace.jaxpr.jaxpr
    products = [x.invars for x in jaxpr.eqns if get_primitive_name(x) == "mul"]
    factors = {id(x): float(c.val) for c, x in products if isinstance(c, Literal)}
    for i, j in analysis.successors.items():
        # With Nesterov momentum, optax.trace multiplies its old and its new state by the
        # decay.
        decay = factors.get(id(jaxpr.invars[i]))
        is_trace = "trace" in analysis.step.infos[i].path.split("/")
        if is_trace and decay and decay == factors.get(id(jaxpr.outvars[j])):
            warn_once_per_job(
                f"{CALLER}: elastic_average follows an optimizer with Nesterov momentum, so it "
                "averages the look-ahead points. For EAMSGD, use optax.sgd(lr) and "
                f"elastic_average(..., momentum={decay:g})."
            )
            return
