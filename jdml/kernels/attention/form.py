"""Base class of the three algorithms for attention over sharded sequences.

Ring attention, Ulysses and attention with gathered keys each implement a forward and a backward
pass on one device's shard of the sequence. ``context_parallel.py`` combines the two passes into a
``custom_vjp``. K is the number of shards. The *labels* of a token are its position in the text and
its segment id, from which masks are computed.
"""

import abc
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec as P

from jdml.kernels.attention.blocks import Saved, Scores, block_size, grouped, slope
from jdml.kernels.attention.mask import Labels, Limits, Mask
from jdml.kernels.attention.order import Order, positions

KEPT = "attention"
"""Name, for ``jax.checkpoint_policies.save_only_these_names``, of the output and the log-sum-exp of
the scores. If they are saved, ``jax.checkpoint`` does not repeat the forward pass of attention and
its communication."""


Arrays = tuple[jax.Array, jax.Array, jax.Array]
"""Queries, keys and values, or their gradients."""


class Residuals(NamedTuple):
    """The results of the forward pass that are stored for the backward pass.

    ``query``: [batch, heads, seq, head_dim] and ``log_sum``: float32 [batch, heads, seq]; their
    heads and positions depend on the algorithm. ``key``, ``value``: [batch, kv_heads, seq / K,
    head_dim] and ``output``: [batch, heads, seq / K, head_dim], for the positions of this device.
    """

    query: jax.Array
    key: jax.Array
    value: jax.Array
    output: jax.Array
    log_sum: jax.Array


@dataclass(frozen=True)
class ShardedAttention(abc.ABC):
    """An algorithm for attention over a sharded sequence; it runs where the mesh axis is manual.

    Attributes:
      axis: mesh axis (or axes) over which the sequence is sharded.
      axis_size: K, its size.
      causal: whether a query attends only to its own and earlier positions.
      order: the assignment of positions to devices; see ``order.py``.
      block: largest number of positions in a tile of scores.
      softcap: scores become ``softcap · tanh(score / softcap)``; None does not change them.
    """

    axis: str | tuple[str, ...]
    axis_size: int
    causal: bool
    order: Order
    block: int
    softcap: float | None = None

    @abc.abstractmethod
    def forward(
        self, query: jax.Array, key: jax.Array, value: jax.Array, limits: Limits
    ) -> Residuals:
        """The forward pass.

        Args:
          query: [batch, heads, seq / K, head_dim], for the positions of this device.
          key, value: [batch, kv_heads, seq / K, head_dim]; ``kv_heads`` divides ``heads``.
          limits: segment ids and sliding window, for all positions.
        """

    @abc.abstractmethod
    def backward(self, kept: Residuals, gradient: jax.Array, limits: Limits) -> Arrays:
        """The backward pass: gradients of this device's query, key and value."""

    def for_backward(self, kept: Residuals, gradient: jax.Array) -> Any:
        """Collects the per-query inputs of the backward pass, given the output's ``gradient``."""
        arrays = (kept.query, kept.output, kept.log_sum, gradient)
        query, output, log_sum, gradient = (grouped(x, kept.key.shape[1]) for x in arrays)
        return Saved(query, gradient, log_sum, slope(output, gradient))

    def kept_specs(self, spec: Any) -> Residuals:
        """Returns the residuals' specs, given the spec of queries [batch, heads, seq, head_dim]."""
        of_log_sum: Any = P(*spec[:3])
        return Residuals(spec, spec, spec, spec, of_log_sum)

    def check(self, heads: int, length: int) -> None:
        """Raises ``ValueError`` if this algorithm does not support these sizes.

        Args:
          heads: number of query heads of a device.
          length: number of positions of a device, equal on all devices.
        """
        self.block_of(length)

    @property
    def num_chunks(self) -> int:
        """The number of chunks of consecutive positions on a device."""
        return 2 if self.order == "zigzag" and self.axis_size > 1 else 1

    def block_of(self, length: int) -> int:
        """The tile size for ``length`` positions per device."""
        return block_size(length // self.num_chunks, self.block)

    def labels(self, length: int, limits: Limits) -> Labels:
        """Labels of all positions, in device order; a device holds ``length`` positions."""
        places = positions(length * self.axis_size, self.axis_size, self.order)
        return Labels(places[None], limits.segments)

    def labels_of(self, device: Any, length: int, limits: Limits) -> Labels:
        """Labels of the positions of one device."""
        return self.labels(length, limits).part(device * length, length)

    def scores(
        self, length: int, queries: Labels, keys: Labels, limits: Limits, causal: bool
    ) -> Scores:
        """The ``Scores`` for these positions; a device holds ``length`` positions."""
        mask = Mask(queries, keys, causal, limits.window)
        return Scores(self.block_of(length), mask, self.softcap)
