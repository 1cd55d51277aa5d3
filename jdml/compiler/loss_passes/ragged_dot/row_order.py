"""The terms of local routing: sorts, and arrays whose rows a sort has permuted.

It also has the gathers and scatters that move whole rows, and their local equivalents.
"""

import dataclasses
import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from jdml.tracing.interpret import bind
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import Atom, get_shape


@dataclasses.dataclass(frozen=True, eq=False)
class Sort:
    """The permutation ``order = argsort(keys)``, with ``inverse = argsort(order)``.

    Attributes:
      keys: A vector of integers, usually the expert of each choice of a router.
      groups: The keys as int32, with 0 for negative keys. Sorting makes them ascend too.
    """

    keys: Atom
    groups: Var

    @property
    def num_rows(self) -> int:
        return get_shape(self.keys)[0]


class Sorted(NamedTuple):
    """An array that equals ``rows[order]``. If ``is_padded``, further rows follow these."""

    rows: Atom
    sort: Sort
    is_padded: bool = False


class Inverse(NamedTuple):
    """An array of indices that equals ``inverse`` after ``steps``, and after any reshapes.

    A step is an equation that rearranges its only operand, such as a transpose or a slice.
    """

    sort: Sort
    steps: tuple[JaxprEqn, ...] = ()


def invert_sort(keys: jax.Array) -> jax.Array:
    """Returns ``inverse``: the position of each row after sorting."""
    return jnp.argsort(jnp.argsort(keys))


def moves_whole_rows(equation: JaxprEqn) -> bool:
    """Checks whether a gather is ``table[indices]``, or a scatter writes ``table.at[indices]``."""
    table = get_shape(equation.invars[0])
    is_gather = get_primitive_name(equation) == "gather"
    slices = get_shape(equation.outvars[0] if is_gather else equation.invars[2])
    window, collapsed, indexed, batched, _ = equation.params["dimension_numbers"]
    start = len(slices) - len(table) + 1
    is_trailing = tuple(window) == tuple(range(start, len(slices))) and slices[start:] == table[1:]
    return is_trailing and tuple(collapsed) == tuple(indexed) == (0,) and not batched


def repeat_rows(repeats: int, shape: tuple[int, ...], table: jax.Array) -> jax.Array:
    """Computes ``table[repeat(arange(len(table)), repeats)].reshape(shape)`` without a gather."""
    if repeats > 1:
        copies = (len(table), repeats, *table.shape[1:])
        table = jax.lax.broadcast_in_dim(table, copies, (0, *range(2, len(copies))))
    return jax.lax.reshape(table, shape)


def add_repeated_rows(repeats: int, table: jax.Array, updates: jax.Array) -> jax.Array:
    """Computes ``table.at[repeat(arange(len(table)), repeats)].add(updates)`` without a scatter."""
    return table + updates.reshape(len(table), repeats, *table.shape[1:]).sum(1, table.dtype)


def rearrange_rows(
    steps: tuple[JaxprEqn, ...], shape: tuple[int, ...], rows: jax.Array
) -> jax.Array:
    """Returns ``rows[steps(arange(len(rows)))].reshape(shape)``, by applying the steps to them."""
    features = rows.shape[1:]
    for step in steps:
        function = functools.partial(lambda step, x: bind(step, [x])[0], step)
        for _ in features:
            function = jax.vmap(function, in_axes=-1, out_axes=-1)
        rows = function(rows.reshape(*get_shape(step.invars[0]), *features))
    return jax.lax.reshape(rows, shape)
