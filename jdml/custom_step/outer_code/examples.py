"""Finds the equations outside of a step's losses that work on examples.

A teacher or a target network should get the precision and the micro-batches of a loss, and the
optimizer must not. Nothing marks the optimizer in a user's step, but it depends on the examples
only through gradients and scalars. So a label spreads from the batch, and stops at those two.
"""

from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.custom_step.analysis.roles import StepAnalysis, get_operand_shapes
from jdml.custom_step.equation_paths import EquationPath, to_label_rule
from jdml.custom_step.gradient_call import gradient_p
from jdml.custom_step.outer_code.lone_products import find_lone_products
from jdml.custom_step.workers.draws import find_per_example_draws
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import is_contraction
from jdml.tracing.walk import get_bodies, get_shape

_FROM_EXAMPLES: Labels = frozenset({"examples"})


class ExampleFlow:
    """The arrays and equations that depend on the examples, in any trace of an analyzed step.

    Attributes:
      arrays: The operands that hold examples, at any depth.
      readers: The equations with such an operand.
      layers: The equations that multiply examples by a weight, and those that enclose them.
      lone_products: With ``precision=``, such equations that belong to no network, as in a
        linear simulator. They are not among the layers, and keep their precision.
      input_size: The number of elements in the largest array of the step's batch.
    """

    def __init__(self, jaxpr: Jaxpr, analysis: StepAnalysis) -> None:
        self.arrays: set[Var] = set()
        self.readers: set[JaxprEqn] = set()
        self.input_size = max((analysis.leaves[i].size for i in analysis.batch_dims), default=0)
        self._layer_shapes = analysis.outer_layer_shapes
        self._draws = find_per_example_draws(jaxpr, analysis)
        self._weight_positions: dict[EquationPath, int] = {}
        labels = [NO_LABELS] * len(analysis.leaves)
        for index in analysis.batch_dims:
            labels[index] = _FROM_EXAMPLES
        propagate_labels(jaxpr, labels, to_label_rule(self._visit))

        lone: set[EquationPath] = set()
        if self._weight_positions and analysis.step.options.precision is not None:
            lone = find_lone_products(jaxpr, analysis, self._weight_positions)
        self.layers: set[JaxprEqn] = set().union(*(self._weight_positions.keys() - lone))
        self.lone_products = {path[-1] for path in lone} - self.layers

    def _visit(self, path: EquationPath, operands: list[Labels]) -> list[Labels] | None:
        """Records an equation; returns its results' labels, or None to pass on its operands'."""
        equation = path[-1]
        for operand, labels in zip(equation.invars, operands, strict=True):
            if labels and isinstance(operand, Var):
                self.arrays.add(operand)
                self.readers.add(equation)
        if self._is_layer(equation, operands):
            self._weight_positions[path] = operands.index(NO_LABELS)
        if path in self._draws:  # Random numbers that are drawn per example count as examples.
            return [_FROM_EXAMPLES]
        shapes = list(map(get_shape, equation.outvars))
        if equation.primitive is gradient_p:  # Only its auxiliary arrays may hold examples.
            num_grads = equation.params["loss"].num_params
            outputs = [_FROM_EXAMPLES if shape else NO_LABELS for shape in shapes[num_grads:]]
            return [NO_LABELS] * num_grads + outputs
        if not any(shapes) and not get_bodies(equation):
            return [NO_LABELS] * len(shapes)
        return None

    def _is_layer(self, equation: JaxprEqn, operands: list[Labels]) -> bool:
        if not is_contraction(equation):
            return False
        # A preconditioner such as K-FAC's is made of examples too, but has no batch dim.
        has_batch_dim = get_operand_shapes(equation) in self._layer_shapes
        is_one_operand_examples = operands[0] != operands[1]
        return has_batch_dim and is_one_operand_examples
