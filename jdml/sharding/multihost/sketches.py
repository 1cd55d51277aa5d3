"""Summarizes an array in a few numbers, which tell other values from the same ones rounded anew.

A checksum cannot: another device, version of JAX or dtype changes the last bits of the same seeded
initialization. A *sketch* has the array's norm, its sum, and its products with fixed arrays of
signs. Two sketches differ by about the same fraction as their arrays (Alon et al., "The space
complexity of approximating the frequency moments", 1996). They depend neither on the sharding nor
on padding with zeros. Elements that are not finite count as 0.
"""

import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml.runtime.messages import all_gather
from jdml.sharding.multihost.arrays import is_global, is_key

ROUNDING = 1e-4
"""Arrays whose relative distance is below this count as equal in every dtype."""

_NUM_PRODUCTS = 8
_PERIOD = 4093  # the signs of a dim repeat after this many indices
_BLOCK = 2**17  # elements that are converted to float64 at a time
_LONGEST_ROW = 8192  # For longer rows or a matmul, BLAS uses threads, which spin on a busy host.


class Sketch(NamedTuple):
    """The summary of one array. It is stored in JSON as a list, and read by ``Sketch(*fields)``.

    Attributes:
      shape: The array's shape.
      eps: The relative precision of its dtype; 0 for integers.
      norm, total, products: Its Euclidean norm, its sum, and its products with the signs.
    """

    shape: list[int]
    eps: float
    norm: float
    total: float
    products: list[float]

    def differs_from(self, other: Sketch, tolerance: float | None = None) -> bool:
        """Checks for a relative distance above ``tolerance``; by default that of rounding."""
        if tolerance is None:
            tolerance = max(ROUNDING, self.eps, other.eps)
        if self.shape == other.shape:
            first, second = ([x.norm, *x.products] for x in (self, other))
        else:  # the elements may be rearranged, as for another number of pipeline stages
            first, second = ([x.norm, x.total] for x in (self, other))
        return math.dist(first, second) > tolerance * math.hypot(*first)


def sketch_arrays(arrays: Mapping[str, Any]) -> dict[str, Sketch]:
    """Returns the sketch of each array. If any is global, all processes must call this."""
    arrays = {name: jax.random.key_data(x) if is_key(x) else x for name, x in arrays.items()}
    sums = {name: _sum_local_shards(x).tolist() for name, x in arrays.items()}
    if shared := {name: sums[name] for name, x in arrays.items() if is_global(x)}:
        by_process = all_gather(shared, "summarizing weights")
        sums |= {name: np.sum([x[name] for x in by_process], axis=0).tolist() for name in shared}
    sketches = {}
    for name, x in arrays.items():
        squares, total, *products = sums[name]
        sketches[name] = Sketch(list(x.shape), eps_of(x.dtype), math.sqrt(squares), total, products)
    return sketches


def eps_of(dtype: Any) -> float:
    """Returns the relative precision of a dtype; 0 for integers."""
    return float(jnp.finfo(dtype).eps) if jnp.issubdtype(dtype, jnp.inexact) else 0.0


def _sum_local_shards(x: Any) -> np.ndarray:
    """Returns this process's terms of the sum of squares, the sum and the products."""
    if not isinstance(x, jax.Array):
        return _sum_block(np.atleast_1d(x), [0] * max(np.ndim(x), 1))
    sums = np.zeros(2 + _NUM_PRODUCTS)
    for shard in x.addressable_shards:
        if shard.replica_id == 0:
            # JAX caches the host copy on the array object, so use a temporary view of the buffer.
            data = shard.data
            view = jax.make_array_from_single_device_arrays(data.shape, data.sharding, [data])
            starts = [index.start or 0 for index in shard.index] or [0]
            sums += _sum_block(np.atleast_1d(view), starts)
    return sums


def _sum_block(values: np.ndarray, starts: Sequence[int]) -> np.ndarray:
    """Returns the terms of a block, whose first element has the index ``starts`` in its array."""
    has_long_rows = values.shape[-1] > _LONGEST_ROW
    if has_long_rows or values.size > _BLOCK:
        dim = values.ndim - 1 if has_long_rows else int(np.argmax(np.greater(values.shape, 1)))
        first, second = np.array_split(values, 2, dim)
        later = [*starts[:dim], starts[dim] + first.shape[dim], *starts[dim + 1 :]]
        return _sum_block(first, starts) + _sum_block(second, later)
    if np.iscomplexobj(values):
        values = values.real + values.imag
    values = values.astype(np.float64)
    if not np.isfinite(squares := _sum_squares(values)):
        # The square of a float64 mask, such as finfo.min, overflows too.
        values[~(np.abs(values) < 1e100)] = 0
        squares = _sum_squares(values)
    # The sign of an element is the product of one sign for each of its indices.
    *leading, last = map(_get_signs, range(values.ndim), starts, values.shape)
    products = np.vecdot(values[..., None, :], last)
    for signs in reversed(leading):
        products = (products * signs.T).sum(axis=-2)
    return np.array([squares, values.sum(), *products])


def _sum_squares(values: np.ndarray) -> float:
    with np.errstate(over="ignore"):
        return float(np.vecdot(values, values).sum())


@functools.lru_cache(maxsize=16)
def _get_signs(dim: int, start: int, size: int) -> np.ndarray:
    """Returns the signs for a range of a dim's indices, as ``[_NUM_PRODUCTS, size]``."""
    return np.ascontiguousarray(_signs(dim)[np.arange(start, start + size) % _PERIOD].T)


@functools.cache
def _signs(dim: int) -> np.ndarray:
    # Sketches are stored, and NumPy never changes the stream of a RandomState.
    return np.sign(np.random.RandomState(dim).random_sample((_PERIOD, _NUM_PRODUCTS)) - 0.5)
