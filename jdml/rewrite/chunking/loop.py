"""The loop over the pieces of a region; the backward pass computes each piece again."""

import math
from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from jdml.rewrite.chunking.chunked_region import Arrays, ChunkedRegion, SliceEvaluator
from jdml.tracing.batch_splitting.forms import ChunkForm, PartialReduction, SplitDim
from jdml.tracing.primitives import name_of
from jdml.tracing.remat_blocks import CHUNK_LOOP_SCOPE
from jdml.tracing.walk import get_dtype, get_size

_MAX_16_BIT_SUMMANDS = 64
"""A sum of so many gradients in bfloat16 is off by about 1 %, like a backward pass in it."""


def choose_slice_count(length: int, wanted: int) -> tuple[int, int]:
    """The number of parts, which divides the length, and how many of them make a piece."""
    for count in range(wanted, 2 * wanted):
        if length % count == 0:
            return count, 1
    return length, math.ceil(length / wanted)  # such as the 8,191 targets of 8,192 tokens


def find_uncombinable_output(proved: ChunkedRegion) -> JaxprEqn | None:
    """The first equation with an output that the loop cannot put together, or None."""
    region = proved.region
    for equation in region.equations:
        for x in set(equation.outvars).intersection(region.outputs):
            form = proved.labels.get_form(x)
            # The loop stacks what each part adds to a sum.
            if not isinstance(form, SplitDim) and 2 * proved.num_slices * get_size(x) > get_size(
                region.array
            ):
                return equation
            if _needs_tie_count(x, form) and name_of(equation) not in ("reduce_max", "reduce_min"):
                return equation
    return None


class ChunkLoop:
    """Computes the outputs of a proved region from ``inputs``, in ``count`` pieces.

    Args:
      proved: The region.
      width: The number of parts in a piece.
      data: The variables that are no weights.
    """

    def __init__(self, proved: ChunkedRegion, width: int, data: Collection[Var]) -> None:
        self._outputs, self._slices_per_chunk, self._data = proved.region.outputs, width, data
        makers = {x: equation for equation in proved.region.equations for x in equation.outvars}
        self._min_max_equations = {
            position: makers[x]
            for position, x in enumerate(self._outputs)
            if _needs_tie_count(x, proved.labels.get_form(x))
        }
        compared = [equation.invars[0] for equation in self._min_max_equations.values()]
        self._evaluator = SliceEvaluator(proved, [*self._outputs, *compared])
        self.inputs, self.num_chunks = self._evaluator.inputs, math.ceil(proved.num_slices / width)

    def __call__(self, *arrays: Any) -> Arrays:
        parts = self._evaluator
        shared, stacked = parts.split(arrays)
        whole = [x for x, form in zip(parts.inputs, parts.input_forms, strict=True) if not form]
        wide = [
            _cast(x, self._choose_gradient_dtype(of)) for x, of in zip(shared, whole, strict=True)
        ]

        def piece(own: Arrays) -> tuple[Arrays, dict[int, Any]]:
            narrow = [_cast(x, old.dtype) for x, old in zip(wide, shared, strict=True)]
            results = (parts.run_slice if self._slices_per_chunk == 1 else parts.run_slices)(
                narrow, own
            )
            return results[: len(self._outputs)], self._count_ties(results)

        pieces = list(map(self._group_into_chunks, stacked))
        with jax.named_scope(CHUNK_LOOP_SCOPE):
            found = jax.lax.map(jax.checkpoint(piece, prevent_cse=False), pieces)
        results, ties = jax.tree.map(self._ungroup_chunks, found)
        return [
            _combine_slices(x, parts.output_forms[i], ties.get(i)) for i, x in enumerate(results)
        ]

    def _choose_gradient_dtype(self, shared: Var) -> Any:
        """The dtype in which the pieces add up the gradient of an input."""
        dtype = get_dtype(shared)
        # In float32, the gradient of a vocabulary's table would outweigh all pieces.
        is_worth_it = shared in self._data or self.num_chunks > _MAX_16_BIT_SUMMANDS
        return jnp.float32 if dtype in (jnp.bfloat16, jnp.float16) and is_worth_it else dtype

    def _group_into_chunks(self, parts: jax.Array) -> jax.Array:
        if self._slices_per_chunk == 1:
            return parts
        # Real rows fill the last piece, because zeros could give gradients that are not finite.
        filled = jnp.concatenate([parts, parts[: -len(parts) % self._slices_per_chunk]])
        return SplitDim(0).split(filled, self.num_chunks)

    def _ungroup_chunks(self, pieces: jax.Array) -> jax.Array:
        return (
            pieces
            if self._slices_per_chunk == 1
            else SplitDim(0).join(pieces)[: self._evaluator.num_slices]
        )

    def _count_ties(self, results: Arrays) -> dict[int, jax.Array]:
        """For each maximum or minimum over the rows, how many elements of a part reach its own."""
        ties = {}
        for position, x in zip(self._min_max_equations, results[len(self._outputs) :], strict=True):
            dims = [
                dim + (self._slices_per_chunk > 1)
                for dim in self._min_max_equations[position].params["axes"]
            ]
            is_tied = x == jnp.expand_dims(results[position], dims)
            ties[position] = is_tied.astype(jnp.float32).sum(dims)
        return ties


def _cast(x: jax.Array, dtype: Any) -> jax.Array:
    return x if x.dtype == dtype else x.astype(dtype)


def _needs_tie_count(output: Var, form: ChunkForm) -> bool:
    return form in (PartialReduction.MAX, PartialReduction.MIN) and jnp.issubdtype(
        get_dtype(output), jnp.inexact
    )


def _combine_slices(parts: jax.Array, form: ChunkForm, ties: jax.Array | None) -> jax.Array:
    if isinstance(form, SplitDim):
        return form.join(parts)
    if form is None:
        return parts[0]
    if form is PartialReduction.SUM:
        return _cast(parts.sum(0), parts.dtype)
    fixed = jax.lax.stop_gradient(parts)
    extreme = fixed.max(0) if form is PartialReduction.MAX else fixed.min(0)
    if ties is None:
        return extreme
    # JAX shares the gradient equally among the tied elements, and not among their parts.
    ties = jnp.where(fixed == extreme[None], ties, 0)
    shares = (ties / ties.sum(0, keepdims=True)).astype(parts.dtype)
    return extreme + (shares * jnp.where(jnp.isfinite(fixed), parts - fixed, 0)).sum(0)
