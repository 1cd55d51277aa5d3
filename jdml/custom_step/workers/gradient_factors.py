"""Finds the factors by which a step scales its gradients before they are averaged over replicas.

:mod:`.objective` asks for them before it refuses a loss that is not a plain mean, because they can
make up for that. This step is right, although its loss sums::

    grads = jdml.grad(summed_loss)(params, batch)
    grads = jax.tree.map(lambda g: g / jax.lax.pmean(count, "data"), grads)
"""

import dataclasses
from collections.abc import Collection

import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal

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
      are_summed: Whether the step itself sums the gradients over the data-parallel replicas.
    """

    constants: set[complex] = dataclasses.field(default_factory=set)
    depend_on_data: bool = False
    are_summed: bool = False


def find_gradient_factors(step: Jaxpr, batch: Collection[int]) -> GradientFactors:
    """Follows the gradients through the jaxpr of one replica.

    Args:
      step: Traced with zeros for the results of ``mean_gradients`` and the like, so that the
        optimizer's factors after them are not collected.
      batch: The indices of its arguments that hold examples.
    """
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
