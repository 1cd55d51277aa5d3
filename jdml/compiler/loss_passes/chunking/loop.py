"""Builds the rematerialized loop that computes a huge array and its consumers in chunks.

The region has been proved to split into independent slices. A *chunk* is the work of one loop
iteration, normally one slice. If the dim has no suitable divisor, each row is a slice and a chunk
holds several. The loop body is checkpointed, so the backward pass recomputes each chunk.

After the loop, each output is assembled according to its form: slices of a dim are joined
(``SplitDim``), partial results are reduced (``PartialReduction``), and an output that is the same
in all slices (None) is taken from the first.
"""

import math
from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from jdml.compiler.analysis.batch_splitting.forms import ChunkForm, PartialReduction, SplitDim
from jdml.compiler.analysis.remat_blocks import CHUNK_LOOP_SCOPE
from jdml.compiler.loss_passes.chunking.chunked_region import Arrays, ChunkedRegion, SliceEvaluator
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_dtype, get_size

_MAX_16_BIT_SUMMANDS = 64
"""Summing this many gradients in bfloat16 errs by about 1 %, like a bfloat16 backward pass."""


def choose_slice_count(length: int, target_chunks: int) -> tuple[int, int]:
    """Returns ``(num_slices, slices_per_chunk)`` for about ``target_chunks`` chunks.

    ``num_slices`` always divides ``length``.
    """
    for count in range(target_chunks, 2 * target_chunks):
        if length % count == 0:
            return count, 1
    # There is no suitable divisor, as with the 8,191 targets of 8,192 tokens.
    return length, math.ceil(length / target_chunks)


def find_uncombinable_output(chunked: ChunkedRegion) -> JaxprEqn | None:
    """Returns the first equation with an output that the loop cannot assemble, or None."""
    region = chunked.region
    for equation in region.equations:
        for x in set(equation.outvars).intersection(region.outputs):
            form = chunked.analysis.get_form(x)
            # The loop stacks the partial results of all slices. They must not exceed half the size
            # of the huge array, or chunking would save too little.
            is_split = isinstance(form, SplitDim)
            if not is_split and 2 * chunked.num_slices * get_size(x) > get_size(region.array):
                return equation
            if _needs_tie_count(x, form) and get_primitive_name(equation) not in (
                "reduce_max",
                "reduce_min",
            ):
                return equation
    return None


class ChunkLoop:
    """A function from the values of ``inputs`` to a region's outputs, in ``num_chunks`` chunks.

    Args:
      chunked: The region and its split into slices.
      slices_per_chunk: The number of slices per loop iteration.
      data: The variables that depend on data, as opposed to weights alone.
    """

    def __init__(
        self, chunked: ChunkedRegion, slices_per_chunk: int, data: Collection[Var]
    ) -> None:
        self._outputs = chunked.region.outputs
        self._slices_per_chunk = slices_per_chunk
        self._data = data
        producers = {x: equation for equation in chunked.region.equations for x in equation.outvars}
        # The maxima and minima across slices, by output index. Their gradients depend on the number
        # of tied elements, so the evaluator returns their operands after the outputs.
        self._min_max_equations = {
            position: producers[x]
            for position, x in enumerate(self._outputs)
            if _needs_tie_count(x, chunked.analysis.get_form(x))
        }
        compared = [equation.invars[0] for equation in self._min_max_equations.values()]
        self._evaluator = SliceEvaluator(chunked, [*self._outputs, *compared])
        self.inputs = self._evaluator.inputs
        self.num_chunks = math.ceil(chunked.num_slices / slices_per_chunk)

    def __call__(self, *arrays: Any) -> Arrays:
        evaluator = self._evaluator
        # Every slice reads `shared` in full; the arrays of `stacked` have a leading slice dim.
        shared, stacked = evaluator.split(arrays)
        shared_variables = [
            x for x, form in zip(evaluator.inputs, evaluator.input_forms, strict=True) if not form
        ]
        # Upcasting outside the loop and downcasting inside it leaves the values unchanged, but
        # makes the backward loop accumulate their gradients in the wider dtype.
        wide = [
            _cast(x, self._choose_gradient_dtype(variable))
            for x, variable in zip(shared, shared_variables, strict=True)
        ]

        def run_chunk(chunk: Arrays) -> tuple[Arrays, dict[int, Any]]:
            narrow = [_cast(x, old.dtype) for x, old in zip(wide, shared, strict=True)]
            run = evaluator.run_slice if self._slices_per_chunk == 1 else evaluator.run_slices
            results = run(narrow, chunk)
            return results[: len(self._outputs)], self._count_ties(results)

        chunks = list(map(self._group_into_chunks, stacked))
        with jax.named_scope(CHUNK_LOOP_SCOPE):
            chunk_results = jax.lax.map(jax.checkpoint(run_chunk, prevent_cse=False), chunks)
        results, ties = jax.tree.map(self._ungroup_chunks, chunk_results)
        return [
            _combine_slices(x, evaluator.output_forms[i], ties.get(i))
            for i, x in enumerate(results)
        ]

    def _choose_gradient_dtype(self, shared: Var) -> Any:
        """Returns the dtype in which to accumulate a shared input's gradient over the chunks."""
        dtype = get_dtype(shared)
        # Weights are upcast only if necessary, because the float32 gradient of an embedding table
        # would take more memory than the chunks.
        needs_float32 = shared in self._data or self.num_chunks > _MAX_16_BIT_SUMMANDS
        return jnp.float32 if dtype in (jnp.bfloat16, jnp.float16) and needs_float32 else dtype

    def _group_into_chunks(self, slices: jax.Array) -> jax.Array:
        if self._slices_per_chunk == 1:
            return slices
        # Pad the last chunk with real rows, because zeros could produce non-finite gradients.
        padded = jnp.concatenate([slices, slices[: -len(slices) % self._slices_per_chunk]])
        return SplitDim(0).split(padded, self.num_chunks)

    def _ungroup_chunks(self, chunks: jax.Array) -> jax.Array:
        return (
            chunks
            if self._slices_per_chunk == 1
            else SplitDim(0).join(chunks)[: self._evaluator.num_slices]
        )

    def _count_ties(self, results: Arrays) -> dict[int, jax.Array]:
        """Counts the elements that attain each slice's maximum or minimum, by output index."""
        ties = {}
        # A chunk of several slices has an extra leading dim.
        offset = 1 if self._slices_per_chunk > 1 else 0
        for position, x in zip(self._min_max_equations, results[len(self._outputs) :], strict=True):
            dims = [dim + offset for dim in self._min_max_equations[position].params["axes"]]
            is_tied = x == jnp.expand_dims(results[position], dims)
            ties[position] = is_tied.astype(jnp.float32).sum(dims)
        return ties


def _cast(x: jax.Array, dtype: Any) -> jax.Array:
    return x if x.dtype == dtype else x.astype(dtype)


def _needs_tie_count(output: Var, form: ChunkForm) -> bool:
    """Checks whether the output is a differentiable maximum or minimum across slices."""
    is_min_or_max = form in (PartialReduction.MAX, PartialReduction.MIN)
    return is_min_or_max and jnp.issubdtype(get_dtype(output), jnp.inexact)


def _combine_slices(slices: jax.Array, form: ChunkForm, ties: jax.Array | None) -> jax.Array:
    """Assembles a full output from the stacked results of all slices."""
    if isinstance(form, SplitDim):
        return form.join(slices)
    if form is None:
        return slices[0]
    if form is PartialReduction.SUM:
        return _cast(slices.sum(0), slices.dtype)
    detached = jax.lax.stop_gradient(slices)
    extreme = detached.max(0) if form is PartialReduction.MAX else detached.min(0)
    if ties is None:
        return extreme
    # JAX divides the gradient equally among tied elements, so each slice is weighted by its number
    # of ties. The added term is 0, and only carries that gradient.
    ties = jnp.where(detached == extreme[None], ties, 0)
    shares = (ties / ties.sum(0, keepdims=True)).astype(slices.dtype)
    return extreme + (shares * jnp.where(jnp.isfinite(detached), slices - detached, 0)).sum(0)
