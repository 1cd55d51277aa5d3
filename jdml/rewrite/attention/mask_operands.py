"""Brings the sources of a mask to the jaxpr in which the attention is.

A model often builds its mask once, and passes it to a scan or a checkpoint. The body then gets the
padding or the segments as new operands, and loses the mask if nothing else in it reads that.
"""

from collections.abc import Sequence

import jax
from jax.extend.core import JaxprEqn, Literal, Var

from jdml._internals.equations import params_of_call, params_of_scan, traced_equations
from jdml.rewrite.attention.report import FusionObstacle, require
from jdml.rewrite.attention.symbolic_arrays import SymbolicArray
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import (
    AnyJaxpr,
    Atom,
    JaxprT,
    get_bodies,
    get_scan_counts,
    open_jaxpr,
    replace_body,
)


class RewriteFrame:
    """A jaxpr while it is rewritten.

    Attributes:
      depth: The number of calls and loops around it.
      equations: Its equations so far.
      variables: The variable that holds each formula after them.
      captured: The new arguments, which the ``outer`` frame has to pass.
    """

    def __init__(self, depth: int = 0, outer: "RewriteFrame | None" = None) -> None:
        self.depth, self._outer = depth, outer
        self.equations: list[JaxprEqn] = []
        self.variables: dict[SymbolicArray, Atom] = {}
        self.captured: dict[SymbolicArray, Var] = {}

    def materialize(self, array: SymbolicArray) -> Atom:
        """A variable with the formula's value; raises ``NotProved`` if there can be none."""
        if array.value is not None and not array.aval.shape:
            return Literal(array.value, array.aval)
        if array in self.variables:
            return self.variables[array]
        if self._outer is not None and self._outer.is_available(array):
            found = self.captured[array] = Var(array.aval)
        elif array.equation is not None:  # it was computed inside a call that has returned
            operands = list(map(self.materialize, array.operands))
            results = [Var(x.aval) for x in array.equation.outvars]
            self.equations.append(array.equation.replace(invars=operands, outvars=results))
            found = results[array.index]
        else:
            require(array.is_constant, FusionObstacle.SPLIT_ACROSS_CALLS)
            # Such a call has closed over the array, and a new call does the same.
            *_, call = traced_equations(jax.jit(lambda: jax.lax.max(array.value, array.value)))
            require(not call.invars, FusionObstacle.SPLIT_ACROSS_CALLS)
            self.equations.append(call)
            (found,) = call.outvars
        self.variables[array] = found
        return found

    def is_available(self, array: SymbolicArray) -> bool:
        """Whether this frame or one around it has a variable for the formula."""
        return array in self.variables or (
            self._outer is not None and self._outer.is_available(array)
        )


def can_add_operands(call: JaxprEqn) -> bool:
    """Whether :func:`with_operands` can change the call. Effects name a ``jax.Ref`` by position."""
    are_arrays = all(isinstance(x.aval, jax.core.ShapedArray) for x in call.invars)
    return are_arrays and name_of(call) in ("jit", "remat2", "scan", "cond")


def replace_body_arguments(jaxpr: JaxprT, added: Sequence[Atom], kept: Sequence[int]) -> JaxprT:
    """The body with the ``added`` arguments, followed by the old ones at the positions ``kept``."""
    inner = open_jaxpr(jaxpr)
    changed = inner.replace(invars=[*added, *(inner.invars[i] for i in kept)])
    return changed if inner is jaxpr else jaxpr.replace(jaxpr=changed)


def replace_call_operands(
    call: JaxprEqn, new_bodies: Sequence[AnyJaxpr], added: Sequence[Atom], kept: Sequence[int]
) -> JaxprEqn:
    """The call of the ``new`` bodies, which come from :func:`with_arguments`."""
    name = name_of(call)
    start = 1 if name == "cond" else 0  # its first operand selects the branch
    operands = [*call.invars[:start], *added, *(call.invars[start + i] for i in kept)]
    if name == "scan":
        params = params_of_scan(call, *get_scan_counts(call), len(operands) - len(call.invars))
    else:
        params = params_of_call(call, len(added), kept)
    call = call.replace(invars=operands, params=call.params | params)
    for body, jaxpr in zip(get_bodies(call), new_bodies, strict=True):
        call = replace_body(call, body._replace(jaxpr=jaxpr))
    return call
