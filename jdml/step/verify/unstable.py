"""Keeps ``verify`` from failing only because of arrays that rounding changes abruptly.

An accuracy jumps if rounding changes an argmax. So does Adam's update of a gradient near zero,
unless the reference's optimizer is given the step's gradient. Such arrays are reported as not
compared, provided that gradients or other smooth arrays remain to show whether the step is right.
"""

import dataclasses
import math

import jax
from jax.extend.core import JaxprEqn

from jdml._checks import abridged
from jdml.step.verify.outcome import LOSS, StepOutcome
from jdml.step.verify.reference import Reference
from jdml.step.verify.result import Verification
from jdml.tracing.origins import find_dependent_results
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import rewrite_jaxpr


def set_unstable_aside(
    result: Verification, reference: Reference, has_hidden_gradients: bool
) -> Verification:
    """Moves such arrays from ``result.undecided`` to ``result.not_compared``.

    With ``has_hidden_gradients``, the reference has updated some weights with its own gradients.
    """
    smooth, discrete = _split_by_smoothness(reference)
    undecided = list(result.undecided)
    tolerances = dict(result.tolerances)
    # `precision=` rounds the step's logits to exact ties. The reruns of the reference that measure
    # the tolerances do not reproduce these, so a discrete array that differs proves nothing.
    if reference.step.options.precision is not None:
        for name in filter(discrete.__contains__, result.others_differing):
            undecided.append(name)
            tolerances[name] = math.inf
    result = dataclasses.replace(result, undecided=tuple(undecided), tolerances=tolerances)
    may_jump = set(discrete)
    if has_hidden_gradients:
        weights = reference.name_old_values(reference.inputs).weights
        may_jump |= StepOutcome(None, {}, {}, {}, weights).by_name().keys() - {LOSS}
    unstable = [name for name in undecided if name in may_jump]
    has_other_evidence = result.errors or smooth - may_jump
    if not (unstable and has_other_evidence):
        return result
    note = f"{abridged(unstable, 4)}, which rounding can change abruptly"
    return dataclasses.replace(
        result,
        undecided=tuple(name for name in undecided if name not in unstable),
        not_compared=(*result.not_compared, note),
    )


def _split_by_smoothness(reference: Reference) -> tuple[set[str], set[str]]:
    """Returns the names of the ``(smooth, discrete)`` results, other than loss and gradients.

    Discrete results depend on the weights only through integers, such as an argmax.
    """

    def keep_gradient(equation: JaxprEqn) -> list[JaxprEqn]:
        # A value behind stop_gradient is still smooth.
        if get_primitive_name(equation) == "stop_gradient":
            equation = equation.replace(primitive=jax.lax.copy_p, params={})
        return [equation]

    traced = reference.trace()
    jaxpr = rewrite_jaxpr(traced.jaxpr, keep_gradient)
    is_source = []
    for field, arrays in reference.inputs._asdict().items():
        is_source += [field in ("weights", "gradients")] * len(jax.tree.leaves(arrays))

    def name_dependent(with_gradient: bool) -> set[str]:
        flags = find_dependent_results(jaxpr, is_source, with_gradient)
        by_name = jax.tree.unflatten(jax.tree.structure(traced.out_info), flags).non_gradients()
        return {name for name, depends in by_name.items() if depends} - {LOSS}

    smooth = name_dependent(with_gradient=True)
    return smooth, name_dependent(with_gradient=False) - smooth
