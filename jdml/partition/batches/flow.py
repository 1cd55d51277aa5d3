"""A traced function of weights and samples, with the proofs of its equations."""

from collections.abc import Callable, Sequence

from jax.extend.core import JaxprEqn, Var

from jdml.tracing.flow import needed_for, reached_from
from jdml.tracing.interpret import is_plain_call
from jdml.tracing.primitives import is_checkpoint, name_of
from jdml.tracing.rows.control import prove_bodies
from jdml.tracing.rows.forms import Proof, Rows
from jdml.tracing.rows.labels import Labels
from jdml.tracing.rows.numbers import Numbers
from jdml.tracing.unnested import Unnested
from jdml.tracing.walk import AnyJaxpr, is_float, shape_of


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
        count: int,
        num_gradients: int = 0,
        enter: Callable[..., Proof] = prove_bodies,
    ) -> None:
        self.count = count
        opened: set[JaxprEqn] = set()
        while True:
            self.program = program = Unnested(jaxpr, lambda x: is_plain_call(x) or x in opened)
            leaves = zip(program.inputs[num_weights:], sample_dims, strict=False)
            self.samples = {x: Rows(dim) for x, dim in leaves if dim is not None}
            numbers = Numbers(program.equations, program.constants)
            self.labels = labels = Labels(program.equations, self.samples, count, numbers, enter)
            labels.spread({})
            # A checkpoint may hold some of the trunk and some of the tail.
            failed = [x for x in labels.causes if is_checkpoint(x) and x not in labels.proofs]
            if not failed:
                break
            opened.update(program.originals[x] for x in failed)

        self.weights = program.inputs[:num_weights]
        # A loss may close over a frozen network. Keys and counters in the state are no weights.
        held = [*self.weights, *program.constants]
        weights = [x for x in held if len(shape_of(x)) > 1]
        weights += [x for x in self.weights if is_float(x.aval)]
        self.from_weights = reached_from(program.equations, weights)
        self.from_samples = reached_from(program.equations, self.samples)
        self.activations = self.from_weights & self.from_samples
        self.for_gradients = set(needed_for(program.equations, program.outputs[:num_gradients]))
        labels.spread(dict.fromkeys(self._drawn_samples(), Rows(0)))
        # Each gradient gets one sum, after the additions, casts and transposes that complete it.
        labels.carry_sums(lambda one, x: one in self.for_gradients and x in self.from_weights)

    def _drawn_samples(self) -> list[Var]:
        """Noise with a row for each sample that never meets the batch, as that of a generator."""
        sizes = {shape_of(x)[rows.dim] for x, rows in self.samples.items()}
        of_weights = set(map(shape_of, self.weights))
        drawn = (x.outvars[0] for x in self.program.equations if name_of(x) == "random_bits")
        shapes = {x: shape_of(x) for x in drawn if shape_of(x) not in of_weights}
        return [x for x, shape in shapes.items() if len(shape) > 1 and shape[0] in sizes]
