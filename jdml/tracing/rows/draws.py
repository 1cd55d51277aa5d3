"""Gives some rows the row numbers and the random bits that they have in the whole array."""

from collections.abc import Iterator
from typing import Any

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml._internals.threefry import hashes_indices, is_threefry, rows_of_draw
from jdml.tracing.primitives import name_of
from jdml.tracing.rows.forms import Proof, RowPart, Rows, atoms_of, proof_of
from jdml.tracing.signature import is_key
from jdml.tracing.walk import aval_of, shape_of

DRAWS = ("random_bits", "random_split")
_OF_EACH_KEY = (
    *DRAWS,
    "random_clone",
    "random_fold_in",
    "random_seed",
    "random_unwrap",
    "random_wrap",
)


def proofs_for(equation: JaxprEqn, rows: Rows, count: int) -> Iterator[Proof]:
    """The proof, if any, of an ``iota`` or an operation on keys whose result has these rows."""
    name, result = name_of(equation), aval_of(equation.outvars[0])

    def numbered(part: RowPart, operands: list[Any]) -> list[Any]:
        return [part.indices(rows, result.shape, result.dtype)]

    def drawn(part: RowPart, operands: list[Any]) -> list[Any]:
        index = part.indices(Rows(0, rows.stride), [result.shape[rows.dim]], jnp.uint32)
        (key,) = operands
        return [rows_of_draw(equation, key, result.shape[key.ndim :], {rows.dim - key.ndim: index})]

    if name == "iota":
        run = numbered if equation.params["dimension"] == rows.dim else None
        yield proof_of(equation, [rows], run, shape=rows.shape(result.shape, count))
    elif name in _OF_EACH_KEY:
        shapes = list(map(shape_of, atoms_of(equation)))
        keys = [aval_of(x) for x in atoms_of(equation) if is_key(x.aval)]
        rank = keys[0 if name in DRAWS else -1].ndim
        # Other generators draw the numbers of many keys from the first one.
        if rows.dim < rank and is_threefry(keys[0]):
            yield proof_of(equation, [rows if x and x[rows.dim] != 1 else None for x in shapes])
        elif rows.dim >= rank and name in DRAWS and hashes_indices(keys[0]):
            yield proof_of(equation, [None, rows], drawn)
