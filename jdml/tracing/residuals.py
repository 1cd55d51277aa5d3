"""Estimates the residuals of a jaxpr: the arrays that the forward pass keeps for the backward pass.

JAX saves the operands of every nonlinear operation, but XLA fuses element-wise operations into
their consumers in the backward pass. What remains in memory is roughly the operands and results of
the operations that cannot be fused, such as matmuls. Nothing is fused from one loop into
another, so a scan also keeps the factors of its element-wise products.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn, Var

from jdml.tracing.dataflow import filter_variables, find_dependents
from jdml.tracing.primitives import (
    CONTROL_FLOW,
    OpKind,
    get_op_kind,
    has_effects,
    is_full_remat,
    name_of,
)
from jdml.tracing.walk import (
    AnyJaxpr,
    Atom,
    get_bodies,
    get_dtype,
    get_scan_counts,
    get_shape,
    get_size,
    open_jaxpr,
    source_line,
    walk_equations,
)

_FUSED_KINDS = {
    OpKind.ELEMENTWISE,
    OpKind.ANNOTATION,
    OpKind.REARRANGE,
    OpKind.SOURCE,
    OpKind.RANDOM,
}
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
    return get_size(variable) * getattr(get_dtype(variable), "itemsize", 0)


def activation_bytes(residuals: Iterable[Residual]) -> int:
    """Bytes of all copies, without the weights and without what is recomputed."""
    kept = (x for x in residuals if x.has_data and not x.is_recomputed)
    return sum(x.copies * num_bytes(x.variable) for x in kept)


def num_matmuls(equation: JaxprEqn) -> int:
    """The matmuls, convolutions and kernels of an equation, with those in its bodies."""
    inner = (x for body in get_bodies(equation) for x in walk_equations(body.jaxpr))
    kinds = [get_op_kind(x) for x in (equation, *inner) if not has_effects(x)]
    return sum(
        kind in (OpKind.MATMUL, OpKind.CONVOLUTION, OpKind.KERNEL, OpKind.OPAQUE) for kind in kinds
    )


def estimate_residuals(
    jaxpr: AnyJaxpr, data: Iterable[Var], in_scan: bool = False
) -> list[list[Residual]]:
    """The residuals of each equation; an array is listed at the first equation that needs it.

    Args:
      jaxpr: A forward pass.
      data: Its arguments and constants that are no weights.
      is_looped: Whether it runs inside a scan.
    """
    with_data = find_dependents(jaxpr.eqns, data)
    origins: dict[Var, Var] = {}
    listed: set[Var] = set()
    found = []
    for equation in jaxpr.eqns:
        if (operand := _find_equivalent_operand(equation, in_scan)) is not None:
            origins[equation.outvars[0]] = origins.get(operand, operand)
        own = []
        factors = _get_activation_factors(equation, with_data) if in_scan else []
        for variable in (*_get_saved_variables(equation), *factors):
            if is_full_remat(equation) and variable not in with_data:
                continue  # its weights are gathered again
            if (origin := origins.get(variable, variable)) not in listed:
                listed.add(origin)
                own.append(Residual(variable, variable in with_data, (equation,)))
        found.append(own + _estimate_body_residuals(equation, with_data, in_scan))
    return found


def _find_equivalent_operand(equation: JaxprEqn, in_scan: bool) -> Any:
    """The operand, if it need not be kept beside the result, as in a reshape or a cast."""
    is_view = get_op_kind(equation) in (OpKind.REARRANGE, OpKind.ANNOTATION)
    is_derived = name_of(equation) in (_AFFINE if in_scan else _AFFINE_OR_CHEAP)
    if len(equation.outvars) != 1 or not (is_view or is_derived):
        return None
    size = get_size(equation.outvars[0])
    whole = [x for x in filter_variables(equation.invars) if get_size(x) == size]
    return whole[0] if len(whole) == 1 else None


def _get_saved_variables(equation: JaxprEqn) -> list[Var]:
    kind, operands = get_op_kind(equation), filter_variables(equation.invars)
    if is_full_remat(equation):
        return operands
    if kind in _FUSED_KINDS or kind is OpKind.REDUCTION or _differentiates_bodies(equation):
        return []
    if kind in (OpKind.GATHER, OpKind.SCATTER):  # these are linear
        return equation.outvars
    # Without a matmul, a custom derivative is that of an element-wise function.
    is_fused = kind is OpKind.CALL and not num_matmuls(equation)
    return [] if is_fused else [*operands, *equation.outvars]


def _get_activation_factors(equation: JaxprEqn, from_data: set[Var]) -> list[Var]:
    """The activations that an element-wise product multiplies by another array."""
    arrays = [x for x in filter_variables(equation.invars) if get_shape(x)]
    is_product = name_of(equation) in ("mul", "div") and len(arrays) == 2
    return [x for x in arrays if is_product and x in from_data]


def find_pass_through_results(block: Sequence[JaxprEqn]) -> set[Var]:
    """The results that a block only adds, casts or rearranges, so that no derivative needs them."""
    needed: set[Var] = set()
    for equation in reversed(block):
        is_view = get_op_kind(equation) in (OpKind.REARRANGE, OpKind.ANNOTATION)
        is_linear = is_view or name_of(equation) in ("add", "sub", "convert_element_type")
        if not is_linear or not needed.isdisjoint(equation.outvars):
            needed.update(filter_variables(equation.invars))
    return {x for equation in block for x in equation.outvars} - needed


def _differentiates_bodies(equation: JaxprEqn) -> bool:
    """Whether JAX differentiates the equation's bodies, which then determine its residuals."""
    kind = get_op_kind(equation)
    is_custom = name_of(equation) == "custom_vjp_call"
    return kind in CONTROL_FLOW and kind is not OpKind.WHILE and not is_custom


def _estimate_body_residuals(
    equation: JaxprEqn, from_data: set[Var], in_scan: bool
) -> list[Residual]:
    """The residuals in an equation's bodies."""
    if not _differentiates_bodies(equation):
        return []
    found: list[Residual] = []
    for body in get_bodies(equation):
        inner = open_jaxpr(body.jaxpr)
        data = find_body_arguments(equation, inner, from_data)
        length, varying = 1, []
        if get_op_kind(equation) is OpKind.SCAN:
            length, varying = (
                equation.params["length"],
                inner.invars[get_scan_counts(equation)[0] :],
            )
        by_equation = estimate_residuals(inner, [*data, *inner.constvars], in_scan or length > 1)
        # What a loop computes from its constants alone is kept once.
        constants = find_dependents(inner.eqns, inner.invars) - find_dependents(inner.eqns, varying)
        for x in (x for listed in by_equation for x in listed if not x.is_recomputed):
            is_stacked = x.has_data and x.variable not in constants
            found.append(x._replace(copies=x.copies * (length if is_stacked else 1)))
        found += find_largest_remat(by_equation)
    if is_full_remat(equation):
        found = [x._replace(is_recomputed=True) for x in found]
    return [x._replace(calls=(*x.calls, equation)) for x in found]


def find_body_arguments(equation: JaxprEqn, body: AnyJaxpr, sources: set[Var]) -> list[Var]:
    """The arguments of an equation's body that get one of the ``sources``, and a scan's carries."""
    arguments = open_jaxpr(body).invars
    operands = equation.invars[len(equation.invars) - len(arguments) :]  # a cond has an index first
    pairs = zip(arguments, operands, strict=True)
    found = [inner for inner, outer in pairs if not sources.isdisjoint(filter_variables([outer]))]
    if get_op_kind(equation) is OpKind.SCAN:
        start, num_carries = get_scan_counts(equation)
        found += arguments[start : start + num_carries]
    return found


def find_largest_remat(by_equation: Iterable[Sequence[Residual]]) -> list[Residual]:
    """What the largest checkpoint recomputes; the backward pass runs them one after the other."""
    groups = ([x for x in listed if x.is_recomputed] for listed in by_equation)
    return max(groups, key=lambda xs: sum(x.copies * num_bytes(x.variable) for x in xs), default=[])
