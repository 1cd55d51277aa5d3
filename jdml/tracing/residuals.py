"""Estimates the residuals of a jaxpr: the arrays that the forward pass keeps for the backward pass.

JAX saves the operands of every nonlinear operation, but XLA fuses element-wise operations into
their consumers in the backward pass. What remains in memory is roughly the operands and results of
the operations that cannot be fused, such as matmuls. Nothing is fused from one loop into
another, so a scan also keeps the factors of its element-wise products.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn, Var

from jdml.tracing.flow import reached_from, variables
from jdml.tracing.primitives import (
    CONTROL_FLOW,
    Kind,
    has_effects,
    kind_of,
    name_of,
    recomputes_all,
)
from jdml.tracing.walk import (
    AnyJaxpr,
    Atom,
    bodies,
    dtype_of,
    equations,
    open_jaxpr,
    scan_counts,
    shape_of,
    size_of,
    source_line,
)

_FUSED = {Kind.ELEMENTWISE, Kind.ANNOTATION, Kind.REARRANGE, Kind.SOURCE, Kind.RANDOM}
_AFFINE = {"add", "sub", "mul", "div", "neg"}
# Outside of a loop, XLA computes what these need in the backward pass from one stored array.
_AFFINE_OR_CHEAP = _AFFINE | {"convert_element_type", "tanh", "logistic", "exp"}


class Residual(NamedTuple):
    """An array that the backward pass needs.

    Attributes:
      variable: Its variable, in the jaxpr or in a body.
      has_data: False for a weight, and for what is computed from weights alone.
      calls: The equation that needs it, and then the equations that enclose that one.
      copies: How many are kept: one for each iteration of the enclosing scans.
      is_recomputed: Whether it exists only while a ``jax.checkpoint`` is recomputed.
    """

    variable: Var
    has_data: bool
    calls: tuple[JaxprEqn, ...]
    copies: int = 1
    is_recomputed: bool = False

    @property
    def line(self) -> str:
        """``file:line`` in the user's code, or ``""``."""
        return next(filter(None, map(source_line, self.calls)), "")


def num_bytes(variable: Atom) -> int:
    """Bytes of a variable's whole array."""
    return size_of(variable) * getattr(dtype_of(variable), "itemsize", 0)


def activation_bytes(residuals: Iterable[Residual]) -> int:
    """Bytes of all copies, without the weights and without what is recomputed."""
    kept = (x for x in residuals if x.has_data and not x.is_recomputed)
    return sum(x.copies * num_bytes(x.variable) for x in kept)


def num_matmuls(equation: JaxprEqn) -> int:
    """The matmuls, convolutions and kernels of an equation, with those in its bodies."""
    inner = (x for body in bodies(equation) for x in equations(body.jaxpr))
    kinds = [kind_of(x) for x in (equation, *inner) if not has_effects(x)]
    return sum(kind in (Kind.MATMUL, Kind.CONVOLUTION, Kind.KERNEL, Kind.OPAQUE) for kind in kinds)


def residuals_by_equation(
    jaxpr: AnyJaxpr, data: Iterable[Var], is_looped: bool = False
) -> list[list[Residual]]:
    """The residuals of each equation; an array is listed at the first equation that needs it.

    Args:
      jaxpr: A forward pass.
      data: Its arguments and constants that are no weights.
      is_looped: Whether it runs inside a scan.
    """
    with_data = reached_from(jaxpr.eqns, data)
    origins: dict[Var, Var] = {}
    listed: set[Var] = set()
    found = []
    for equation in jaxpr.eqns:
        if (operand := _same_array(equation, is_looped)) is not None:
            origins[equation.outvars[0]] = origins.get(operand, operand)
        own = []
        factors = _factors(equation, with_data) if is_looped else []
        for variable in (*_needed_by(equation), *factors):
            if recomputes_all(equation) and variable not in with_data:
                continue  # its weights are gathered again
            if (origin := origins.get(variable, variable)) not in listed:
                listed.add(origin)
                own.append(Residual(variable, variable in with_data, (equation,)))
        found.append(own + _inside(equation, with_data, is_looped))
    return found


def _same_array(equation: JaxprEqn, is_looped: bool) -> Any:
    """The operand, if it need not be kept beside the result, as in a reshape or a cast."""
    is_view = kind_of(equation) in (Kind.REARRANGE, Kind.ANNOTATION)
    is_derived = name_of(equation) in (_AFFINE if is_looped else _AFFINE_OR_CHEAP)
    if len(equation.outvars) != 1 or not (is_view or is_derived):
        return None
    size = size_of(equation.outvars[0])
    whole = [x for x in variables(equation.invars) if size_of(x) == size]
    return whole[0] if len(whole) == 1 else None


def _needed_by(equation: JaxprEqn) -> list[Var]:
    kind, operands = kind_of(equation), variables(equation.invars)
    if recomputes_all(equation):
        return operands
    if kind in _FUSED or kind is Kind.REDUCTION or _is_transparent(equation):
        return []
    if kind in (Kind.GATHER, Kind.SCATTER):  # these are linear
        return equation.outvars
    # Without a matmul, a custom derivative is that of an element-wise function.
    is_fused = kind is Kind.CALL and not num_matmuls(equation)
    return [] if is_fused else [*operands, *equation.outvars]


def _factors(equation: JaxprEqn, with_data: set[Var]) -> list[Var]:
    """The activations that an element-wise product multiplies by another array."""
    arrays = [x for x in variables(equation.invars) if shape_of(x)]
    is_product = name_of(equation) in ("mul", "div") and len(arrays) == 2
    return [x for x in arrays if is_product and x in with_data]


def passed_on(block: Sequence[JaxprEqn]) -> set[Var]:
    """The results that a block only adds, casts or rearranges, so that no derivative needs them."""
    needed: set[Var] = set()
    for equation in reversed(block):
        is_view = kind_of(equation) in (Kind.REARRANGE, Kind.ANNOTATION)
        is_linear = is_view or name_of(equation) in ("add", "sub", "convert_element_type")
        if not is_linear or not needed.isdisjoint(equation.outvars):
            needed.update(variables(equation.invars))
    return {x for equation in block for x in equation.outvars} - needed


def _is_transparent(equation: JaxprEqn) -> bool:
    """Whether JAX differentiates the equation's bodies, which then determine its residuals."""
    kind = kind_of(equation)
    is_custom = name_of(equation) == "custom_vjp_call"
    return kind in CONTROL_FLOW and kind is not Kind.WHILE and not is_custom


def _inside(equation: JaxprEqn, with_data: set[Var], is_looped: bool) -> list[Residual]:
    """The residuals in an equation's bodies."""
    if not _is_transparent(equation):
        return []
    found: list[Residual] = []
    for body in bodies(equation):
        inner = open_jaxpr(body.jaxpr)
        data = arguments_from(equation, inner, with_data)
        length, varying = 1, []
        if kind_of(equation) is Kind.SCAN:
            length, varying = equation.params["length"], inner.invars[scan_counts(equation)[0] :]
        by_equation = residuals_by_equation(
            inner, [*data, *inner.constvars], is_looped or length > 1
        )
        # What a loop computes from its constants alone is kept once.
        constants = reached_from(inner.eqns, inner.invars) - reached_from(inner.eqns, varying)
        for x in (x for listed in by_equation for x in listed if not x.is_recomputed):
            is_stacked = x.has_data and x.variable not in constants
            found.append(x._replace(copies=x.copies * (length if is_stacked else 1)))
        found += largest_recomputed(by_equation)
    if recomputes_all(equation):
        found = [x._replace(is_recomputed=True) for x in found]
    return [x._replace(calls=(*x.calls, equation)) for x in found]


def arguments_from(equation: JaxprEqn, body: AnyJaxpr, sources: set[Var]) -> list[Var]:
    """The arguments of an equation's body that get one of the ``sources``, and a scan's carries."""
    arguments = open_jaxpr(body).invars
    operands = equation.invars[len(equation.invars) - len(arguments) :]  # a cond has an index first
    pairs = zip(arguments, operands, strict=True)
    found = [inner for inner, outer in pairs if not sources.isdisjoint(variables([outer]))]
    if kind_of(equation) is Kind.SCAN:
        start, num_carries = scan_counts(equation)
        found += arguments[start : start + num_carries]
    return found


def largest_recomputed(by_equation: Iterable[Sequence[Residual]]) -> list[Residual]:
    """What the largest checkpoint recomputes; the backward pass runs them one after the other."""
    groups = ([x for x in listed if x.is_recomputed] for listed in by_equation)
    return max(groups, key=lambda xs: sum(x.copies * num_bytes(x.variable) for x in xs), default=[])
