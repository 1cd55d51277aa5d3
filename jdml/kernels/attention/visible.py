"""Attention masks for unsharded sequences, evaluated one tile at a time.

A ``Band`` describes causal and sliding-window masks statically, and ``Masks`` holds the masks that
are arrays. ``visible`` combines both for a range of queries and a range of keys. Every mask array
broadcasts to the scores, [*batch, kv_heads, group, queries, keys].
"""

import functools
import operator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp


class Band(NamedTuple):
    """A query sees ``before`` positions before its own and ``after`` after it; None means all.

    Causal attention is ``Band(after=0)``. Queries and keys both count their positions from 0.
    """

    before: int | None = None
    after: int | None = None

    def visible_share(self, length: int) -> float:
        """Returns the share of a square of scores that lies inside the band."""
        widths = [1 if side is None else min(side / length, 1) for side in self]
        return sum(width - width**2 / 2 for width in widths)


class Masks(NamedTuple):
    """The masks that are arrays; None for no such mask.

    Attributes:
      pairs: bool, True where a query sees a key.
      keys: bool [*batch, 1, 1, 1, keys], False for padding.
      segments: int32 [*batch, 1, 1, queries, 1]. A query sees the keys whose position has the same
        segment id, so there are as many keys as queries.
    """

    pairs: jax.Array | None = None
    keys: jax.Array | None = None
    segments: jax.Array | None = None


class Span(NamedTuple):
    """A range of ``size`` positions; ``start`` may be traced."""

    start: Any
    size: int

    def of(self, x: jax.Array, dim: int) -> jax.Array:
        """Slices this range from ``x`` along ``dim``, unless ``x`` is broadcast along it."""
        if x.shape[dim] in (1, self.size):
            return x
        return jax.lax.dynamic_slice_in_dim(x, self.start, self.size, dim % x.ndim)


def visible(band: Band, masks: Masks, queries: Span, keys: Span) -> jax.Array | None:
    """The mask of these queries and keys; None if all of them are visible."""
    tests = [keys.of(queries.of(x, -2), -1) for x in (masks.pairs, masks.keys) if x is not None]
    if masks.segments is not None:
        of_keys = keys.of(masks.segments, -2).swapaxes(-1, -2)
        tests.append(queries.of(masks.segments, -2) == of_keys)
    rows, columns = (span.start + jnp.arange(span.size) for span in (queries, keys))
    if band.before is not None:
        tests.append(columns >= rows[:, None] - band.before)
    if band.after is not None:
        tests.append(columns <= rows[:, None] + band.after)
    return functools.reduce(operator.and_, tests) if tests else None


def padded(x: jax.Array, size: int, dim: int = -2) -> jax.Array:
    """Pads ``x`` with zeros to ``size`` along ``dim``."""
    widths = [(0, 0)] * x.ndim
    widths[dim] = (0, size - x.shape[dim])
    return x if x.shape[dim] == size else jnp.pad(x, widths)


def padded_mask(x: jax.Array, num_queries: int, num_keys: int) -> jax.Array:
    """Pads a mask or bias with zeros to these sizes, along the dims that are not broadcast."""
    for dim, size in ((-2, num_queries), (-1, num_keys)):
        x = x if x.shape[dim] == 1 else padded(x, size, dim)
    return x
