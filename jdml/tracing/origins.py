"""Says where each result of a jaxpr comes from."""

from collections.abc import Hashable, Sequence
from pathlib import Path

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.interpret import interpret
from jdml.tracing.primitives import CONTROL_FLOW, CUSTOM_DERIVATIVES, OpKind, get_op_kind, name_of
from jdml.tracing.signature import digest_constant, equation_signature
from jdml.tracing.walk import AnyJaxpr, get_bodies, get_frames, open_jaxpr

_MARKED: Labels = frozenset({"marked"})

_PASS_THROUGH_PRIMITIVES = ("copy", "stop_gradient", "transpose")
"""What Flax's transforms do to the variables that they only pass on. A ``vmap`` or ``scan`` over
another dim than 0 transposes them there and back."""


def find_dependent_results(
    jaxpr: AnyJaxpr, is_source: Sequence[bool], with_gradient: bool = False
) -> list[bool]:
    """For each result, whether it is computed from these arguments, or has a gradient for them."""

    def differentiable(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        name = name_of(equation)
        # A custom derivative may pass a gradient where its body has none.
        if get_op_kind(equation) in CONTROL_FLOW and name not in CUSTOM_DERIVATIVES:
            return None
        labels = NO_LABELS if name == "stop_gradient" else NO_LABELS.union(*operands)
        dtypes = (getattr(x.aval, "dtype", float) for x in equation.outvars)
        return [labels if jnp.issubdtype(dtype, jnp.inexact) else NO_LABELS for dtype in dtypes]

    arguments = [_MARKED if x else NO_LABELS for x in is_source]
    return list(
        map(bool, propagate_labels(jaxpr, arguments, differentiable if with_gradient else None))
    )


def find_forwarded_arguments(jaxpr: AnyJaxpr) -> list[int | None]:
    """For each result, the number of the argument that it is, also through calls and loops."""

    def either(*alternatives: Sequence[Labels]) -> list[Labels]:
        # A constant has no label.
        rows = zip(*alternatives, strict=True)
        return [NO_LABELS.union(*(labels or _MARKED for labels in row)) for row in rows]

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        kind, params = get_op_kind(equation), equation.params
        if kind is OpKind.COND:
            return either(*(propagate_labels(x, operands[1:], rule) for x in params["branches"]))
        if kind is OpKind.WHILE:
            carries = propagate_labels(
                params["body_jaxpr"], operands[params["cond_nconsts"] :], rule
            )
            return either(operands[len(operands) - len(carries) :], carries)
        if kind in CONTROL_FLOW:
            return None
        if kind is OpKind.ANNOTATION or name_of(equation) in _PASS_THROUGH_PRIMITIVES:
            return operands[: len(equation.outvars)]
        return [_MARKED] * len(equation.outvars)

    numbers: dict[Labels, int] = {frozenset({i}): i for i in range(len(open_jaxpr(jaxpr).invars))}
    return [numbers.get(labels) for labels in propagate_labels(jaxpr, list(numbers), rule)]


class ValueNumbering:
    """Numbers the results of jaxprs: equal numbers are the same function of the arguments."""

    def __init__(self) -> None:
        self._numbers: dict[Hashable, int] = {}

    def number_results(self, jaxpr: AnyJaxpr) -> list[int]:
        """The number of each result."""
        return self._number_jaxpr(
            jaxpr, [self._intern(i) for i in range(len(open_jaxpr(jaxpr).invars))]
        )

    def _number_jaxpr(self, jaxpr: AnyJaxpr, arguments: list[int]) -> list[int]:
        return interpret(
            jaxpr, arguments, self._number_equation, lambda x: self._intern(digest_constant(x))
        )

    def _number_equation(self, equation: JaxprEqn, operands: list[int]) -> list[int]:
        if get_op_kind(equation) is OpKind.CALL:
            return self._number_jaxpr(get_bodies(equation)[0].jaxpr, operands)
        if get_op_kind(equation) is OpKind.COND:
            branches = [self._number_jaxpr(x.jaxpr, operands[1:]) for x in get_bodies(equation)]
            return [self._intern(("cond", operands[0], xs)) for xs in zip(*branches, strict=True)]
        # A callback is a new object in every trace, so it is known by the line that calls it.
        is_opaque = get_op_kind(equation) is OpKind.OPAQUE
        call = self._intern(
            ((_get_call_site if is_opaque else equation_signature)(equation), *operands)
        )
        return [self._intern((call, i)) for i in range(len(equation.outvars))]

    def _intern(self, expression: Hashable) -> int:
        return self._numbers.setdefault(expression, len(self._numbers))


def _get_call_site(equation: JaxprEqn) -> Hashable:
    """The equation's name, and the innermost line outside of JAX that has led to it."""
    of_jax = Path(jax.__file__).parent
    outside = (x for x in get_frames(equation) if not Path(x.file_name).is_relative_to(of_jax))
    return name_of(equation), next(((x.file_name, x.line_num) for x in outside), None)
