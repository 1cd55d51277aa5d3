"""Finds the factors by which a step scales its gradients, on their way to a method.

They can make up for a loss that is not a plain mean. This step is right, although its loss sums::

    grads = jdml.grad(summed_loss)(params, batch)
    grads = jax.tree.map(lambda g: g / jax.lax.pmean(count, "data"), grads)
"""

import dataclasses
from collections.abc import Collection

import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn, Literal

from jdml.custom_step.gradient_call import gradient_p
from jdml.custom_step.workers.variation import is_worker_collective
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_shape

_GRADIENT: Labels = frozenset({"computed from the gradients"})
_DATA: Labels = frozenset({"computed from the batch, or from a loss"})


@dataclasses.dataclass
class GradientFactors:
    """The factors and divisors of a step's gradients.

    Attributes:
      constants: Those that are Python numbers, such as the batch size.
      depend_on_data: Whether any is computed from the batch, such as a count.
      are_summed: Whether the step itself sums the gradients over the workers.
    """

    constants: set[complex] = dataclasses.field(default_factory=set)
    depend_on_data: bool = False
    are_summed: bool = False


def find_gradient_factors(step: ClosedJaxpr, batch: Collection[int]) -> GradientFactors:
    """Reads one worker's step, in which the methods return zeros; ``batch`` indexes its leaves."""
    factors = GradientFactors()

    def rule(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        if equation.primitive is gradient_p:
            num_params = equation.params["loss"].num_params
            return [_GRADIENT] * num_params + [_DATA] * (len(equation.outvars) - num_params)
        if not any(labels >= _GRADIENT for labels in operands):
            return None
        if is_worker_collective(equation) and get_shape(equation.outvars[0]):
            factors.are_summed = True
        if get_primitive_name(equation) in ("mul", "div"):
            factors.depend_on_data |= _DATA in operands
            for atom in equation.invars:
                if isinstance(atom, Literal):
                    factors.constants.update(np.ravel(atom.val).tolist())
        return None

    arguments = [_DATA if index in batch else NO_LABELS for index in range(len(step.in_avals))]
    propagate_labels(step, arguments, rule)
    return factors
