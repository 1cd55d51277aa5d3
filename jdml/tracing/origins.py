"""Says where each result of a jaxpr comes from."""

from collections.abc import Hashable, Sequence
from pathlib import Path

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.tracing.flow import NO_LABELS, Labels, follow
from jdml.tracing.interpret import interpret
from jdml.tracing.primitives import CONTROL_FLOW, CUSTOM_DERIVATIVES, Kind, kind_of, name_of
from jdml.tracing.signature import digest_of, signature
from jdml.tracing.walk import AnyJaxpr, bodies, frames_of, open_jaxpr

_MARKED: Labels = frozenset({"marked"})

_MOVES = ("copy", "stop_gradient", "transpose")
"""What Flax's transforms do to the variables that they only pass on. A ``vmap`` or ``scan`` over
another dim than 0 transposes them there and back."""


def reaches(jaxpr: AnyJaxpr, is_source: Sequence[bool], with_gradient: bool = False) -> list[bool]:
    """For each result, whether it is computed from these arguments, or has a gradient for them."""

    def differentiable(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        name = name_of(equation)
        # A custom derivative may pass a gradient where its body has none.
        if kind_of(equation) in CONTROL_FLOW and name not in CUSTOM_DERIVATIVES:
            return None
        labels = NO_LABELS if name == "stop_gradient" else NO_LABELS.union(*operands)
        dtypes = (getattr(x.aval, "dtype", float) for x in equation.outvars)
        return [labels if jnp.issubdtype(dtype, jnp.inexact) else NO_LABELS for dtype in dtypes]

    arguments = [_MARKED if x else NO_LABELS for x in is_source]
    return list(map(bool, follow(jaxpr, arguments, differentiable if with_gradient else None)))


def unchanged_arguments(jaxpr: AnyJaxpr) -> list[int | None]:
    """For each result, the number of the argument that it is, also through calls and loops."""

    def either(*alternatives: Sequence[Labels]) -> list[Labels]:
        # A constant has no label.
        rows = zip(*alternatives, strict=True)
        return [NO_LABELS.union(*(labels or _MARKED for labels in row)) for row in rows]

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        kind, params = kind_of(equation), equation.params
        if kind is Kind.COND:
            return either(*(follow(x, operands[1:], rule) for x in params["branches"]))
        if kind is Kind.WHILE:
            carries = follow(params["body_jaxpr"], operands[params["cond_nconsts"] :], rule)
            return either(operands[len(operands) - len(carries) :], carries)
        if kind in CONTROL_FLOW:
            return None
        if kind is Kind.ANNOTATION or name_of(equation) in _MOVES:
            return operands[: len(equation.outvars)]
        return [_MARKED] * len(equation.outvars)

    numbers: dict[Labels, int] = {frozenset({i}): i for i in range(len(open_jaxpr(jaxpr).invars))}
    return [numbers.get(labels) for labels in follow(jaxpr, list(numbers), rule)]


class Expressions:
    """Numbers the results of jaxprs: equal numbers are the same function of the arguments."""

    def __init__(self) -> None:
        self._numbers: dict[Hashable, int] = {}

    def of(self, jaxpr: AnyJaxpr) -> list[int]:
        """The number of each result."""
        return self._run(jaxpr, [self._number(i) for i in range(len(open_jaxpr(jaxpr).invars))])

    def _run(self, jaxpr: AnyJaxpr, arguments: list[int]) -> list[int]:
        return interpret(jaxpr, arguments, self._results, lambda x: self._number(digest_of(x)))

    def _results(self, equation: JaxprEqn, operands: list[int]) -> list[int]:
        if kind_of(equation) is Kind.CALL:
            return self._run(bodies(equation)[0].jaxpr, operands)
        if kind_of(equation) is Kind.COND:
            branches = [self._run(x.jaxpr, operands[1:]) for x in bodies(equation)]
            return [self._number(("cond", operands[0], xs)) for xs in zip(*branches, strict=True)]
        # A callback is a new object in every trace, so it is known by the line that calls it.
        is_opaque = kind_of(equation) is Kind.OPAQUE
        call = self._number(((_call_site if is_opaque else signature)(equation), *operands))
        return [self._number((call, i)) for i in range(len(equation.outvars))]

    def _number(self, expression: Hashable) -> int:
        return self._numbers.setdefault(expression, len(self._numbers))


def _call_site(equation: JaxprEqn) -> Hashable:
    """The equation's name, and the innermost line outside of JAX that has led to it."""
    of_jax = Path(jax.__file__).parent
    outside = (x for x in frames_of(equation) if not Path(x.file_name).is_relative_to(of_jax))
    return name_of(equation), next(((x.file_name, x.line_num) for x in outside), None)
