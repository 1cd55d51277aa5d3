"""The JAX primitive that stands for a call of ``jdml.load`` in a trace; see ``deferred``."""

from typing import Any, NoReturn

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir

from jdml.tracing.interpret import evaluate
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_bodies, walk_equations


def has_loads(jaxpr: Jaxpr) -> bool:
    """Checks whether the traced function has called ``jdml.load``, at any depth."""
    return any(equation.primitive is load_p for equation in walk_equations(jaxpr))


def inline_loads(jaxpr: Jaxpr, axes: list[tuple[str, int]]) -> Jaxpr:
    """Inlines each ``jit`` that contains a load, in a jaxpr without inputs that binds ``axes``."""

    def encloses_load(equation: JaxprEqn) -> bool:
        return any(has_loads(body.jaxpr) for body in get_bodies(equation))

    def inline(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if not encloses_load(equation):
            return None
        if get_primitive_name(equation) != "jit":
            _refuse()
        return evaluate(equation.params["jaxpr"], operands, inline)

    if not any(map(encloses_load, jaxpr.eqns)):
        return jaxpr
    return jax.make_jaxpr(lambda: evaluate(jaxpr, [], inline), axis_env=axes)()


def _refuse(*args: Any, **kwargs: Any) -> NoReturn:
    raise ValueError(
        "load: weights cannot be read inside a JAX transformation, such as jit, vmap or scan. Call "
        "jdml.load outside it, or directly in the function that you pass to step.init or "
        "step.restore."
    )


load_p = Primitive("jdml_load")
load_p.multiple_results = True
load_p.def_abstract_eval(lambda *types, load: [aval.strip_weak_type() for aval in types])
load_p.def_impl(_refuse)
mlir.register_lowering(load_p, _refuse)
batching.fancy_primitive_batchers[load_p] = _refuse
ad.primitive_jvps[load_p] = _refuse
