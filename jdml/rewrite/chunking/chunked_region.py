"""Proves a region for parts of its rows, and computes one part or several at once."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.rewrite.chunking.regions import HugeArrayRegion
from jdml.tracing.batch_splitting.analysis import SplitAnalysis
from jdml.tracing.batch_splitting.derivatives import split_with_derivatives
from jdml.tracing.batch_splitting.forms import BatchChunk, ChunkForm, PartialReduction, SplitDim
from jdml.tracing.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.batch_splitting.nonlinear_rules import find_nonlinear_rules_in_split
from jdml.tracing.batch_splitting.program import ChunkProgram, get_operand_forms
from jdml.tracing.dataflow import filter_variables
from jdml.tracing.walk import Atom

Arrays = list[Any]


class ChunkedRegion:
    """The proofs of a region whose first array has ``count`` parts along a dim."""

    def __init__(
        self, region: HugeArrayRegion, dim: int, count: int, numbers: IndexEvaluator
    ) -> None:
        self.region, self.num_slices = region, count
        given = {region.array: SplitDim(dim)}
        self.labels = SplitAnalysis(
            region.extended_equations, given, count, numbers, split_with_derivatives
        )
        self.labels.propagate({})

    def find_obstacle(self, equations: Sequence[JaxprEqn]) -> JaxprEqn | None:
        """The first of these equations that needs more of the region than its part, or None."""
        for equation in equations:
            proof = self.labels.splits.get(equation)
            own = (
                x for x in get_operand_forms(equation, proof) if self.labels.get_form(x[0]) != x[1]
            )
            if proof is None or not self.region.produced.isdisjoint(
                filter_variables(x for x, _ in own)
            ):
                return equation
            # Each part would apply such a rule to its own term of a gradient.
            if not all(
                rule.depends_on_batch for rule in find_nonlinear_rules_in_split(equation, proof)
            ):
                return equation
        return None


class SliceEvaluator:
    """Computes parts of some arrays of a region, whose equations have no obstacle.

    Attributes:
      count: The number of parts.
      inputs: The variables that it reads; one that it needs in two forms is listed twice.
      input_forms, output_forms: What a part holds of each input and output.
    """

    def __init__(self, proved: ChunkedRegion, outputs: Sequence[Atom]) -> None:
        region, labels, self.num_slices = proved.region, proved.labels, proved.num_slices
        self.output_forms = list(map(labels.get_form, outputs))
        wanted = list(zip(outputs, self.output_forms, strict=True))
        # A mask without a proof is computed whole, outside of the parts.
        self._program = ChunkProgram(
            region.extended_equations,
            labels.splits,
            wanted,
            lambda held: not isinstance(held[1], PartialReduction),
        )
        self.inputs = [x for x, _ in self._program.inputs]
        self.input_forms = [form for _, form in self._program.inputs]
        assert region.produced.isdisjoint(self.inputs)

    def split(self, arrays: Sequence[Any]) -> tuple[Arrays, Arrays]:
        """The inputs that all parts share; and the parts' numbers with their stacked rows."""
        pairs = list(zip(arrays, self.input_forms, strict=True))
        rows = [form.split(x, self.num_slices) for x, form in pairs if isinstance(form, SplitDim)]
        numbers = jnp.arange(self.num_slices, dtype=jnp.uint32)
        return [x for x, form in pairs if form is None], [numbers, *rows]

    def run_slice(self, shared: Arrays, own: Arrays) -> Arrays:
        """The outputs of one part."""
        whole, rows = iter(shared), iter(own[1:])
        inputs = {(x, form): next(rows if form else whole) for x, form in self._program.inputs}
        return self._program.run(BatchChunk(own[0], self.num_slices), inputs)

    def run_slices(self, shared: Arrays, stacked: Arrays) -> Arrays:
        """The stacked outputs of any number of parts."""
        # With the parts beside their rows, the huge arrays need no transposition.
        before = [0, *(form.dim for form in self.input_forms if isinstance(form, SplitDim))]
        after = list(map(_get_split_dim, self.output_forms))
        moved = [jnp.moveaxis(x, 0, dim) for x, dim in zip(stacked, before, strict=True)]
        results = jax.vmap(self.run_slice, (None, before), after)(shared, moved)
        return [jnp.moveaxis(x, dim, 0) for x, dim in zip(results, after, strict=True)]


def _get_split_dim(form: ChunkForm) -> int:
    return form.dim if isinstance(form, SplitDim) else 0
