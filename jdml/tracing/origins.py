"""Analyses that relate the results of a jaxpr to its arguments.

The Trainer uses them to inspect user code, for example to find the state that a loss updates. For
the jaxpr of ``lambda a, b: (b, a + 1, a + 1)``::

    find_dependent_results(jaxpr, [True, False])   # [False, True, True]
    find_forwarded_arguments(jaxpr)                # [1, None, None]
    ValueNumbering().number_results(jaxpr)         # [i, j, j]

An unknown primitive is assumed to compute new values that depend on all of its operands.
"""

from collections.abc import Hashable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.interpret import interpret
from jdml.tracing.primitives import (
    CONTROL_FLOW,
    CUSTOM_DERIVATIVES,
    OpKind,
    get_op_kind,
    get_primitive_name,
)
from jdml.tracing.signature import digest_constant, equation_signature
from jdml.tracing.walk import get_bodies, get_frames

_MARKED: Labels = frozenset({"marked"})

_PASS_THROUGH_PRIMITIVES = ("copy", "stop_gradient")
"""Primitives that Flax's transforms apply to variables that they only forward."""


def find_dependent_results(
    jaxpr: Jaxpr, is_source: Sequence[bool], with_gradient: bool = False
) -> list[bool]:
    """Returns, for each result, whether it depends on an argument flagged in ``is_source``.

    With ``with_gradient``, only differentiable paths count: ``stop_gradient`` and integer values
    end a dependence.
    """

    def gradient_rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        name = get_primitive_name(equation)
        # Do not enter a custom derivative, whose rule may have a gradient where its body has none.
        if get_op_kind(equation) in CONTROL_FLOW and name not in CUSTOM_DERIVATIVES:
            return None
        labels = NO_LABELS if name == "stop_gradient" else NO_LABELS.union(*operands)
        dtypes = (getattr(x.aval, "dtype", float) for x in equation.outvars)
        return [labels if jnp.issubdtype(dtype, jnp.inexact) else NO_LABELS for dtype in dtypes]

    arguments = [_MARKED if x else NO_LABELS for x in is_source]
    rule = gradient_rule if with_gradient else None
    return list(map(bool, propagate_labels(jaxpr, arguments, rule)))


def find_forwarded_arguments(jaxpr: Jaxpr) -> list[int | None]:
    """Returns, for each result, the index of the argument that it returns unchanged, or None.

    Arguments are followed through calls, loops and branches, and through transposes that are later
    undone, as around a ``vmap`` or ``scan`` over a dim other than 0.
    """

    def merge_branches(*alternatives: Sequence[Labels]) -> list[Labels]:
        # A constant has no label, so mark it as a new value before taking the union.
        by_result = zip(*alternatives, strict=True)
        return [
            NO_LABELS.union(*(labels or _MARKED for labels in options)) for options in by_result
        ]

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        kind, params = get_op_kind(equation), equation.params
        if kind is OpKind.COND:
            return merge_branches(
                *(propagate_labels(x, operands[1:], rule) for x in params["branches"])
            )
        if kind is OpKind.WHILE:
            carries = propagate_labels(
                params["body_jaxpr"], operands[params["cond_nconsts"] :], rule
            )
            return merge_branches(operands[len(operands) - len(carries) :], carries)
        if kind in CONTROL_FLOW:
            return None
        if kind is OpKind.ANNOTATION or get_primitive_name(equation) in _PASS_THROUGH_PRIMITIVES:
            return operands[: len(equation.outvars)]
        if get_primitive_name(equation) == "transpose":
            return [frozenset(_transpose(label, params["permutation"]) for label in operands[0])]
        return [_MARKED] * len(equation.outvars)

    # Label each argument with its index. The rule labels computed values with _MARKED.
    index_by_label: dict[Labels, int] = {frozenset({i}): i for i in range(len(jaxpr.invars))}
    return [
        index_by_label.get(labels) for labels in propagate_labels(jaxpr, list(index_by_label), rule)
    ]


class _Transposed(NamedTuple):
    """The label of an array whose dims are permuted."""

    label: Hashable
    permutation: tuple[int, ...]


def _transpose(label: Hashable, permutation: Sequence[int]) -> Hashable:
    """Returns the label after a transpose, which cancels an earlier one that it inverts."""
    if isinstance(label, _Transposed) and len(label.permutation) == len(permutation):
        permutation = [label.permutation[dim] for dim in permutation]
        label = label.label
    is_identity = list(permutation) == sorted(permutation)
    return label if is_identity else _Transposed(label, tuple(permutation))


class ValueNumbering:
    """Value numbering across jaxprs: results with equal numbers compute the same expression."""

    def __init__(self) -> None:
        self._numbers: dict[Hashable, int] = {}

    def number_results(self, jaxpr: Jaxpr) -> list[int]:
        """Returns the value number of each result. Arguments are identified by their position."""
        arguments = [self._intern(i) for i in range(len(jaxpr.invars))]
        return self._number_jaxpr(jaxpr, arguments)

    def _number_jaxpr(self, jaxpr: Jaxpr, arguments: list[int]) -> list[int]:
        return interpret(
            jaxpr, arguments, self._number_equation, lambda x: self._intern(digest_constant(x))
        )

    def _number_equation(self, equation: JaxprEqn, operands: list[int]) -> list[int]:
        if get_op_kind(equation) is OpKind.CALL:
            return self._number_jaxpr(get_bodies(equation)[0].jaxpr, operands)
        if get_op_kind(equation) is OpKind.COND:
            branches = [self._number_jaxpr(x.jaxpr, operands[1:]) for x in get_bodies(equation)]
            return [self._intern(("cond", operands[0], xs)) for xs in zip(*branches, strict=True)]
        # A callback is a new object in every trace, so it is identified by its call site.
        is_opaque = get_op_kind(equation) is OpKind.OPAQUE
        describe = _get_call_site if is_opaque else equation_signature
        call = self._intern((describe(equation), *operands))
        return [self._intern((call, i)) for i in range(len(equation.outvars))]

    def _intern(self, expression: Hashable) -> int:
        return self._numbers.setdefault(expression, len(self._numbers))


def _get_call_site(equation: JaxprEqn) -> Hashable:
    """Returns the primitive's name and the innermost ``(file, line)`` outside of JAX."""
    jax_dir = Path(jax.__file__).parent
    outside = (x for x in get_frames(equation) if not Path(x.file_name).is_relative_to(jax_dir))
    return get_primitive_name(equation), next(((x.file_name, x.line_num) for x in outside), None)
