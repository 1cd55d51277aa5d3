"""Gives some rows the row numbers and the random bits that they have in the whole array."""

from collections.abc import Iterator
from typing import Any

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml._internals.threefry import hashes_indices, is_threefry, rows_of_draw
from jdml.tracing.batch_splitting.forms import (
    BatchChunk,
    EquationSplit,
    SplitDim,
    get_atoms,
    make_split,
)
from jdml.tracing.primitives import name_of
from jdml.tracing.signature import is_prng_key
from jdml.tracing.walk import get_aval, get_shape

DRAW_PRIMITIVES = ("random_bits", "random_split")
_PER_KEY_PRIMITIVES = (
    *DRAW_PRIMITIVES,
    "random_clone",
    "random_fold_in",
    "random_seed",
    "random_unwrap",
    "random_wrap",
)


def find_splits(
    equation: JaxprEqn, split_dim: SplitDim, num_chunks: int
) -> Iterator[EquationSplit]:
    """The proof, if any, of an ``iota`` or an operation on keys whose result has these rows."""
    name, result = name_of(equation), get_aval(equation.outvars[0])

    def numbered(part: BatchChunk, operands: list[Any]) -> list[Any]:
        return [part.global_indices(split_dim, result.shape, result.dtype)]

    def drawn(part: BatchChunk, operands: list[Any]) -> list[Any]:
        index = part.global_indices(
            SplitDim(0, split_dim.stride), [result.shape[split_dim.dim]], jnp.uint32
        )
        (key,) = operands
        return [
            rows_of_draw(equation, key, result.shape[key.ndim :], {split_dim.dim - key.ndim: index})
        ]

    if name == "iota":
        run = numbered if equation.params["dimension"] == split_dim.dim else None
        yield make_split(
            equation, [split_dim], run, shape=split_dim.chunk_shape(result.shape, num_chunks)
        )
    elif name in _PER_KEY_PRIMITIVES:
        shapes = list(map(get_shape, get_atoms(equation)))
        keys = [get_aval(x) for x in get_atoms(equation) if is_prng_key(x.aval)]
        rank = keys[0 if name in DRAW_PRIMITIVES else -1].ndim
        # Other generators draw the numbers of many keys from the first one.
        if split_dim.dim < rank and is_threefry(keys[0]):
            yield make_split(
                equation, [split_dim if x and x[split_dim.dim] != 1 else None for x in shapes]
            )
        elif split_dim.dim >= rank and name in DRAW_PRIMITIVES and hashes_indices(keys[0]):
            yield make_split(equation, [None, split_dim], drawn)
