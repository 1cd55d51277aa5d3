"""Makes the arrays that a mask is built from available inside nested jaxprs.

A model often builds a dense mask once and passes it to a scan or a checkpoint. Fused attention
inside that body needs the underlying padding or segment ids instead, so the fusion pass changes the
call::

    checkpoint(layer)(x, make_dense_mask(padding))  # before
    checkpoint(fused_layer)(padding, x)             # after

The dense mask is dropped only if nothing else in the body reads it. Arrays are identified across
call boundaries by their ``SymbolicArray``, the expression graph that computes them.
"""

from collections.abc import Sequence

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml._internals.equations import params_of_call, params_of_scan, traced_equations
from jdml.compiler.analysis.symbolic_arrays import SymbolicArray
from jdml.compiler.loss_passes.attention.report import FusionObstacle, require
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import Atom, get_bodies, get_scan_counts, replace_body


class RewriteFrame:
    """The state of one jaxpr during the rewrite, linked to the frame of the enclosing jaxpr.

    Attributes:
      depth: The number of enclosing calls and loops.
      equations: The equations emitted so far.
      variables: The variable that holds each array computed so far.
      captured: The new arguments that the ``outer`` frame must pass in.
      is_derivative: Whether the jaxpr is the body of a call that JAX has differentiated.
    """

    def __init__(
        self, depth: int = 0, outer: RewriteFrame | None = None, is_derivative: bool = False
    ) -> None:
        self.depth, self._outer = depth, outer
        self.is_derivative = is_derivative
        self.equations: list[JaxprEqn] = []
        self.variables: dict[SymbolicArray, Atom] = {}
        self.captured: dict[SymbolicArray, Var] = {}

    def materialize(self, array: SymbolicArray) -> Atom:
        """Returns a variable or literal for the array, capturing or recomputing it if necessary.

        Raises:
          CannotFuseError: The array cannot be made available in this jaxpr.
        """
        if array.value is not None and not array.aval.shape:
            return Literal(array.value, array.aval)
        if array in self.variables:
            return self.variables[array]
        if self._outer is not None and self._outer.is_available(array):
            variable = self.captured[array] = Var(array.aval)
        elif array.equation is not None:
            # The array was computed inside a call that has returned, so recompute it here.
            operands = list(map(self.materialize, array.operands))
            results = [Var(x.aval) for x in array.equation.outvars]
            self.equations.append(array.equation.replace(invars=operands, outvars=results))
            variable = results[array.index]
        else:
            require(array.is_constant, FusionObstacle.SPLIT_ACROSS_CALLS)
            # An earlier call closed over this constant. Emit a new call that closes over it too,
            # with max(x, x) as an identity.
            *_, call = traced_equations(jax.jit(lambda: jax.lax.max(array.value, array.value)))
            require(not call.invars, FusionObstacle.SPLIT_ACROSS_CALLS)
            self.equations.append(call)
            (variable,) = call.outvars
        self.variables[array] = variable
        return variable

    def is_available(self, array: SymbolicArray) -> bool:
        """Checks whether this frame or an enclosing one has a variable for the array."""
        return array in self.variables or (
            self._outer is not None and self._outer.is_available(array)
        )


def can_add_operands(call: JaxprEqn) -> bool:
    """Checks whether :func:`replace_call_operands` supports the call.

    Calls that take a ``jax.Ref`` are excluded, because their effects refer to it by position.
    """
    are_arrays = all(isinstance(x.aval, jax.core.ShapedArray) for x in call.invars)
    return are_arrays and get_primitive_name(call) in ("jit", "remat2", "scan", "cond")


def replace_body_arguments(jaxpr: Jaxpr, added: Sequence[Atom], kept: Sequence[int]) -> Jaxpr:
    """Returns the body with the arguments ``added``, then the old ones at the indices ``kept``."""
    return jaxpr.replace(invars=[*added, *(jaxpr.invars[i] for i in kept)])


def replace_call_operands(
    call: JaxprEqn, new_bodies: Sequence[Jaxpr], added: Sequence[Atom], kept: Sequence[int]
) -> JaxprEqn:
    """Returns the call with bodies from :func:`replace_body_arguments` and matching operands."""
    name = get_primitive_name(call)
    start = 1 if name == "cond" else 0  # The first operand of a cond selects the branch.
    operands = [*call.invars[:start], *added, *(call.invars[start + i] for i in kept)]
    if name == "scan":
        params = params_of_scan(call, *get_scan_counts(call), len(operands) - len(call.invars))
    else:
        params = params_of_call(call, len(added), kept)
    call = call.replace(invars=operands, params=call.params | params)
    for body, jaxpr in zip(get_bodies(call), new_bodies, strict=True):
        call = replace_body(call, body._replace(jaxpr=jaxpr))
    return call
