"""Evaluates a jaxpr or some of its equations; the caller may replace any of them by a rule."""

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Literal

from jdml.tracing.primitives import OpKind, get_op_kind, is_checkpoint, name_of, params_of
from jdml.tracing.walk import (
    AnyJaxpr,
    Atom,
    get_scan_counts,
    is_float,
    open_jaxpr,
    substitute_variables,
)

Environment = dict[Any, Any]
"""The value of each variable."""

EvalRule = Callable[[JaxprEqn, list[Any]], Sequence[Any] | None]
"""``rule(equation, operands)`` gives the equation's results, or None to evaluate it as it is."""


def use_source_info(equation: JaxprEqn) -> contextlib.AbstractContextManager[None]:
    """Gives all that is traced inside the line and the scope of an equation."""
    source = equation.source_info
    name_stack = source_info_util.current_name_stack() + source.name_stack
    return source_info_util.user_context(source.traceback, name_stack=name_stack)


def bind(
    equation: JaxprEqn, operands: Sequence[Any], params: dict[str, Any] | None = None
) -> list[Any]:
    """Evaluates one equation, with other ``params`` if given; it keeps its line and its scope."""
    primitive = equation.primitive
    with use_source_info(equation):
        if params is None:
            with equation.ctx.manager:
                results = primitive.bind(*operands, **primitive.get_bind_params(equation.params))
        else:  # the caller may have changed the mesh, which is part of the equation's context
            results = primitive.bind(*operands, **primitive.get_bind_params(params))
    return list(results) if primitive.multiple_results else [results]


def bind_with_bodies(
    equation: JaxprEqn, functions: Sequence[Callable[..., list[Any]]], operands: list[Any]
) -> list[Any]:
    """Evaluates a branch, a checkpoint or a scan, with functions in the place of its bodies."""
    if get_op_kind(equation) is OpKind.COND:
        return jax.lax.switch(operands[0], functions, *operands[1:])
    (body,), params = functions, params_of(equation)
    if is_checkpoint(equation):
        prevent_cse = any(jax.tree.leaves(params.get("prevent_cse", True)))
        return jax.checkpoint(body, prevent_cse=prevent_cse, policy=params["policy"])(*operands)
    num_constants, num_carries = get_scan_counts(equation)
    constants, rest = operands[:num_constants], operands[num_constants:]

    def iteration(carries: list[Any], rows: list[Any]) -> tuple[list[Any], list[Any]]:
        results = body(*constants, *carries, *rows)
        return results[:num_carries], results[num_carries:]

    options = {name: params[name] for name in ("length", "reverse", "unroll")}
    carries, stacked = jax.lax.scan(iteration, rest[:num_carries], rest[num_carries:], **options)
    return [*carries, *stacked]


def bind_with_vjp(equation: JaxprEqn, *operands: Any) -> tuple[list[Any], Callable[..., Any]]:
    """The results of a custom derivative's call, and the pullback between its floats."""
    start = equation.params["num_consts"]
    moving = [i for i, x in enumerate(operands) if i >= start and is_float(x)]

    def of_floats(*floats: Any) -> tuple[list[Any], list[Any]]:
        given = dict(enumerate(operands)) | dict(zip(moving, floats, strict=True))
        results = bind(equation, list(given.values()))
        return [x for x in results if is_float(jax.typeof(x))], results

    _, pull, results = jax.vjp(of_floats, *(operands[i] for i in moving), has_aux=True)
    return results, pull


def read_values(values: Environment, atoms: Iterable[Atom]) -> list[Any]:
    """The values of variables and literals."""
    return [x.val if isinstance(x, Literal) else values[x] for x in atoms]


def get_constants(jaxpr: AnyJaxpr) -> Environment:
    """The values of a jaxpr's constants."""
    return dict(zip(open_jaxpr(jaxpr).constvars, getattr(jaxpr, "consts", ()), strict=True))


def run_equations(
    equations: Iterable[JaxprEqn], values: Environment, rule: EvalRule | None = None
) -> Environment:
    """Evaluates the equations in order; adds their results to ``values``, and returns these."""
    for equation in equations:
        operands = read_values(values, equation.invars)
        results = None if rule is None else rule(equation, operands)
        if results is None:
            results = bind(equation, operands)
        values.update(zip(equation.outvars, results, strict=True))
    return values


def evaluate(jaxpr: AnyJaxpr, arguments: Sequence[Any], rule: EvalRule | None = None) -> list[Any]:
    """The results of a jaxpr. ``rule`` sees its own equations, not those inside their bodies."""
    values = get_constants(jaxpr) | dict(zip(open_jaxpr(jaxpr).invars, arguments, strict=True))
    return read_values(run_equations(jaxpr.eqns, values, rule), open_jaxpr(jaxpr).outvars)


def interpret(
    jaxpr: AnyJaxpr,
    arguments: Sequence[Any],
    rule: Callable[[JaxprEqn, list[Any]], Sequence[Any]],
    lift_constant: Callable[[Any], Any],
) -> list[Any]:
    """Runs a jaxpr on values of the caller's own kind, which ``of_constant`` makes of constants."""
    values = {variable: lift_constant(x) for variable, x in get_constants(jaxpr).items()}
    values.update(zip(open_jaxpr(jaxpr).invars, arguments, strict=True))

    def of(atoms: Iterable[Atom]) -> list[Any]:
        return [lift_constant(x.val) if isinstance(x, Literal) else values[x] for x in atoms]

    for equation in jaxpr.eqns:
        values.update(zip(equation.outvars, rule(equation, of(equation.invars)), strict=True))
    return of(open_jaxpr(jaxpr).outvars)


def is_plain_call(equation: JaxprEqn) -> bool:
    """Whether an equation is a call that means no more than its body, also to ``jax.grad``."""
    if name_of(equation) == "jit":  # it may also lay out its arguments and results
        shardings = (*equation.params["in_shardings"], *equation.params["out_shardings"])
        return not any(isinstance(x, jax.sharding.Sharding) for x in shardings)
    return name_of(equation) in ("call", "closed_call", "eval_jaxpr")


def trace_replacement(function: Callable[..., Any], equation: JaxprEqn) -> list[JaxprEqn]:
    """The equations of ``function``, with the variables and the source line of ``equation``."""
    with equation.ctx.manager, source_info_util.user_context(equation.source_info.traceback):
        traced = jax.make_jaxpr(function)(*(x.aval for x in equation.invars)).jaxpr
    outer = (*equation.invars, *equation.outvars)
    names = dict(zip((*traced.invars, *traced.outvars), outer, strict=True))
    return [
        substitute_variables(x, names).replace(source_info=equation.source_info)
        for x in traced.eqns
    ]
