"""A traced function of weights and samples, with the proofs of its equations."""

from collections.abc import Callable, Sequence

from jax.extend.core import JaxprEqn, Var

from jdml.tracing.batch_splitting.analysis import SplitAnalysis
from jdml.tracing.batch_splitting.control_flow import split_control_flow
from jdml.tracing.batch_splitting.forms import EquationSplit, SplitDim
from jdml.tracing.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.dataflow import find_dependents, find_needed_equations
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import is_plain_call
from jdml.tracing.primitives import is_checkpoint, name_of
from jdml.tracing.walk import AnyJaxpr, get_shape, is_float


class BatchFlow:
    """Says what depends on the weights and on the samples, and what micro-batches can compute.

    Args:
      jaxpr: Takes the weights and the model's state, then the batch, then anything else.
      num_weights: The number of arguments before the batch.
      sample_dims: The dim of the samples in each leaf of the batch, or None.
      count: The number of micro-batches, which divides these dims.
      num_gradients: The number of results, from the first, that are gradients.
      enter: Proves equations with bodies; see ``Labels``.

    Attributes:
      program: The equations.
      labels: Their proofs.
      samples: The rows of the batch's leaves.
      from_weights, from_samples, activations: The variables that depend on either, and on both.
      for_gradients: The equations that the gradients need.
    """

    def __init__(
        self,
        jaxpr: AnyJaxpr,
        num_weights: int,
        sample_dims: Sequence[int | None],
        num_micro_batches: int,
        num_gradients: int = 0,
        split_bodies: Callable[..., EquationSplit] = split_control_flow,
    ) -> None:
        self.num_micro_batches = num_micro_batches
        opened: set[JaxprEqn] = set()
        while True:
            self.program = program = InlinedJaxpr(jaxpr, lambda x: is_plain_call(x) or x in opened)
            leaves = zip(program.inputs[num_weights:], sample_dims, strict=False)
            self.batch_inputs = {x: SplitDim(dim) for x, dim in leaves if dim is not None}
            numbers = IndexEvaluator(program.equations, program.constants)
            self.analysis = labels = SplitAnalysis(
                program.equations, self.batch_inputs, num_micro_batches, numbers, split_bodies
            )
            labels.propagate({})
            # A checkpoint may hold some of the trunk and some of the tail.
            failed = [
                x for x in labels.failure_paths if is_checkpoint(x) and x not in labels.splits
            ]
            if not failed:
                break
            opened.update(program.originals[x] for x in failed)

        self.weights = program.inputs[:num_weights]
        # A loss may close over a frozen network. Keys and counters in the state are no weights.
        held = [*self.weights, *program.constants]
        weights = [x for x in held if len(get_shape(x)) > 1]
        weights += [x for x in self.weights if is_float(x.aval)]
        self.from_weights = find_dependents(program.equations, weights)
        self.from_batch = find_dependents(program.equations, self.batch_inputs)
        self.activations = self.from_weights & self.from_batch
        self.gradient_equations = set(
            find_needed_equations(program.equations, program.outputs[:num_gradients])
        )
        labels.propagate(dict.fromkeys(self._find_per_example_noise(), SplitDim(0)))
        # Each gradient gets one sum, after the additions, casts and transposes that complete it.
        labels.propagate_partial_sums(
            lambda one, x: one in self.gradient_equations and x in self.from_weights
        )

    def _find_per_example_noise(self) -> list[Var]:
        """Noise with a row for each sample that never meets the batch, as that of a generator."""
        sizes = {get_shape(x)[rows.dim] for x, rows in self.batch_inputs.items()}
        of_weights = set(map(get_shape, self.weights))
        drawn = (x.outvars[0] for x in self.program.equations if name_of(x) == "random_bits")
        shapes = {x: get_shape(x) for x in drawn if get_shape(x) not in of_weights}
        return [x for x, shape in shapes.items() if len(shape) > 1 and shape[0] in sizes]
