"""Traverses and rebuilds jaxprs, and maps their equations to lines of user code.

A *body* is a jaxpr nested in an equation's parameters, such as the body of a ``scan`` or a branch
of a ``cond``. Bodies are found by inspecting the parameters, so this also works for unknown
primitives.
"""

import functools
import math
import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from traceback import extract_tb
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml._internals.equations import with_params
from jdml.tracing.primitives import PRIMITIVE_KINDS, OpKind, get_equation_params

Atom = Var | Literal
"""An operand of an equation."""

_WITHOUT_BODIES = {
    name
    for name, kind in PRIMITIVE_KINDS.items()
    if kind in (OpKind.ELEMENTWISE, OpKind.REARRANGE, OpKind.MATMUL)
}
"""The most common primitives, whose parameters need not be inspected."""


class EquationBody(NamedTuple):
    """A jaxpr nested in an equation.

    Attributes:
      name: The name of the parameter that holds the jaxpr.
      branch: The index of the jaxpr if that parameter is a tuple, and otherwise None.
      jaxpr: The nested jaxpr.
    """

    name: str
    branch: int | None
    jaxpr: Jaxpr


def get_bodies(equation: JaxprEqn) -> list[EquationBody]:
    """Returns the jaxprs in an equation's parameters."""
    bodies: list[EquationBody] = []
    if equation.primitive.name in _WITHOUT_BODIES:
        return bodies
    for name, value in get_equation_params(equation).items():
        if hasattr(value, "eqns"):
            bodies.append(EquationBody(name, None, value))
        elif isinstance(value, tuple):
            bodies += [EquationBody(name, i, x) for i, x in enumerate(value) if hasattr(x, "eqns")]
    return bodies


def walk_equations(
    jaxpr: Jaxpr, skip: Callable[[JaxprEqn], bool] | None = None
) -> Iterator[JaxprEqn]:
    """Yields all equations recursively, in pre-order. ``skip`` omits an equation and its bodies."""
    for equation in jaxpr.eqns:
        if skip is None or not skip(equation):
            yield equation
            for body in get_bodies(equation):
                yield from walk_equations(body.jaxpr, skip)


def walk_bodies(equation: JaxprEqn) -> Iterator[JaxprEqn]:
    """Yields the equations inside an equation, recursively."""
    for body in get_bodies(equation):
        yield from walk_equations(body.jaxpr)


def walk_equation_paths(jaxpr: Jaxpr) -> Iterator[tuple[JaxprEqn, ...]]:
    """Yields ``(*enclosing_equations, equation)`` for all equations recursively, in pre-order."""
    for equation in jaxpr.eqns:
        yield (equation,)
        for body in get_bodies(equation):
            yield from ((equation, *inner) for inner in walk_equation_paths(body.jaxpr))


def get_scan_counts(equation: JaxprEqn) -> tuple[int, int]:
    """Returns ``(num_constants, num_carries)`` of a scan. Its remaining operands are stacked."""

    # The parameters that store these counts are private, so infer them from the ranks: only a
    # stacked array has one more dim outside the body than inside.
    def count_unstacked(outside: Sequence[Atom], inside: Sequence[Atom]) -> int:
        pairs = zip(outside, inside, strict=True)
        return sum(len(get_shape(outer)) == len(get_shape(inner)) for outer, inner in pairs)

    body = equation.params["jaxpr"]
    num_carries = count_unstacked(equation.outvars, body.outvars)
    return count_unstacked(equation.invars, body.invars) - num_carries, num_carries


def get_aval(atom: Atom) -> jax.core.ShapedArray:
    """Returns the abstract value of a variable or literal that is known to be an array."""
    return cast(jax.core.ShapedArray, atom.aval)


def get_shape(variable: Atom) -> tuple[int, ...]:
    """Returns the shape of a variable or literal, or ``()`` for an effect token."""
    return tuple(getattr(variable.aval, "shape", ()))


def get_size(variable: Atom) -> int:
    """Returns the number of elements of a variable or literal."""
    return math.prod(get_shape(variable))


def get_dtype(variable: Atom) -> Any:
    """Returns the dtype of a variable or literal, or None for an effect token."""
    return getattr(variable.aval, "dtype", None)


def is_float(x: Any) -> bool:
    """Checks whether an array or an abstract value has a floating-point or complex dtype."""
    return getattr(x, "dtype", None) is not None and _is_inexact(x.dtype)


@functools.cache
def _is_inexact(dtype: Any) -> bool:
    return jnp.issubdtype(dtype, jnp.inexact)


def get_name_stack(equation: JaxprEqn) -> str:
    """Returns the ``jax.named_scope`` path of an equation, relative to its jaxpr."""
    return str(equation.source_info.name_stack)


# Rebuilding


def replace_body(equation: JaxprEqn, body: EquationBody) -> JaxprEqn:
    """Returns a copy of the equation with ``body.jaxpr`` at ``body.name`` and ``body.branch``."""
    value: Jaxpr | tuple[Jaxpr, ...] = body.jaxpr
    if body.branch is not None:
        old = get_equation_params(equation)[body.name]
        branches = [body.jaxpr if i == body.branch else x for i, x in enumerate(old)]
        value = old._make(branches) if hasattr(old, "_make") else tuple(branches)
    return with_params(equation, **{body.name: value})


def map_bodies(equation: JaxprEqn, rewrite: Callable[[Any], Jaxpr]) -> JaxprEqn:
    """Applies ``rewrite`` to each body. If none changes, the same equation is returned."""
    for body in get_bodies(equation):
        if (new := rewrite(body.jaxpr)) is not body.jaxpr:
            equation = replace_body(equation, body._replace(jaxpr=new))
    return equation


def substitute_variables(equation: JaxprEqn, substitutions: Mapping[Any, Any]) -> JaxprEqn:
    """Returns a copy of the equation with its operands and results mapped by ``substitutions``."""
    operands = [x if isinstance(x, Literal) else substitutions.get(x, x) for x in equation.invars]
    return equation.replace(
        invars=operands, outvars=[substitutions.get(x, x) for x in equation.outvars]
    )


def replace_equations(jaxpr: Jaxpr, new: Sequence[JaxprEqn]) -> Jaxpr:
    """Returns the jaxpr with the equations ``new``.

    If no equation has changed, the same object is returned, so that JAX's caches still hit.
    """
    if list(map(id, new)) == list(map(id, jaxpr.eqns)):
        return jaxpr
    return jaxpr.replace(eqns=list(new))


def rewrite_jaxpr(
    jaxpr: Jaxpr,
    replace: Callable[[JaxprEqn], Sequence[JaxprEqn]],
    skip: Callable[[JaxprEqn], bool] | None = None,
) -> Jaxpr:
    """Replaces each equation by the equations ``replace(equation)``, recursively.

    Bodies are rewritten before the equation that contains them. If ``skip(equation)`` is true, the
    equation and its bodies are left unchanged.
    """
    rewrite_body = functools.partial(rewrite_jaxpr, replace=replace, skip=skip)
    new = []
    for equation in jaxpr.eqns:
        if skip is not None and skip(equation):
            new.append(equation)
        else:
            new += replace(map_bodies(equation, rewrite_body))
    return replace_equations(jaxpr, new)


# Source locations

_STDLIB_DIR = sysconfig.get_path("stdlib")
_FRAMEWORKS = ("jdml", "jax", "jaxlib", "flax", "optax", "equinox", "haiku", "keras", "einops")


def is_in_package(file: str, package: str) -> bool:
    """Checks whether a file belongs to an imported package, wherever that is installed."""
    folders = getattr(sys.modules.get(package), "__path__", ())
    return any(Path(file).is_relative_to(folder) for folder in folders)


@functools.cache
def is_user_file(file: str) -> bool:
    """Checks whether a file is outside the standard library, jdml, and frameworks such as Flax.

    Other installed packages count as user code, because the model may come from one of them.
    """
    if file.startswith("<frozen") or any(is_in_package(file, name) for name in _FRAMEWORKS):
        return False
    path = Path(file)
    # Without a virtual environment, packages are installed inside the standard library's folder.
    is_installed = "site-packages" in path.parts or "dist-packages" in path.parts
    return is_installed or not path.is_relative_to(_STDLIB_DIR)


def get_frames(equation: JaxprEqn) -> Sequence[Any]:
    """Returns the Python stack frames that created an equation, innermost first."""
    traceback = equation.source_info.traceback
    return traceback.frames if traceback else ()


def source_line(equation: JaxprEqn) -> str:
    """Returns ``file:line`` of the innermost user frame that created an equation, or ``""``.

    JAX traces a jitted function only once, so an equation in its body has the line of the first
    call, or no line. In that case, the line of the calling equation is more accurate.
    """
    for frame in get_frames(equation):
        if is_user_file(frame.file_name):
            return f"{frame.file_name}:{frame.line_num}"
    return ""


def find_caller_of_jax(equation: JaxprEqn) -> str:
    """Like :func:`source_line`, but the line may be in a library, such as that of a Flax layer."""
    for frame in get_frames(equation):
        if not _is_jax_file(frame.file_name):
            return f"{frame.file_name}:{frame.line_num}"
    return ""


@functools.cache
def _is_jax_file(file: str) -> bool:
    return is_in_package(file, "jax")


def describe_location(*nested: JaxprEqn) -> str:
    """Returns ``file:line`` of the innermost equation that has one, for use in a message.

    ``nested`` lists the enclosing equations, outermost first, followed by the equation itself.
    """
    return next(filter(None, map(source_line, reversed(nested))), "an unknown line")


def locate_error(error: BaseException) -> str:
    """Returns ``file:line`` of the innermost user frame in an error's traceback, for a message."""
    for frame in reversed(extract_tb(error.__traceback__)):
        if is_user_file(frame.filename):
            return f"{frame.filename}:{frame.lineno}"
    return "an unknown line"
