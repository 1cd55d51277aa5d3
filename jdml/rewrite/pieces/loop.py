"""The loop over the pieces of a region; the backward pass computes each piece again."""

import math
from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from jdml.rewrite.pieces.proved import Arrays, Parts, Proved
from jdml.tracing.blocks import PIECES
from jdml.tracing.primitives import name_of
from jdml.tracing.rows.forms import PartForm, Partial, Rows
from jdml.tracing.walk import dtype_of, size_of

_MOST_SHORT_TERMS = 64
"""A sum of so many gradients in bfloat16 is off by about 1 %, like a backward pass in it."""


def share_out(length: int, wanted: int) -> tuple[int, int]:
    """The number of parts, which divides the length, and how many of them make a piece."""
    for count in range(wanted, 2 * wanted):
        if length % count == 0:
            return count, 1
    return length, math.ceil(length / wanted)  # such as the 8,191 targets of 8,192 tokens


def cannot_combine(proved: Proved) -> JaxprEqn | None:
    """The first equation with an output that the loop cannot put together, or None."""
    region = proved.region
    for equation in region.equations:
        for x in set(equation.outvars).intersection(region.outputs):
            form = proved.labels.form_of(x)
            # The loop stacks what each part adds to a sum.
            if not isinstance(form, Rows) and 2 * proved.count * size_of(x) > size_of(region.array):
                return equation
            if _has_ties(x, form) and name_of(equation) not in ("reduce_max", "reduce_min"):
                return equation
    return None


class Loop:
    """Computes the outputs of a proved region from ``inputs``, in ``count`` pieces.

    Args:
      proved: The region.
      width: The number of parts in a piece.
      data: The variables that are no weights.
    """

    def __init__(self, proved: Proved, width: int, data: Collection[Var]) -> None:
        self._outputs, self._width, self._data = proved.region.outputs, width, data
        makers = {x: equation for equation in proved.region.equations for x in equation.outvars}
        self._extremes = {
            position: makers[x]
            for position, x in enumerate(self._outputs)
            if _has_ties(x, proved.labels.form_of(x))
        }
        compared = [equation.invars[0] for equation in self._extremes.values()]
        self._parts = Parts(proved, [*self._outputs, *compared])
        self.inputs, self.count = self._parts.inputs, math.ceil(proved.count / width)

    def __call__(self, *arrays: Any) -> Arrays:
        parts = self._parts
        shared, stacked = parts.split(arrays)
        whole = [x for x, form in zip(parts.inputs, parts.input_forms, strict=True) if not form]
        wide = [_cast(x, self._dtype_of_sum(of)) for x, of in zip(shared, whole, strict=True)]

        def piece(own: Arrays) -> tuple[Arrays, dict[int, Any]]:
            narrow = [_cast(x, old.dtype) for x, old in zip(wide, shared, strict=True)]
            results = (parts.one if self._width == 1 else parts.several)(narrow, own)
            return results[: len(self._outputs)], self._ties(results)

        pieces = list(map(self._grouped, stacked))
        with jax.named_scope(PIECES):
            found = jax.lax.map(jax.checkpoint(piece, prevent_cse=False), pieces)
        results, ties = jax.tree.map(self._ungrouped, found)
        return [_combined(x, parts.output_forms[i], ties.get(i)) for i, x in enumerate(results)]

    def _dtype_of_sum(self, shared: Var) -> Any:
        """The dtype in which the pieces add up the gradient of an input."""
        dtype = dtype_of(shared)
        # In float32, the gradient of a vocabulary's table would outweigh all pieces.
        is_worth_it = shared in self._data or self.count > _MOST_SHORT_TERMS
        return jnp.float32 if dtype in (jnp.bfloat16, jnp.float16) and is_worth_it else dtype

    def _grouped(self, parts: jax.Array) -> jax.Array:
        if self._width == 1:
            return parts
        # Real rows fill the last piece, because zeros could give gradients that are not finite.
        filled = jnp.concatenate([parts, parts[: -len(parts) % self._width]])
        return Rows(0).split(filled, self.count)

    def _ungrouped(self, pieces: jax.Array) -> jax.Array:
        return pieces if self._width == 1 else Rows(0).join(pieces)[: self._parts.count]

    def _ties(self, results: Arrays) -> dict[int, jax.Array]:
        """For each maximum or minimum over the rows, how many elements of a part reach its own."""
        ties = {}
        for position, x in zip(self._extremes, results[len(self._outputs) :], strict=True):
            dims = [dim + (self._width > 1) for dim in self._extremes[position].params["axes"]]
            is_tied = x == jnp.expand_dims(results[position], dims)
            ties[position] = is_tied.astype(jnp.float32).sum(dims)
        return ties


def _cast(x: jax.Array, dtype: Any) -> jax.Array:
    return x if x.dtype == dtype else x.astype(dtype)


def _has_ties(output: Var, form: PartForm) -> bool:
    return form in (Partial.MAX, Partial.MIN) and jnp.issubdtype(dtype_of(output), jnp.inexact)


def _combined(parts: jax.Array, form: PartForm, ties: jax.Array | None) -> jax.Array:
    if isinstance(form, Rows):
        return form.join(parts)
    if form is None:
        return parts[0]
    if form is Partial.SUM:
        return _cast(parts.sum(0), parts.dtype)
    fixed = jax.lax.stop_gradient(parts)
    extreme = fixed.max(0) if form is Partial.MAX else fixed.min(0)
    if ties is None:
        return extreme
    # JAX shares the gradient equally among the tied elements, and not among their parts.
    ties = jnp.where(fixed == extreme[None], ties, 0)
    shares = (ties / ties.sum(0, keepdims=True)).astype(parts.dtype)
    return extreme + (shares * jnp.where(jnp.isfinite(fixed), parts - fixed, 0)).sum(0)
