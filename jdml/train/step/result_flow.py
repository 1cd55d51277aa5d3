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

from jax.extend.core import JaxprEqn

from jdml.aggregate.description import MethodDescription
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import AnyJaxpr, Atom, open_jaxpr

# The labels of jaxpr variables. Each string only documents what its label means.
_GRADIENT = "computed from the gradients"
_RESULT = "computed from the updates of a method that has a result"
_PROX = "computed from the updates of a method that has a proximal operator"
_ALTERED = "no longer a uniform, linear function of such updates"
_UNIFORM = "a broadcast scalar, or a check for finite values, which normally passes everywhere"

_ADDITIVE = ("add", "add_any", "sub", "neg", "convert_element_type", "copy", "stop_gradient")
_RESHAPES = ("broadcast_in_dim", "reshape", "squeeze")


class ResultFlow(NamedTuple):
    """What a chain does to the results of its methods.

    Attributes:
      overridden: For each weight, whether the trained model must not take it from a result.
      warnings: Messages about results that cannot respect the chain.
    """

    overridden: list[bool]
    warnings: list[str]


def trace_results(
    jaxpr: AnyJaxpr,
    num_gradients: int,
    find_marked: Callable[[JaxprEqn], MethodDescription | None],
) -> ResultFlow:
    """Follows the methods' updates to the new weights, which are the results of ``jaxpr``.

    Args:
      jaxpr: The chain, from the gradients and the weights to the new weights.
      num_gradients: The number of its leading arguments that are gradients.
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

    arguments = [NO_LABELS] * len(open_jaxpr(jaxpr).invars)
    arguments[:num_gradients] = [frozenset({_GRADIENT})] * num_gradients
    outputs = propagate_labels(jaxpr, arguments, rule)
    warnings = []
    if any(_PROX in x and _ALTERED in x for x in outputs):
        warnings.append(
            f"the chain changes the updates after {with_prox[0]}, but the trained model is the "
            "output of its prox=, which such a projection does not reach. Apply the projection in "
            "prox=, as in prox=lambda z, step: project(prox_l1(0.1)(z, step))."
        )
    if any(_PROX in x and _GRADIENT not in x for x in outputs):
        warnings.append(
            f"the chain zeroes some gradients before {with_prox[0]}, but its prox= still changes "
            f"those weights, unless it has a mask. Put optax.freeze after {with_prox[0]}(...)."
        )
    # The workers' mean would lose the exact zeros of a proximal operator, so that result stays.
    overridden = [_RESULT not in x or (_ALTERED in x and _PROX not in x) for x in outputs]
    return ResultFlow(overridden, warnings)


def _label_outputs(equation: JaxprEqn, operands: list[Labels]) -> Labels:
    """Returns the union of the operands' labels, updated for the effect of the equation."""
    name, kind = get_primitive_name(equation), get_op_kind(equation)
    # Scalars need no label, which a conditional would pass from its predicate to all its results.
    uniform = frozenset({_UNIFORM}) if any(map(_has_dims, equation.outvars)) else NO_LABELS
    if name == "is_finite" or (name == "ne" and equation.invars[0] is equation.invars[1]):
        return uniform
    labels = NO_LABELS.union(*operands) - {_UNIFORM}
    is_uniform = [
        _RESULT not in x and (_UNIFORM in x or not _has_dims(variable))
        for variable, x in zip(equation.invars, operands, strict=True)
    ]
    if _RESULT not in labels:
        keeps_uniform = kind in (OpKind.ELEMENTWISE, OpKind.ANNOTATION) or name in _RESHAPES
        return labels | uniform if keeps_uniform and all(is_uniform) else labels
    if name in (*_ADDITIVE, *_RESHAPES) or kind is OpKind.ANNOTATION or is_first_power(equation):
        return labels
    # The operands of which one must be uniform: a factor, the divisor, or the condition.
    positions = {"mul": (0, 1), "div": (1,), "select_n": (0,)}.get(name, ())
    return labels if any(is_uniform[i] for i in positions) else labels | {_ALTERED}


def is_first_power(equation: JaxprEqn) -> bool:
    """Checks for ``x**1``, which Optax computes for the first moment of a moving average."""
    return get_primitive_name(equation) == "integer_pow" and equation.params["y"] == 1


def _has_dims(x: Atom) -> bool:
    return bool(getattr(x.aval, "shape", ()))
