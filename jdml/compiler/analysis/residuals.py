"""Estimates the residuals of a jaxpr: the arrays that the forward pass saves for the backward pass.

Memory planning and rematerialization use this estimate, which needs no compilation. JAX saves the
operands of every nonlinear operation, but XLA fuses elementwise operations into their consumers in
the backward pass. What remains in memory is roughly the operands and results of operations that
cannot be fused, such as matmuls::

    h = x @ w1    # saves x, w1 and h
    a = tanh(h)   # saves nothing, and a counts as the same array as h
    y = a @ w2    # saves w2 and y

XLA cannot fuse across loops, so a scan also saves the factors of its elementwise multiplications.
A checkpoint in a scan recomputes them in the backward loop, where only the factors of a *gate*
count: a product of two branches, as in SwiGLU, each of which needs a gradient of that size.
An unknown primitive is assumed to save all of its operands and results.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.tracing.dataflow import filter_variables, find_dependents
from jdml.tracing.primitives import (
    CONTROL_FLOW,
    OpKind,
    get_op_kind,
    get_primitive_name,
    has_effects,
    is_full_remat,
)
from jdml.tracing.walk import (
    Atom,
    get_bodies,
    get_dtype,
    get_scan_counts,
    get_shape,
    get_size,
    source_line,
)

_FUSED_KINDS = {
    OpKind.ELEMENTWISE,
    OpKind.ANNOTATION,
    OpKind.REARRANGE,
    OpKind.SOURCE,
    OpKind.RANDOM,
}
_MATMUL_KINDS = (OpKind.MATMUL, OpKind.CONVOLUTION, OpKind.KERNEL, OpKind.OPAQUE)
_AFFINE = {"add", "sub", "mul", "div", "neg"}
# Outside of loops, XLA stores only one array for the operand and the result of these primitives.
_AFFINE_OR_CHEAP = _AFFINE | {"convert_element_type", "tanh", "logistic", "exp"}


class Residual(NamedTuple):
    """An array that the backward pass needs.

    Attributes:
      variable: The array's variable, which may belong to a nested jaxpr.
      is_activation: Whether it depends on the batch, and not on the weights alone.
      calls: The equation that needs the array, followed by the enclosing equations.
      copies: The number of saved copies, one per iteration of the enclosing scans.
      is_recomputed: Whether it exists only while a ``jax.checkpoint`` is being recomputed.
    """

    variable: Var
    is_activation: bool
    calls: tuple[JaxprEqn, ...]
    copies: int = 1
    is_recomputed: bool = False

    @property
    def line(self) -> str:
        """``file:line`` in the user's code, or ``""``."""
        return next(filter(None, map(source_line, self.calls)), "")


def num_bytes(variable: Atom) -> int:
    """Returns the unsharded size of a variable in bytes."""
    return get_size(variable) * getattr(get_dtype(variable), "itemsize", 0)


def activation_bytes(residuals: Iterable[Residual]) -> int:
    """Returns the total bytes of the residuals, excluding weights and recomputed arrays."""
    saved = (x for x in residuals if x.is_activation and not x.is_recomputed)
    return sum(x.copies * num_bytes(x.variable) for x in saved)


def num_matmuls(equation: JaxprEqn) -> int:
    """Counts the matmuls, convolutions and kernels in an equation and its nested jaxprs."""
    count = int(get_op_kind(equation) in _MATMUL_KINDS and not has_effects(equation))
    for body in get_bodies(equation):
        count += sum(map(num_matmuls, body.jaxpr.eqns))
    return count


def estimate_residuals(
    jaxpr: Jaxpr, data: Iterable[Var], in_scan: bool = False, in_remat: bool = False
) -> list[list[Residual]]:
    """Returns a list of residuals per equation. An array is listed only where it is first needed.

    Args:
      jaxpr: A forward pass.
      data: The arguments and constants that are not weights.
      in_scan: Whether the jaxpr runs inside a scan.
      in_remat: Whether a checkpoint inside the innermost scan recomputes the jaxpr.
    """
    from_data = find_dependents(jaxpr.eqns, data)
    # Maps a variable to the earliest one that counts as the same array, such as tanh(h) to h.
    origins: dict[Var, Var] = {}
    seen: set[Var] = set()
    gates = _find_gates(jaxpr.eqns) if in_scan and in_remat else set()
    by_equation = []
    for equation in jaxpr.eqns:
        if (operand := _find_equivalent_operand(equation, in_scan)) is not None:
            origins[equation.outvars[0]] = origins.get(operand, operand)
        residuals = []
        saves_factors = equation in gates if in_remat else in_scan
        factors = _get_activation_factors(equation, from_data) if saves_factors else []
        for variable in (*_get_saved_variables(equation), *factors):
            if is_full_remat(equation) and variable not in from_data:
                continue  # A checkpoint all-gathers its weights again instead of saving them.
            if (origin := origins.get(variable, variable)) not in seen:
                seen.add(origin)
                residuals.append(Residual(variable, variable in from_data, (equation,)))
        residuals += _estimate_body_residuals(equation, from_data, in_scan, in_remat)
        by_equation.append(residuals)
    return by_equation


def _find_equivalent_operand(equation: JaxprEqn, in_scan: bool) -> Any:
    """Returns the operand that shares one residual with the result, as in a reshape, or None."""
    is_view = get_op_kind(equation) in (OpKind.REARRANGE, OpKind.ANNOTATION)
    is_derived = get_primitive_name(equation) in (_AFFINE if in_scan else _AFFINE_OR_CHEAP)
    if len(equation.outvars) != 1 or not (is_view or is_derived):
        return None
    size = get_size(equation.outvars[0])
    same_size = [x for x in filter_variables(equation.invars) if get_size(x) == size]
    return same_size[0] if len(same_size) == 1 else None


def _get_saved_variables(equation: JaxprEqn) -> list[Var]:
    """Returns the operands and results that an equation saves, ignoring its nested jaxprs."""
    kind, operands = get_op_kind(equation), filter_variables(equation.invars)
    if is_full_remat(equation):
        return operands
    if kind in _FUSED_KINDS or kind is OpKind.REDUCTION or _differentiates_bodies(equation):
        return []
    if kind in (OpKind.GATHER, OpKind.SCATTER):  # Linear operations do not save their input.
        return equation.outvars
    # A custom derivative without a matmul is assumed to be elementwise.
    is_fused = kind is OpKind.CALL and not num_matmuls(equation)
    return [] if is_fused else [*operands, *equation.outvars]


def _get_activation_factors(equation: JaxprEqn, from_data: set[Var]) -> list[Var]:
    """Returns the data-dependent operands of a ``mul`` or ``div`` of two non-scalar arrays."""
    arrays = [x for x in filter_variables(equation.invars) if get_shape(x)]
    is_product = get_primitive_name(equation) in ("mul", "div") and len(arrays) == 2
    return [x for x in arrays if is_product and x in from_data]


def _find_gates(equations: Sequence[JaxprEqn]) -> set[JaxprEqn]:
    """Returns the multiplications whose two factors come from different matmuls."""
    last_matmuls: dict[Var, set[JaxprEqn]] = {}
    gates = set()
    for equation in equations:
        branches = [last_matmuls[x] for x in filter_variables(equation.invars) if x in last_matmuls]
        is_product = get_primitive_name(equation) == "mul" and len(branches) == 2
        if is_product and branches[0].isdisjoint(branches[1]):
            gates.add(equation)
        sources = {equation} if num_matmuls(equation) else set().union(*branches)
        if sources:
            last_matmuls.update(dict.fromkeys(equation.outvars, sources))
    return gates


def find_pass_through_results(block: Sequence[JaxprEqn]) -> set[Var]:
    """Returns the results that a block only adds, casts or rearranges, which need not be saved."""
    needed: set[Var] = set()
    for equation in reversed(block):
        is_view = get_op_kind(equation) in (OpKind.REARRANGE, OpKind.ANNOTATION)
        is_linear = is_view or get_primitive_name(equation) in (
            "add",
            "sub",
            "convert_element_type",
        )
        if not is_linear or not needed.isdisjoint(equation.outvars):
            needed.update(filter_variables(equation.invars))
    return {x for equation in block for x in equation.outvars} - needed


def _differentiates_bodies(equation: JaxprEqn) -> bool:
    """Checks whether JAX differentiates the nested jaxprs, which then determine the residuals."""
    kind = get_op_kind(equation)
    return kind in CONTROL_FLOW and kind is not OpKind.WHILE and not _has_backward_pass(equation)


def _has_backward_pass(equation: JaxprEqn) -> bool:
    """Checks for a ``custom_vjp``, or a ``custom_jvp`` around a kernel, as in fused attention."""
    name = get_primitive_name(equation)
    if name == "custom_jvp_call":
        return any(get_op_kind(x) is OpKind.KERNEL for x in get_bodies(equation)[0].jaxpr.eqns)
    return name == "custom_vjp_call"


def _estimate_body_residuals(
    equation: JaxprEqn, from_data: set[Var], in_scan: bool, in_remat: bool
) -> list[Residual]:
    """Returns the residuals inside an equation's nested jaxprs."""
    if not _differentiates_bodies(equation):
        return []
    residuals: list[Residual] = []
    for body in get_bodies(equation):
        inner = body.jaxpr
        data = find_body_arguments(equation, inner, from_data)
        length, varying = 1, []
        if get_op_kind(equation) is OpKind.SCAN:
            length = equation.params["length"]
            varying = inner.invars[get_scan_counts(equation)[0] :]
        data += inner.constvars
        is_recomputed = is_full_remat(equation) or (in_remat and length <= 1)
        by_equation = estimate_residuals(inner, data, in_scan or length > 1, is_recomputed)
        # Loop-invariant values are saved only once.
        constants = find_dependents(inner.eqns, inner.invars) - find_dependents(inner.eqns, varying)
        for x in (x for group in by_equation for x in group if not x.is_recomputed):
            is_stacked = x.is_activation and x.variable not in constants
            residuals.append(x._replace(copies=x.copies * (length if is_stacked else 1)))
        residuals += find_largest_remat(by_equation)
    if is_full_remat(equation):
        residuals = [x._replace(is_recomputed=True) for x in residuals]
    return [x._replace(calls=(*x.calls, equation)) for x in residuals]


def find_body_arguments(equation: JaxprEqn, body: Jaxpr, sources: set[Var]) -> list[Var]:
    """Returns the arguments of ``body`` that receive one of ``sources``, plus any scan carries."""
    arguments = body.invars
    # Skip the branch index, which is the first operand of a cond.
    operands = equation.invars[len(equation.invars) - len(arguments) :]
    pairs = zip(arguments, operands, strict=True)
    matches = [inner for inner, outer in pairs if not sources.isdisjoint(filter_variables([outer]))]
    if get_op_kind(equation) is OpKind.SCAN:
        start, num_carries = get_scan_counts(equation)
        matches += arguments[start : start + num_carries]
    return matches


def find_largest_remat(by_equation: Iterable[Sequence[Residual]]) -> list[Residual]:
    """Returns the recomputed residuals of the largest checkpoint.

    The backward pass recomputes one checkpoint at a time, so the largest determines the peak.
    """
    groups = ([x for x in residuals if x.is_recomputed] for residuals in by_equation)
    return max(groups, key=lambda xs: sum(x.copies * num_bytes(x.variable) for x in xs), default=[])
