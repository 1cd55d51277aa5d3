"""Evaluates a jaxpr or some of its equations; the caller may replace any of them by a rule."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
from jax.extend import source_info_util
from jax.extend.core import Literal

from jdml.tracing.primitives import Kind, kind_of, name_of
from jdml.tracing.walk import bodies, open_jaxpr

Values = dict[Any, Any]
"""The value of each variable."""

Rule = Callable[[Any, list[Any]], Sequence[Any] | None]
"""``rule(equation, operands)`` gives the equation's results, or None to evaluate it as it is."""


def bind(equation: Any, operands: Sequence[Any], params: dict[str, Any] | None = None) -> list[Any]:
    """Evaluates one equation, with other ``params`` if given; it keeps its line and its scope."""
    primitive, source = equation.primitive, equation.source_info
    name_stack = source_info_util.current_name_stack() + source.name_stack
    with source_info_util.user_context(source.traceback, name_stack=name_stack):
        if params is None:
            with equation.ctx.manager:
                results = primitive.bind(*operands, **primitive.get_bind_params(equation.params))
        else:  # the caller may have changed the mesh, which is part of the equation's context
            results = primitive.bind(*operands, **primitive.get_bind_params(params))
    return list(results) if primitive.multiple_results else [results]


def read(values: Values, atoms: Iterable[Any]) -> list[Any]:
    """The values of variables and literals."""
    return [x.val if isinstance(x, Literal) else values[x] for x in atoms]


def constants_of(jaxpr: Any) -> Values:
    """The values of a jaxpr's constants."""
    return dict(zip(open_jaxpr(jaxpr).constvars, getattr(jaxpr, "consts", ()), strict=True))


def run(equations: Iterable[Any], values: Values, rule: Rule | None = None) -> Values:
    """Evaluates the equations in order; adds their results to ``values``, and returns these."""
    for equation in equations:
        operands = read(values, equation.invars)
        results = None if rule is None else rule(equation, operands)
        if results is None:
            results = bind(equation, operands)
        values.update(zip(equation.outvars, results, strict=True))
    return values


def evaluate(jaxpr: Any, arguments: Sequence[Any], rule: Rule | None = None) -> list[Any]:
    """The results of a jaxpr. ``rule`` sees its own equations, not those inside their bodies."""
    values = constants_of(jaxpr) | dict(zip(open_jaxpr(jaxpr).invars, arguments, strict=True))
    return read(run(jaxpr.eqns, values, rule), open_jaxpr(jaxpr).outvars)


def interpret(
    jaxpr: Any,
    arguments: Sequence[Any],
    rule: Callable[[Any, list[Any]], Sequence[Any]],
    of_constant: Callable[[Any], Any],
) -> list[Any]:
    """Runs a jaxpr on values of the caller's own kind, which ``of_constant`` makes of constants."""
    values = {variable: of_constant(x) for variable, x in constants_of(jaxpr).items()}
    values.update(zip(open_jaxpr(jaxpr).invars, arguments, strict=True))

    def of(atoms: Iterable[Any]) -> list[Any]:
        return [of_constant(x.val) if isinstance(x, Literal) else values[x] for x in atoms]

    for equation in jaxpr.eqns:
        values.update(zip(equation.outvars, rule(equation, of(equation.invars)), strict=True))
    return of(open_jaxpr(jaxpr).outvars)


def is_plain_call(equation: Any) -> bool:
    """Whether an equation is a call that means no more than its body, also to ``jax.grad``."""
    if name_of(equation) == "jit":  # it may also lay out its arguments and results
        shardings = (*equation.params["in_shardings"], *equation.params["out_shardings"])
        return not any(isinstance(x, jax.sharding.Sharding) for x in shardings)
    return name_of(equation) in ("call", "closed_call", "eval_jaxpr")


def inlined(jaxpr: Any, should_inline: Callable[[Any], bool] = is_plain_call) -> Any:
    """The jaxpr, traced again with the bodies of these calls in their place.

    The bodies of loops, branches and other calls stay as they are.
    """

    def rule(equation: Any, operands: list[Any]) -> list[Any] | None:
        if kind_of(equation) is Kind.CALL and should_inline(equation):
            return evaluate(bodies(equation)[0].jaxpr, operands, rule)
        return None

    types = [variable.aval for variable in open_jaxpr(jaxpr).invars]
    return jax.make_jaxpr(lambda *arguments: evaluate(jaxpr, arguments, rule))(*types)


def equations_of(function: Callable[..., Any], equation: Any) -> list[Any]:
    """The equations of ``function``, with the variables and the source line of ``equation``."""
    with equation.ctx.manager, source_info_util.user_context(equation.source_info.traceback):
        traced = jax.make_jaxpr(function)(*(x.aval for x in equation.invars)).jaxpr
    outer = (*equation.invars, *equation.outvars)
    renamed = dict(zip((*traced.invars, *traced.outvars), outer, strict=True))

    def rename(atoms: Sequence[Any]) -> list[Any]:
        return [x if isinstance(x, Literal) else renamed.get(x, x) for x in atoms]

    source = equation.source_info
    return [
        x.replace(invars=rename(x.invars), outvars=rename(x.outvars), source_info=source)
        for x in traced.eqns
    ]
