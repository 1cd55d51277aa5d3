"""Analyzes a traced loss in preparation for splitting it into micro-batches.

This is the first stage of gradient accumulation. It inlines calls, finds the variables that depend
on the weights and on the batch, and determines which equations can run per micro-batch::

    h = x @ w        # can run on a slice of the examples
    s = h.sum()      # can yield a partial sum per micro-batch
    loss = sqrt(s)   # needs the full batch, as would an unknown primitive

``split.LossSplit`` then decides which equations actually run in the loop.
"""

from collections.abc import Callable, Sequence

from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.compiler.analysis.batch_splitting.analysis import SplitAnalysis
from jdml.compiler.analysis.batch_splitting.control_flow import split_control_flow
from jdml.compiler.analysis.batch_splitting.forms import EquationSplit, PartialReduction, SplitDim
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.dataflow import (
    NO_LABELS,
    Labels,
    find_dependents,
    find_differentiated_variables,
    find_needed_equations,
    propagate_through_equation,
)
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import is_plain_call
from jdml.tracing.primitives import get_primitive_name, is_checkpoint
from jdml.tracing.walk import get_shape, is_float

_EXTREMES = (PartialReduction.MAX, PartialReduction.MIN)


class BatchFlow:
    """The dataflow of a traced loss, and the equations that can run per micro-batch.

    Args:
      jaxpr: A function of the weights and the model state, then the batch, then anything else.
      num_weights: The number of arguments before the batch.
      sample_dims: The batch dim of each leaf of the batch, or None for a leaf without one.
      num_micro_batches: The number of micro-batches, which must divide each batch dim.
      num_gradients: The number of leading results that are gradients.
      split_bodies: The rule for equations with nested jaxprs; see ``SplitAnalysis``.

    Attributes:
      program: The jaxpr with its calls inlined.
      analysis: The way in which each equation can be computed per micro-batch, if any.
      inlined_checkpoints: The checkpoints that could not be split as a unit, and were inlined.
      weights: The arguments before the batch.
      batch_inputs: The arguments that have a batch dim, each with that dim.
      from_weights, from_batch: The variables that depend on the weights, and on the batch.
      activations: The variables that depend on both.
      gradient_equations: The equations that the gradients need.
    """

    def __init__(
        self,
        jaxpr: Jaxpr,
        num_weights: int,
        sample_dims: Sequence[int | None],
        num_micro_batches: int,
        num_gradients: int = 0,
        split_bodies: Callable[..., EquationSplit] = split_control_flow,
    ) -> None:
        self.num_micro_batches = num_micro_batches
        inlined: set[JaxprEqn] = set()
        self.inlined_checkpoints = inlined
        while True:
            self.program = program = InlinedJaxpr(jaxpr, lambda x: is_plain_call(x) or x in inlined)
            leaves = zip(program.inputs[num_weights:], sample_dims, strict=False)
            self.batch_inputs = {x: SplitDim(dim) for x, dim in leaves if dim is not None}
            evaluator = IndexEvaluator(program.equations, program.constants)
            self.analysis = analysis = SplitAnalysis(
                program.equations, self.batch_inputs, num_micro_batches, evaluator, split_bodies
            )
            analysis.propagate({})
            # A checkpoint may contain both per-example and full-batch equations. If it cannot be
            # split as a unit, inline it and try again.
            failed = [
                x for x in analysis.failure_paths if is_checkpoint(x) and x not in analysis.splits
            ]
            if not failed:
                break
            inlined.update(program.originals[x] for x in failed)

        self.weights = program.inputs[:num_weights]
        self.from_weights = find_dependents(program.equations, find_weights(program, num_weights))
        self.from_batch = find_dependents(program.equations, self.batch_inputs)
        self.activations = self.from_weights & self.from_batch
        self.gradient_equations = set(
            find_needed_equations(program.equations, program.outputs[:num_gradients])
        )
        analysis.propagate(dict.fromkeys(self._find_per_example_noise(), SplitDim(0)))
        # Accumulate each gradient only once, after the additions, casts and transposes that
        # complete it.
        analysis.propagate_partial_sums(
            lambda equation, x: equation in self.gradient_equations and x in self.from_weights
        )

    def find_differentiated_extremes(self) -> list[JaxprEqn]:
        """Returns the equations that take a maximum or minimum over the batch, with a gradient.

        The jaxpr must not be differentiated yet, and its first result must be the loss.
        """

        def stop_labels(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
            return [NO_LABELS] if get_primitive_name(equation) == "stop_gradient" else None

        equations = self.program.equations
        differentiated = find_differentiated_variables(equations, self.program.outputs[0])
        # Labels also notice a ``stop_gradient`` inside a scan or checkpoint.
        labels: dict[Var, Labels] = dict.fromkeys(self.weights, frozenset({"weights"}))
        found = []
        for equation in equations:
            operands = [
                NO_LABELS if isinstance(x, Literal) else labels.get(x, NO_LABELS)
                for x in equation.invars
            ]
            results = propagate_through_equation(equation, operands, stop_labels)
            labels.update(zip(equation.outvars, results, strict=True))
            extremes = (x for x in equation.outvars if self.analysis.get_form(x) in _EXTREMES)
            if any(labels[x] and x in differentiated for x in extremes):
                found.append(equation)
        return found

    def _find_per_example_noise(self) -> list[Var]:
        """Returns the random arrays whose shape suggests one row per example.

        Noise such as the input of a GAN's generator is never combined with the batch, so
        propagation from the batch alone would not split it.
        """
        sizes = {get_shape(x)[split_dim.dim] for x, split_dim in self.batch_inputs.items()}
        weight_shapes = set(map(get_shape, self.weights))
        draws = (
            x.outvars[0] for x in self.program.equations if get_primitive_name(x) == "random_bits"
        )
        shapes = {x: get_shape(x) for x in draws if get_shape(x) not in weight_shapes}
        return [x for x, shape in shapes.items() if len(shape) > 1 and shape[0] in sizes]


def find_weights(program: InlinedJaxpr, num_weights: int) -> list[Var]:
    """Returns the leading arguments and the constants that count as weights.

    Constant matrices do, because a loss may close over a frozen network. Random keys and counters
    in the model state do not.
    """
    arguments = program.inputs[:num_weights]
    matrices = [x for x in (*arguments, *program.constants) if len(get_shape(x)) > 1]
    return matrices + [x for x in arguments if is_float(x.aval)]
