"""What one part holds of an array: some rows, a term of a sum, or all of it."""

import enum
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.tracing.interpret import bind
from jdml.tracing.walk import Atom


class SplitDim(NamedTuple):
    """Index ``i`` of the dim belongs to the part ``i // stride % count``.

    Samples have the stride 1, also in ``[time × batch]`` and in two concatenated batches. The
    tokens ``[batch × time]`` have the stride ``time``. Since the parts take turns, each has rows of
    every shard of the dim.
    """

    dim: int
    stride: int = 1

    def chunk_shape(self, full_shape: Sequence[int], num_chunks: int) -> tuple[int, ...]:
        """The shape of one of ``count`` parts."""
        return tuple(
            size // num_chunks if i == self.dim else size for i, size in enumerate(full_shape)
        )

    def split(self, x: jax.Array, num_chunks: int) -> jax.Array:
        """All parts, along a new first dim."""
        turns = x.shape[self.dim] // (num_chunks * self.stride)
        apart = x.reshape(
            *x.shape[: self.dim], turns, num_chunks, self.stride, *x.shape[self.dim + 1 :]
        )
        return jnp.moveaxis(apart, self.dim + 1, 0).reshape(
            num_chunks, *self.chunk_shape(x.shape, num_chunks)
        )

    def join(self, chunks: jax.Array) -> jax.Array:
        """The inverse of :meth:`split`."""
        dim, shape = self.dim + 1, chunks.shape
        x = chunks.reshape(*shape[:dim], shape[dim] // self.stride, self.stride, *shape[dim + 1 :])
        return jax.lax.collapse(jnp.moveaxis(x, 0, dim), self.dim, self.dim + 3)


class PartialReduction(enum.Enum):
    """The array is the sum, the maximum or the minimum of what the parts hold."""

    SUM = enum.auto()
    MAX = enum.auto()
    MIN = enum.auto()


ChunkForm = SplitDim | PartialReduction | None
"""None means that every part holds the whole array."""

ChunkForms = tuple[ChunkForm, ...]


class BatchChunk(NamedTuple):
    """One of ``count`` parts; ``number`` is a traced integer."""

    number: Any
    count: int  # type: ignore[assignment]

    def global_indices(
        self, split_dim: SplitDim, full_shape: Sequence[int], dtype: Any
    ) -> jax.Array:
        """For each of the part's elements, its index along ``rows.dim`` in the whole array."""
        shape = split_dim.chunk_shape(full_shape, self.count)
        own, number = jax.lax.iota(jnp.uint32, shape[split_dim.dim]), self.number.astype(jnp.uint32)
        index = (
            own // split_dim.stride * self.count + number
        ) * split_dim.stride + own % split_dim.stride
        return jax.lax.broadcast_in_dim(index.astype(dtype), shape, (split_dim.dim,))

    def extract(self, full: Any, form: ChunkForm) -> Any:
        """What the part holds of a whole array."""
        if isinstance(form, SplitDim):
            parts = form.split(jnp.asarray(full), self.count)
            return jax.lax.dynamic_index_in_dim(parts, self.number, keepdims=False)
        if form is PartialReduction.SUM:
            return jnp.where(self.number == 0, full, jnp.zeros_like(full))
        return full


ChunkFn = Callable[[BatchChunk, list[Any]], Sequence[Any]]
"""Computes a part of an equation's results from that part of its operands."""


class EquationSplit(NamedTuple):
    """States that ``run`` gives an equation's results in these forms, from operands in those.

    A proof holds by itself, whatever the rows mean and whatever forms other equations choose.
    """

    operands: ChunkForms
    results: ChunkForms
    run: ChunkFn


def make_split(
    equation: JaxprEqn, forms: Sequence[ChunkForm], run: ChunkFn | None = None, **params: Any
) -> EquationSplit:
    """A proof from the forms of operands and results; by default only ``params`` change."""

    def with_params(part: BatchChunk, operands: list[Any]) -> list[Any]:
        return bind(equation, operands, equation.params | params)

    split = len(equation.invars)
    return EquationSplit(tuple(forms[:split]), tuple(forms[split:]), run or with_params)


def get_atoms(equation: JaxprEqn | Jaxpr) -> list[Atom]:
    """The operands, and then the results."""
    return [*equation.invars, *equation.outvars]


DimLink = Sequence[int | PartialReduction | None]
"""For each operand and result, a dim whose indices correspond, or else its form."""


def link_to_forms(link: DimLink, stride: int) -> ChunkForms:
    """The forms in which the linked dims are cut."""
    return tuple(
        x if isinstance(x, PartialReduction | None) else SplitDim(int(x), stride) for x in link
    )


def other_dims(rank: int, *taken: Sequence[int]) -> list[int]:
    """The dims that none of these lists has."""
    return [dim for dim in range(rank) if not any(dim in dims for dims in taken)]
