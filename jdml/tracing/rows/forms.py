"""What one part holds of an array: some rows, a term of a sum, or all of it."""

import enum
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.tracing.interpret import bind
from jdml.tracing.walk import Atom


class Rows(NamedTuple):
    """Index ``i`` of the dim belongs to the part ``i // stride % count``.

    Samples have the stride 1, also in ``[time × batch]`` and in two concatenated batches. The
    tokens ``[batch × time]`` have the stride ``time``. Since the parts take turns, each has rows of
    every shard of the dim.
    """

    dim: int
    stride: int = 1

    def shape(self, whole: Sequence[int], count: int) -> tuple[int, ...]:
        """The shape of one of ``count`` parts."""
        return tuple(size // count if i == self.dim else size for i, size in enumerate(whole))

    def split(self, x: jax.Array, count: int) -> jax.Array:
        """All parts, along a new first dim."""
        turns = x.shape[self.dim] // (count * self.stride)
        apart = x.reshape(*x.shape[: self.dim], turns, count, self.stride, *x.shape[self.dim + 1 :])
        return jnp.moveaxis(apart, self.dim + 1, 0).reshape(count, *self.shape(x.shape, count))

    def join(self, parts: jax.Array) -> jax.Array:
        """The inverse of :meth:`split`."""
        dim, shape = self.dim + 1, parts.shape
        x = parts.reshape(*shape[:dim], shape[dim] // self.stride, self.stride, *shape[dim + 1 :])
        return jax.lax.collapse(jnp.moveaxis(x, 0, dim), self.dim, self.dim + 3)


class Partial(enum.Enum):
    """The array is the sum, the maximum or the minimum of what the parts hold."""

    SUM = enum.auto()
    MAX = enum.auto()
    MIN = enum.auto()


PartForm = Rows | Partial | None
"""None means that every part holds the whole array."""

PartForms = tuple[PartForm, ...]


class RowPart(NamedTuple):
    """One of ``count`` parts; ``number`` is a traced integer."""

    number: Any
    count: int  # type: ignore[assignment]

    def indices(self, rows: Rows, whole: Sequence[int], dtype: Any) -> jax.Array:
        """For each of the part's elements, its index along ``rows.dim`` in the whole array."""
        shape = rows.shape(whole, self.count)
        own, number = jax.lax.iota(jnp.uint32, shape[rows.dim]), self.number.astype(jnp.uint32)
        index = (own // rows.stride * self.count + number) * rows.stride + own % rows.stride
        return jax.lax.broadcast_in_dim(index.astype(dtype), shape, (rows.dim,))

    def of(self, whole: Any, form: PartForm) -> Any:
        """What the part holds of a whole array."""
        if isinstance(form, Rows):
            parts = form.split(jnp.asarray(whole), self.count)
            return jax.lax.dynamic_index_in_dim(parts, self.number, keepdims=False)
        if form is Partial.SUM:
            return jnp.where(self.number == 0, whole, jnp.zeros_like(whole))
        return whole


Run = Callable[[RowPart, list[Any]], Sequence[Any]]
"""Computes a part of an equation's results from that part of its operands."""


class Proof(NamedTuple):
    """States that ``run`` gives an equation's results in these forms, from operands in those.

    A proof holds by itself, whatever the rows mean and whatever forms other equations choose.
    """

    operands: PartForms
    results: PartForms
    run: Run


def proof_of(
    equation: JaxprEqn, forms: Sequence[PartForm], run: Run | None = None, **params: Any
) -> Proof:
    """A proof from the forms of operands and results; by default only ``params`` change."""

    def with_params(part: RowPart, operands: list[Any]) -> list[Any]:
        return bind(equation, operands, equation.params | params)

    split = len(equation.invars)
    return Proof(tuple(forms[:split]), tuple(forms[split:]), run or with_params)


def atoms_of(equation: JaxprEqn | Jaxpr) -> list[Atom]:
    """The operands, and then the results."""
    return [*equation.invars, *equation.outvars]


Link = Sequence[int | Partial | None]
"""For each operand and result, a dim whose indices correspond, or else its form."""


def forms_of(link: Link, stride: int) -> PartForms:
    """The forms in which the linked dims are cut."""
    return tuple(x if isinstance(x, Partial | None) else Rows(int(x), stride) for x in link)


def other_dims(rank: int, *taken: Sequence[int]) -> list[int]:
    """The dims that none of these lists has."""
    return [dim for dim in range(rank) if not any(dim in dims for dims in taken)]
