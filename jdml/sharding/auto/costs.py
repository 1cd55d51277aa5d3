"""The bytes that a device sends over the batch axes for one array of a contraction.

A contraction (a matmul, a convolution, or a look-up in a table) runs in a *working layout*, in
which each batch axis splits one of its classes. Each array moves there from its resting layout,
and its gradient moves back. For an axis of n devices, and an array of x bytes:

==================  ==================  =====================  =====================
at rest             at work             the array              its gradient
==================  ==================  =====================  =====================
split               the same class      nothing                nothing
split               another class       all-to-all, x / n      all-to-all, x / n
split               whole               all-gather, x          reduce-scatter, x
whole               split               nothing                all-gather, x
whole               whole               nothing                all-reduce, 2x
==================  ==================  =====================  =====================

Each figure is multiplied by (n - 1) / n. For a result the two columns change places, so the sum is
the same for each of a matmul's three contractions in the forward and the backward pass.
"""

import dataclasses
from collections.abc import Iterable
from typing import NamedTuple

import jax.numpy as jnp

from jdml.sharding.auto.placement import ArrayPlacement, BatchAxisLayout
from jdml.tracing.graph import GraphArray


class ReshardBytes(NamedTuple):
    """Bytes that a device sends to bring an array to a contraction, and its gradient back."""

    forward: float
    backward: float


@dataclasses.dataclass(frozen=True)
class ReshardCosts:
    """The table above for one placement.

    Attributes:
      placement: Where the arrays rest.
      on_cpus: Whether the program is for CPUs. Their compiler sends at least 4 bytes for a number,
        and has an all-reduce for each reduce-scatter.
      places_weights: Whether the weights can still be stored as their contractions want them.
      worker_axes: Batch axes that always split the samples, because their devices are workers.
      micro_batches: How often a step runs the graph before it all-reduces the gradients.
    """

    placement: ArrayPlacement
    on_cpus: bool = False
    can_place_weights: bool = False
    worker_axes: tuple[str, ...] = ()
    micro_batches: int = 1

    def compute_bytes(
        self, array: GraphArray, split: BatchAxisLayout, dividing: Iterable[str]
    ) -> ReshardBytes:
        """The bytes for an array that is ``split`` in a contraction that these axes divide."""
        placement = self.placement
        resting, parts = placement.get_default_layout(array), placement.count_shards
        size = placement.shard_bytes(array, split) * self.get_widening_factor(array)
        gathered = resting.keys() - split.keys()
        moved = {axis for axis in split if resting.get(axis, split[axis]) != split[axis]}
        if self.can_place_weights and placement.is_weight_like(array):
            moved = set()
        exchange = size * (1 - 1 / parts(moved))
        there = exchange + size * (1 - 1 / parts(gathered))
        if not jnp.issubdtype(array.dtype, jnp.inexact):  # indices have no gradient
            return ReshardBytes(there, 0)
        # Only an axis that divides the contraction leaves partial sums of the gradient.
        summed = set(dividing) - split.keys()
        scatter = size * (1 - 1 / parts(summed & gathered)) * (2 if self.on_cpus else 1)
        reduce = 2 * size / parts(gathered) * (1 - 1 / parts(summed - gathered))
        if placement.is_weight_like(array):
            reduce /= self.micro_batches
        gather = size * (parts(split.keys() - resting.keys()) - 1)
        return ReshardBytes(there, exchange + scatter + reduce + gather)

    def get_widening_factor(self, array: GraphArray) -> float:
        """The bytes on the wire for each byte of the array."""
        return max(4 / array.dtype.itemsize, 1) if self.on_cpus else 1
