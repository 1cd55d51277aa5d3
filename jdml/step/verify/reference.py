"""Compiles and runs the reference of ``verify``: the user's own program, without jdml's passes.

``verify`` runs it once for the expected outcome, and again with slightly changed inputs if it must
explain a difference from the distributed step.
"""

import functools
from collections.abc import Collection
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.step.verify.layout import ReferenceLayout
from jdml.step.verify.outcome import StepOutcome
from jdml.step.verify.rounding import find_angle_weights, perturb
from jdml.step.verify.step_under_test import ReferenceInputs, StepRun, StepUnderTest
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import rewrite_jaxpr


class ReferenceProgram:
    """The jitted reference. It holds no arrays, so its memory can be measured before it runs.

    ``types`` is a run of the step, with a ``ShapeDtypeStruct`` in ``layout`` for each array.
    """

    def __init__(self, step: StepUnderTest, types: StepRun, layout: ReferenceLayout) -> None:
        self.layout = layout
        self._types = types
        self._current_mesh = layout.mesh if step.needs_current_mesh else None

    def __call__(self, inputs: ReferenceInputs) -> StepOutcome:
        with jax.set_mesh(self._current_mesh):
            return jax.block_until_ready(self._jitted(inputs))

    def trace(self) -> jax.stages.Traced:
        """Traces the program for the types of its inputs."""
        with jax.set_mesh(self._current_mesh):
            return self._jitted.trace(self._types.inputs)

    def lower(self) -> jax.stages.Lowered:
        """Lowers the program. Calls reuse what is compiled from the result."""
        with jax.set_mesh(self._current_mesh):
            return self.trace().lower()

    @functools.cached_property
    def _jitted(self) -> Any:
        """Shards each result like the step's, so that comparing them moves no data."""
        actual = dict(leaves_with_paths(self._types.outcome))

        def get_sharding(keys: jax.tree_util.KeyPath, array: Any) -> jax.sharding.Sharding:
            like = actual.get(path_str(keys))
            if like is not None and like.shape == array.shape:
                return like.sharding
            return self.layout.get_sharding(jax.ShapeDtypeStruct(array.shape, array.dtype))

        expected = jax.jit(self._types.reference).trace(self._types.inputs).out_info
        shardings = jax.tree.map_with_path(get_sharding, expected)
        return jax.jit(self._types.reference, out_shardings=shardings)


class Reference:
    """The reference with its placed inputs, which runs as often as the verdict needs.

    Attributes:
      trace: Returns its trace.
      step: The step that it is compared with.
      inputs, name_old_values, loss_scale: See :class:`StepRun`.
      epsilon: The relative size of the step's rounding.
    """

    def __init__(
        self, program: ReferenceProgram, step: StepUnderTest, run: StepRun, epsilon: float
    ) -> None:
        self._program = program
        self.trace = program.trace
        self.step = step
        self.inputs = run.inputs
        self.name_old_values = run.name_old_values
        self.loss_scale = run.loss_scale
        self.epsilon = epsilon

    def run(self, **changed_inputs: Any) -> StepOutcome:
        """Returns the expected outcome, or that for other values of some of the inputs."""
        return self._program(self.inputs._replace(**changed_inputs))

    def probe(self, seed: int) -> tuple[StepOutcome, dict[str, Any]]:
        """Measures rounding, by running with other last bits in the weights and the gradients.

        Returns the outcome, and the perturbed weights from which it started.
        """
        inputs = self.inputs
        if jax.tree.leaves(inputs.weights):
            inputs = inputs._replace(
                weights=perturb(inputs.weights, self.epsilon, seed, self._angle_weights),
                gradients=perturb(inputs.gradients, self.epsilon, seed),
            )
        else:  # Without weights, perturb the other inputs instead.
            inputs = perturb(inputs, self.epsilon, seed)
        return self._program(inputs), self.name_old_values(inputs).weights

    @functools.cached_property
    def _angle_weights(self) -> Collection[str]:
        """The weights, such as rotary frequencies, that the step never rounds to 16 bits."""
        return find_angle_weights(self.step.jaxpr_arguments, self.step.jaxpr)


def is_constraint(equation: JaxprEqn) -> bool:
    """Checks for a ``with_sharding_constraint``."""
    return get_primitive_name(equation) == "sharding_constraint"


def without_constraints(jaxpr: Jaxpr) -> Jaxpr:
    """Replaces a model's sharding constraints, which refer to the step's mesh, with copies."""

    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        if is_constraint(equation):
            equation = equation.replace(primitive=jax.lax.copy_p, params={})
        return [equation]

    return rewrite_jaxpr(jaxpr, replace)
