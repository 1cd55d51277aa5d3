"""Visits and rebuilds the equations of a jaxpr, also those inside calls, loops and branches."""

import functools
import math
import sysconfig
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar, cast

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Literal, Var

from jdml._internals.equations import with_params
from jdml.tracing.primitives import params_of

Atom = Var | Literal
"""An operand of an equation."""

AnyJaxpr = Jaxpr | ClosedJaxpr
"""A jaxpr with or without constants; in JAX 0.12 they are one class."""

JaxprT = TypeVar("JaxprT", bound=AnyJaxpr)


class EquationBody(NamedTuple):
    """A jaxpr in an equation's parameter ``name``; ``branch`` is its place among several there."""

    name: str
    branch: int | None
    jaxpr: AnyJaxpr


def get_bodies(equation: JaxprEqn) -> list[EquationBody]:
    """The jaxprs in an equation's parameters."""
    found = []
    for name, value in params_of(equation).items():
        if hasattr(value, "eqns"):
            found.append(EquationBody(name, None, value))
        elif isinstance(value, tuple):
            found += [EquationBody(name, i, x) for i, x in enumerate(value) if hasattr(x, "eqns")]
    return found


def walk_equations(
    jaxpr: AnyJaxpr, skip: Callable[[JaxprEqn], bool] | None = None
) -> Iterator[JaxprEqn]:
    """All equations at any depth, each before its bodies; ``skip`` leaves some out with theirs."""
    for equation in jaxpr.eqns:
        if skip is None or not skip(equation):
            yield equation
            for body in get_bodies(equation):
                yield from walk_equations(body.jaxpr, skip)


def walk_equation_paths(jaxpr: AnyJaxpr) -> Iterator[tuple[JaxprEqn, ...]]:
    """Like :func:`equations`, but each comes last in a tuple of the equations around it."""
    for equation in jaxpr.eqns:
        yield (equation,)
        for body in get_bodies(equation):
            yield from ((equation, *inner) for inner in walk_equation_paths(body.jaxpr))


def get_scan_counts(equation: JaxprEqn) -> tuple[int, int]:
    """The numbers of a scan's constants and carries; its other operands and results are stacked."""

    # JAX's versions store these differently, but only what is stacked has one more dim outside the
    # body than inside.
    def num_whole(outside: Sequence[Atom], inside: Sequence[Atom]) -> int:
        pairs = zip(outside, inside, strict=True)
        return sum(len(get_shape(outer)) == len(get_shape(inner)) for outer, inner in pairs)

    body = open_jaxpr(equation.params["jaxpr"])
    num_carries = num_whole(equation.outvars, body.outvars)
    return num_whole(equation.invars, body.invars) - num_carries, num_carries


def get_aval(atom: Atom) -> jax.core.ShapedArray:
    """The type of a variable or a literal that is known to be an array."""
    return cast(jax.core.ShapedArray, atom.aval)


def get_shape(variable: Atom) -> tuple[int, ...]:
    """The shape of a variable or a literal; tokens have none."""
    return tuple(getattr(variable.aval, "shape", ()))


def get_size(variable: Atom) -> int:
    """Its number of elements."""
    return math.prod(get_shape(variable))


def get_dtype(variable: Atom) -> Any:
    """Its dtype; None for a token."""
    return getattr(variable.aval, "dtype", None)


def is_float(x: Any) -> bool:
    """Whether an array, a shape or a type can have a gradient."""
    return getattr(x, "dtype", None) is not None and jnp.issubdtype(x.dtype, jnp.inexact)


def get_name_stack(equation: JaxprEqn) -> str:
    """The names of the ``jax.named_scope``s around an equation, inside its own jaxpr."""
    return str(equation.source_info.name_stack)


def open_jaxpr(jaxpr: AnyJaxpr) -> Jaxpr:
    """The object that has the jaxpr's ``constvars``, ``invars`` and ``outvars``."""
    return jaxpr.jaxpr if isinstance(jaxpr, ClosedJaxpr) else jaxpr


# Rebuilding


def replace_body(equation: JaxprEqn, body: EquationBody) -> JaxprEqn:
    """A copy of the equation that has ``body.jaxpr`` in the body's place."""
    value: AnyJaxpr | tuple[AnyJaxpr, ...] = body.jaxpr
    if body.branch is not None:
        old = params_of(equation)[body.name]
        branches = [body.jaxpr if i == body.branch else x for i, x in enumerate(old)]
        value = old._make(branches) if hasattr(old, "_make") else tuple(branches)
    return with_params(equation, **{body.name: value})


def substitute_variables(equation: JaxprEqn, substitutions: Mapping[Any, Any]) -> JaxprEqn:
    """A copy of the equation, with other variables in the place of those that ``names`` has."""
    operands = [x if isinstance(x, Literal) else substitutions.get(x, x) for x in equation.invars]
    return equation.replace(
        invars=operands, outvars=[substitutions.get(x, x) for x in equation.outvars]
    )


def replace_equations(jaxpr: JaxprT, new: Sequence[JaxprEqn]) -> JaxprT:
    """The jaxpr with other equations; the same object if they are its own, for JAX's caches."""
    if list(map(id, new)) == list(map(id, jaxpr.eqns)):
        return jaxpr
    changed = open_jaxpr(jaxpr).replace(eqns=list(new))
    return changed if open_jaxpr(jaxpr) is jaxpr else jaxpr.replace(jaxpr=changed)


def rewrite_jaxpr(
    jaxpr: JaxprT,
    replace: Callable[[JaxprEqn], Sequence[JaxprEqn]],
    skip: Callable[[JaxprEqn], bool] | None = None,
) -> JaxprT:
    """The jaxpr with ``replace(equation)`` in place of each equation, at any depth.

    ``replace`` gets an equation after its bodies were rewritten. An equation that ``skip`` accepts
    stays as it is, with its bodies.
    """
    new = []
    for equation in jaxpr.eqns:
        if skip is not None and skip(equation):
            new.append(equation)
            continue
        for body in get_bodies(equation):
            inner = rewrite_jaxpr(body.jaxpr, replace, skip)
            if inner is not body.jaxpr:
                equation = replace_body(equation, body._replace(jaxpr=inner))
        new += replace(equation)
    return replace_equations(jaxpr, new)


# Lines of source

_STDLIB_DIR = sysconfig.get_path("stdlib")
_JDML_DIR = str(Path(__file__).parents[1])
_FRAMEWORKS = frozenset({"jax", "jaxlib", "flax", "optax", "equinox", "haiku", "keras", "einops"})


@functools.cache
def is_user_file(file: str) -> bool:
    """Whether a file is not part of Python, of jdml, or of a framework such as JAX or Flax.

    A model may come from an installed package, whose lines then count as the user's.
    """
    parts = Path(file).parts
    for folder in ("site-packages", "dist-packages"):
        if folder in parts[:-1]:
            return parts[parts.index(folder) + 1] not in _FRAMEWORKS | {"jdml"}
    return not file.startswith((_STDLIB_DIR, _JDML_DIR + "/", "<frozen"))


def get_frames(equation: JaxprEqn) -> Sequence[Any]:
    """Python's calls that led to an equation, the innermost first."""
    traceback = equation.source_info.traceback
    return traceback.frames if traceback else ()


def source_line(equation: JaxprEqn) -> str:
    """``file:line`` of the innermost call in the user's code that led to an equation, or ``""``.

    JAX traces a jitted function once, so an equation in its body has the line of its first call, or
    none; the line of the equation that calls the body is then the better one.
    """
    for frame in get_frames(equation):
        if is_user_file(frame.file_name):
            return f"{frame.file_name}:{frame.line_num}"
    return ""


def describe_location(*nested: JaxprEqn) -> str:
    """For a message, the line of the last equation; each lies in a body of the one before."""
    return next(filter(None, map(source_line, reversed(nested))), "an unknown line")
