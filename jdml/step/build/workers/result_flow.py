"""Finds the weights for which the rest of an Optax chain overrides a method's result.

ADMM and elastic averaging store the trained model, their *result*, in their state. Later parts of
the chain see only the updates, so they constrain the workers' weights but not the result::

    optax.chain(consensus_admm(...), optax.keep_params_nonnegative())

For such *overridden* weights the trained model is the workers' mean, as in local SGD. It has passed
through the whole chain. Training itself does not change.

The analysis reads the trace of ``chain_order.py``, in which a marker replaces each method. A weight
keeps its result if the marker's output reaches it only through additions, casts, scalar factors and
branches that treat all elements alike. Weight decay, ``optax.MultiSteps``, ``apply_if_finite`` and
a loss scale do no more than that. Any other primitive counts as overriding.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal

from jdml.aggregate.description import MethodDescription
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.linearity import find_affine_operands
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_shape

# The labels of jaxpr variables. Each string only documents what its label means.
_GRADIENT = "computed from the gradients"
_RESULT = "computed from the updates of a method that has a result"
_PROX = "computed from the updates of a method that has a proximal operator"
_ALTERED = "no longer a uniform, linear function of such updates"
_UNIFORM = "a broadcast scalar, or a check for finite values, which normally passes everywhere"

_RESHAPES = ("broadcast_in_dim", "reshape", "squeeze")


class ResultFlow(NamedTuple):
    """What a chain does to the results of its methods.

    Attributes:
      overridden: For each weight, whether the trained model must not take it from a result.
      conflicts: Messages about results that cannot respect the chain.
    """

    overridden: list[bool]
    conflicts: list[str]


def trace_results(
    jaxpr: Jaxpr,
    num_gradients: int,
    num_params: int,
    find_marked: Callable[[JaxprEqn], MethodDescription | None],
) -> ResultFlow:
    """Follows the methods' updates to the new weights, the first results of ``jaxpr``.

    Args:
      jaxpr: The chain, from the gradients, weights and state to the new weights and state.
      num_gradients: The number of its leading arguments that are gradients.
      num_params: The number of its leading results that are weights.
      find_marked: Returns the method for which an equation is the marker, or None.
    """
    with_prox: list[str] = []

    def rule(equation: JaxprEqn, operands: list[Labels]) -> Sequence[Labels] | None:
        if get_op_kind(equation) in CONTROL_FLOW:
            return None
        if (method := find_marked(equation)) is None:
            return [_label_outputs(equation, operands)] * len(equation.outvars)
        labels = operands[0] - {_UNIFORM}
        if method.result is None:
            return [labels]
        labels -= {_ALTERED}  # In a loop, the optimizer may have read an earlier step's result.
        if method.settings.get("prox") is None:
            return [labels | {_RESULT}]
        with_prox.append(method.name)
        return [labels | {_RESULT, _PROX}]

    arguments = [NO_LABELS] * len(jaxpr.invars)
    arguments[:num_gradients] = [frozenset({_GRADIENT})] * num_gradients
    outputs = propagate_labels(jaxpr, arguments, rule)[:num_params]
    conflicts = []
    if any(_PROX in x and _ALTERED in x for x in outputs):
        conflicts.append(
            f"the chain changes the updates after {with_prox[0]}, but the trained model is the "
            "output of its prox=, which such a projection does not reach. Apply the projection in "
            "prox=, as in prox=lambda z, step: project(prox_l1(0.1)(z, step))."
        )
    if any(_PROX in x and _GRADIENT not in x for x in outputs):
        conflicts.append(
            f"the chain zeroes some gradients before {with_prox[0]}, but its prox= still changes "
            f"those weights. Put optax.freeze after {with_prox[0]}(...)."
        )
    # The workers' mean would lose the exact zeros of a proximal operator, so that result stays.
    overridden = [_RESULT not in x or (_ALTERED in x and _PROX not in x) for x in outputs]
    return ResultFlow(overridden, conflicts)


def _label_outputs(equation: JaxprEqn, operands: list[Labels]) -> Labels:
    """Returns the union of the operands' labels, updated for the effect of the equation."""
    name, kind = get_primitive_name(equation), get_op_kind(equation)
    # A scalar is uniform without the label. With it, a scalar predicate would pass the label on to
    # all results of its conditional.
    uniform = frozenset({_UNIFORM}) if any(map(get_shape, equation.outvars)) else NO_LABELS
    if is_finiteness_check(equation):
        return uniform
    labels = NO_LABELS.union(*operands) - {_UNIFORM}
    is_uniform = [
        _RESULT not in x and (_UNIFORM in x or not get_shape(variable))
        for variable, x in zip(equation.invars, operands, strict=True)
    ]
    keeps_positions = kind in (OpKind.ELEMENTWISE, OpKind.ANNOTATION) or name in _RESHAPES
    if _RESULT not in labels:
        return labels | uniform if keeps_positions and all(is_uniform) else labels
    if kind is OpKind.ANNOTATION:
        return labels
    affine = find_affine_operands(equation, [i for i, x in enumerate(operands) if _RESULT in x])
    # Any other operand is a factor, a divisor or a condition, and must treat all elements alike.
    are_others_uniform = all(x for i, x in enumerate(is_uniform) if i not in affine)
    return labels if keeps_positions and are_others_uniform else labels | {_ALTERED}


def is_finiteness_check(equation: JaxprEqn) -> bool:
    """Checks for the comparison in ``jnp.isfinite``, ``jnp.isnan`` or ``jnp.isinf``."""
    name = get_primitive_name(equation)
    if name not in ("eq", "ne"):
        return name == "is_finite"
    left, right = equation.invars
    return left is right or (isinstance(right, Literal) and bool(np.isinf(right.val).all()))
