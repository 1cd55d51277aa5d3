"""Data types for computing a jaxpr in chunks of the batch, such as micro-batches.

A form is to a chunk what a sharding is to a device. For ``total = (x @ w).sum()``, chunk k of n
holds::

    x       SplitDim(0)            the slice x[k::n]
    w       None                   the full array
    total   PartialReduction.SUM   a partial sum

An :class:`EquationSplit` describes how to compute one equation on arrays in such forms.
"""

import enum
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.tracing.interpret import bind
from jdml.tracing.walk import Atom


class SplitDim(NamedTuple):
    """An interleaved split along ``dim``: index i belongs to chunk ``i // stride % num_chunks``.

    ``stride`` is the number of consecutive indices per example. It is 1 for a plain batch dim, for
    a flattened ``[time × batch]`` and for two concatenated batches, and it is ``time`` for a
    flattened ``[batch × time]``. Interleaving gives each chunk examples from every device's shard.
    """

    dim: int
    stride: int = 1

    def chunk_shape(self, full_shape: Sequence[int], num_chunks: int) -> tuple[int, ...]:
        """Returns the shape of one chunk."""
        return tuple(
            size // num_chunks if i == self.dim else size for i, size in enumerate(full_shape)
        )

    def split(self, x: jax.Array, num_chunks: int) -> jax.Array:
        """Returns all chunks of ``x``, stacked along a new leading dim."""
        num_periods = x.shape[self.dim] // (num_chunks * self.stride)
        unflattened = x.reshape(
            *x.shape[: self.dim], num_periods, num_chunks, self.stride, *x.shape[self.dim + 1 :]
        )
        stacked = jnp.moveaxis(unflattened, self.dim + 1, 0)
        return stacked.reshape(num_chunks, *self.chunk_shape(x.shape, num_chunks))

    def join(self, chunks: jax.Array) -> jax.Array:
        """Reassembles the full array from stacked chunks; the inverse of :meth:`split`."""
        dim, shape = self.dim + 1, chunks.shape
        x = chunks.reshape(*shape[:dim], shape[dim] // self.stride, self.stride, *shape[dim + 1 :])
        return jax.lax.collapse(jnp.moveaxis(x, 0, dim), self.dim, self.dim + 3)


class PartialReduction(enum.Enum):
    """The elementwise reduction that combines the values of all chunks into the full result."""

    SUM = enum.auto()
    MAX = enum.auto()
    MIN = enum.auto()


ChunkForm = SplitDim | PartialReduction | None
"""The form of an array. None means that every chunk holds the full array."""

ChunkForms = tuple[ChunkForm, ...]


class BatchChunk(NamedTuple):
    """One of ``count`` chunks. ``number`` is its index, as a traced integer."""

    number: Any
    count: int  # type: ignore[assignment]

    def global_indices(
        self, split_dim: SplitDim, full_shape: Sequence[int], dtype: Any
    ) -> jax.Array:
        """Returns the index of each chunk element along the split dim of the full array."""
        shape = split_dim.chunk_shape(full_shape, self.count)
        local = jax.lax.iota(jnp.uint32, shape[split_dim.dim])
        number = self.number.astype(jnp.uint32)
        example = local // split_dim.stride * self.count + number
        index = example * split_dim.stride + local % split_dim.stride
        return jax.lax.broadcast_in_dim(index.astype(dtype), shape, (split_dim.dim,))

    def extract(self, full: Any, form: ChunkForm) -> Any:
        """Converts a full array to this chunk's value in the given form.

        For a partial sum, chunk 0 gets the array and the other chunks get zeros.
        """
        if isinstance(form, SplitDim):
            chunks = form.split(jnp.asarray(full), self.count)
            return jax.lax.dynamic_index_in_dim(chunks, self.number, keepdims=False)
        if form is PartialReduction.SUM:
            return jnp.where(self.number == 0, full, jnp.zeros_like(full))
        return full


ChunkFn = Callable[[BatchChunk, list[Any]], Sequence[Any]]
"""A function ``(chunk, operands) -> results`` that computes an equation for one chunk."""


class EquationSplit(NamedTuple):
    """A valid way to compute one equation in chunks.

    A split is correct on its own, regardless of what the split dim represents and of how other
    equations are split.

    Attributes:
      operands: The form in which ``run`` takes each operand.
      results: The form in which ``run`` returns each result.
      run: Computes the equation for one chunk.
    """

    operands: ChunkForms
    results: ChunkForms
    run: ChunkFn


def make_split(
    equation: JaxprEqn, forms: Sequence[ChunkForm], run: ChunkFn | None = None, **params: Any
) -> EquationSplit:
    """Creates the split of an equation.

    Args:
      equation: The equation to split.
      forms: The forms of the operands, followed by the forms of the results.
      run: Computes one chunk. By default, the equation's primitive is applied to the chunk.
      **params: Parameters of the primitive that the default ``run`` overrides, such as a shape.
    """

    def bind_chunk(chunk: BatchChunk, operands: list[Any]) -> list[Any]:
        return bind(equation, operands, equation.params | params)

    num_operands = len(equation.invars)
    return EquationSplit(
        tuple(forms[:num_operands]), tuple(forms[num_operands:]), run or bind_chunk
    )


def get_atoms(equation: JaxprEqn | Jaxpr) -> list[Atom]:
    """Returns the operands followed by the results."""
    return [*equation.invars, *equation.outvars]


@functools.lru_cache(maxsize=1024)
def dims_to_forms(dims: tuple[int | PartialReduction | None, ...], stride: int) -> ChunkForms:
    """Turns each dim into a ``SplitDim`` with the given stride, and keeps the other entries."""
    return tuple(
        x if isinstance(x, PartialReduction | None) else SplitDim(int(x), stride) for x in dims
    )
