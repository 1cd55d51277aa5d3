"""Gives some rows the row numbers and the random bits that they have in the whole array.

JAX's default generator hashes the key with the index of each element, so a part can compute just
its own rows.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.random import threefry2x32_p

from jdml.tracing.primitives import name_of
from jdml.tracing.rows.forms import Part, Proof, Rows, atoms_of, proof_of
from jdml.tracing.signature import is_key
from jdml.tracing.walk import shape_of

DRAWS = ("random_bits", "random_split")
_OF_EACH_KEY = (
    *DRAWS,
    "random_clone",
    "random_fold_in",
    "random_seed",
    "random_unwrap",
    "random_wrap",
)


def proofs_for(equation: Any, rows: Rows, count: int) -> Iterator[Proof]:
    """The proof, if any, of an ``iota`` or an operation on keys whose result has these rows."""
    name, result = name_of(equation), equation.outvars[0].aval

    def numbered(part: Part, operands: list[Any]) -> list[Any]:
        return [part.indices(rows, result.shape, result.dtype)]

    def drawn(part: Part, operands: list[Any]) -> list[Any]:
        index = part.indices(Rows(0, rows.stride), [result.shape[rows.dim]], jnp.uint32)
        (key,) = operands
        return [rows_of_draw(equation, key, result.shape[key.ndim :], {rows.dim - key.ndim: index})]

    if name == "iota":
        run = numbered if equation.params["dimension"] == rows.dim else None
        yield proof_of(equation, [rows], run, shape=rows.shape(result.shape, count))
    elif name in _OF_EACH_KEY:
        shapes = list(map(shape_of, atoms_of(equation)))
        keys = [x.aval for x in atoms_of(equation) if is_key(x.aval)]
        rank = keys[0 if name in DRAWS else -1].ndim
        # Other generators draw the numbers of many keys from the first one.
        if rows.dim < rank and keys[0].dtype.name == "key<fry>":
            yield proof_of(equation, [rows if x and x[rows.dim] != 1 else None for x in shapes])
        elif rows.dim >= rank and name in DRAWS and hashes_indices(keys[0]):
            yield proof_of(equation, [None, rows], drawn)


def hashes_indices(key: Any) -> bool:
    """Whether :func:`rows_of_draw` works for a key or its type."""
    return key.dtype.name == "key<fry>" and jax.threefry_partitionable.value


def rows_of_draw(
    equation: Any, key: jax.Array, whole: Sequence[int], indices: Mapping[int, jax.Array]
) -> jax.Array:
    """Of a draw of the shape ``whole`` for each key, these uint32 indices along some dims."""
    shape = tuple(len(indices[dim]) if dim in indices else n for dim, n in enumerate(whole))
    # This ties the words to the rows, so that a pipeline's layer takes the key and not two scalars.
    words, indices = jax.lax.optimization_barrier((jax.random.key_data(key), dict(indices)))
    high = low = jnp.zeros((), jnp.uint32)
    for dim, size in enumerate(map(np.uint32, whole)):
        index = indices[dim] if dim in indices else jax.lax.iota(jnp.uint32, whole[dim])
        high, before = high[..., None], low[..., None]
        index = jax.lax.expand_dims(index, range(dim))
        low = before * size + index
        if math.prod(whole[: dim + 1]) > 2**32:  # the flat index needs its second word
            high = high * size + jax.lax.mulhi(before, size) + (low < index).astype(jnp.uint32)
    high |= low & 0  # on CPUs, threefry fails under a vmap of the low word alone
    # The key's words are not broadcast: the hash is a loop on CPUs, which would carry them in full.
    words = words.reshape(*key.shape, *[1] * len(shape), 2) if key.ndim else words
    high, low = (jnp.broadcast_to(x, (*key.shape, *shape)) for x in (high, low))
    first, second = threefry2x32_p.bind(words[..., 0], words[..., 1], high, low)
    if name_of(equation) == "random_split":
        return jax.random.wrap_key_data(jnp.stack([first, second], -1), impl="threefry2x32")
    dtype = equation.outvars[0].aval.dtype
    if dtype.itemsize == 8:
        return first.astype(dtype) << 32 | second.astype(dtype)
    return (first ^ second).astype(dtype)
