"""Proves that the equations around a huge array can be computed in slices, and evaluates them.

``ChunkedRegion`` propagates a proposed split of the huge result through the region. For
``logsumexp(x @ w, axis=1).sum()`` split along dim 0, it finds that each slice needs some rows of
``x`` and all of ``w``, and produces a partial sum. An unknown primitive in the region is an
obstacle to chunking.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.batch_splitting.analysis import SplitAnalysis
from jdml.compiler.analysis.batch_splitting.derivatives import split_with_derivatives
from jdml.compiler.analysis.batch_splitting.forms import (
    BatchChunk,
    ChunkForm,
    PartialReduction,
    SplitDim,
)
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.analysis.batch_splitting.nonlinear_rules import find_nonlinear_rules_in_split
from jdml.compiler.analysis.batch_splitting.program import ChunkProgram, get_operand_forms
from jdml.compiler.loss_passes.chunking.regions import HugeArrayRegion
from jdml.tracing.dataflow import filter_variables
from jdml.tracing.walk import Atom

Arrays = list[Any]


class ChunkedRegion:
    """The analysis of a region whose first huge array is split into slices along ``dim``."""

    def __init__(
        self, region: HugeArrayRegion, dim: int, num_slices: int, index_evaluator: IndexEvaluator
    ) -> None:
        self.region, self.num_slices = region, num_slices
        initial_forms = {region.array: SplitDim(dim)}
        self.analysis = SplitAnalysis(
            region.extended_equations,
            initial_forms,
            num_slices,
            index_evaluator,
            split_with_derivatives,
        )
        self.analysis.propagate({})

    def find_obstacle(self, equations: Sequence[JaxprEqn]) -> JaxprEqn | None:
        """Returns the first equation that a slice cannot compute independently, or None."""
        for equation in equations:
            # A split computes one slice of an equation from operands in given forms.
            split = self.analysis.splits.get(equation)
            # An operand from inside the region is only available in the form it was produced in.
            mismatched = (
                x
                for x in get_operand_forms(equation, split)
                if self.analysis.get_form(x[0]) != x[1]
            )
            if split is None or not self.region.produced.isdisjoint(
                filter_variables(x for x, _ in mismatched)
            ):
                return equation
            # A nonlinear custom derivative of weights needs their full gradient, but each slice
            # would apply it to a partial gradient.
            if not all(
                rule.depends_on_batch for rule in find_nonlinear_rules_in_split(equation, split)
            ):
                return equation
        return None


class SliceEvaluator:
    """An evaluator for slices of ``outputs``, whose equations must have no obstacle.

    Attributes:
      num_slices: The number of slices.
      inputs: The variables read from outside the region. A variable that is needed in two forms is
        listed twice.
      input_forms, output_forms: The form of each input and output.
    """

    def __init__(self, chunked: ChunkedRegion, outputs: Sequence[Atom]) -> None:
        region, analysis, self.num_slices = chunked.region, chunked.analysis, chunked.num_slices
        self.output_forms = list(map(analysis.get_form, outputs))
        wanted = list(zip(outputs, self.output_forms, strict=True))
        # A mask whose computation cannot be split is computed in full and passed as an input.
        self._program = ChunkProgram(
            region.extended_equations,
            analysis.splits,
            wanted,
            lambda pair: not isinstance(pair[1], PartialReduction),
        )
        self.inputs = [x for x, _ in self._program.inputs]
        self.input_forms = [form for _, form in self._program.inputs]
        assert region.produced.isdisjoint(self.inputs)

    def split(self, arrays: Sequence[Any]) -> tuple[Arrays, Arrays]:
        """Splits the values of ``inputs`` into slices.

        Returns:
          ``(shared, stacked)``. ``shared`` has the inputs that every slice reads in full.
          ``stacked`` has the slice indices and then the split inputs, each with a leading dim of
          ``num_slices``.
        """
        pairs = list(zip(arrays, self.input_forms, strict=True))
        split_inputs = [
            form.split(x, self.num_slices) for x, form in pairs if isinstance(form, SplitDim)
        ]
        indices = jnp.arange(self.num_slices, dtype=jnp.uint32)
        return [x for x, form in pairs if form is None], [indices, *split_inputs]

    def run_slice(self, shared: Arrays, sliced: Arrays) -> Arrays:
        """Returns one slice's outputs, given its entry of each stacked array of :meth:`split`."""
        shared_inputs, split_inputs = iter(shared), iter(sliced[1:])
        inputs = {
            (x, form): next(split_inputs if form else shared_inputs)
            for x, form in self._program.inputs
        }
        return self._program.run(BatchChunk(sliced[0], self.num_slices), inputs)

    def run_slices(self, shared: Arrays, stacked: Arrays) -> Arrays:
        """Returns the outputs of several slices, stacked along a leading dim."""
        # Placing the mapped dim next to the split dim avoids transposing the huge arrays.
        in_axes = [0, *(form.dim for form in self.input_forms if isinstance(form, SplitDim))]
        out_axes = list(map(_get_split_dim, self.output_forms))
        moved = [jnp.moveaxis(x, 0, dim) for x, dim in zip(stacked, in_axes, strict=True)]
        results = jax.vmap(self.run_slice, (None, in_axes), out_axes)(shared, moved)
        return [jnp.moveaxis(x, dim, 0) for x, dim in zip(results, out_axes, strict=True)]


def _get_split_dim(form: ChunkForm) -> int:
    return form.dim if isinstance(form, SplitDim) else 0
