"""Attention masks: causal, sliding window, and segments (documents in one sequence).

A mask is computed for one tile of queries and one tile of keys at a time, from the position and
segment id of each token. Every device has these for the whole sequence, 4 bytes each, so masks
need no further communication.
"""

import functools
import operator
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp


class Limits(NamedTuple):
    """The segment mask and the sliding window, which are both optional.

    ``segments``: int32 [batch, seq], for all positions in the order in which the devices hold them;
    a query only attends to keys with the same id. ``window``: int32 scalar; a query attends to
    itself and the ``window - 1`` positions before it.
    """

    segments: jax.Array | None = None
    window: jax.Array | None = None


class Labels(NamedTuple):
    """The per-token data from which masks are computed.

    Attributes:
      place: int32 [1, tokens], positions in the text. None means that the tokens are consecutive,
        so that no array of positions has to stay in memory.
      segment: int32 [batch, tokens], segment ids, or None.
    """

    place: jax.Array | None
    segment: jax.Array | None

    def part(self, start: Any, size: int) -> Labels:
        """The labels of ``size`` tokens from ``start`` on."""
        return jax.tree.map(lambda x: jax.lax.dynamic_slice_in_dim(x, start, size, 1), self)


@dataclass(frozen=True)
class Mask:
    """The mask for some queries and keys.

    Attributes:
      queries, keys: their labels.
      causal: whether to mask keys after the query.
      window: as in ``Limits``.
    """

    queries: Labels
    keys: Labels
    causal: bool
    window: Any = None

    def block(self, queries: Any, keys: Any, size: int) -> jax.Array | None:
        """The mask of two tiles, bool [batch or 1, 1, 1, size, size]; None if all are visible.

        ``queries`` and ``keys`` are the start positions of the tiles.
        """
        q, k = self.queries.part(queries, size), self.keys.part(keys, size)
        in_order = jnp.arange(size)[None]
        query_pos = queries + in_order if q.place is None else q.place
        key_pos = keys + in_order if k.place is None else k.place
        distance = query_pos[:, :, None] - key_pos[:, None, :]
        tests = [distance >= 0] if self.causal else []
        if self.window is not None:
            tests.append(distance < self.window)
        if q.segment is not None and k.segment is not None:
            tests.append(q.segment[:, :, None] == k.segment[:, None, :])
        return functools.reduce(operator.and_, tests)[:, None, None] if tests else None


def check_segments(segment_ids: Any, shape: tuple[int, ...]) -> None:
    """Raises ``ValueError`` unless the segment ids are integers of this shape, [batch, seq]."""
    if segment_ids.shape != shape or not jnp.issubdtype(segment_ids.dtype, jnp.integer):
        raise ValueError(
            f"segment_ids: expected integers {list(shape)}, one for each position, got "
            f"{segment_ids.dtype} {list(segment_ids.shape)}"
        )
