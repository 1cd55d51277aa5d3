"""Cost model: the bytes that a device sends to reshard one operand or result of a contraction.

``partitioning`` uses it to compare ways of sharding a contraction over the batch axes. Each operand
is resharded from its default layout to the contraction's compute layout, and its gradient is
resharded back. For a mesh axis of n devices and an array of x bytes:

==============  ======================  =================  =================
default layout  compute layout          array              gradient
==============  ======================  =================  =================
sharded         sharded, same dim       nothing            nothing
sharded         sharded, different dim  all-to-all, x / n  all-to-all, x / n
sharded         replicated              all-gather, x      reduce-scatter, x
replicated      sharded                 nothing            all-gather, x
replicated      replicated              nothing            all-reduce, 2x
==============  ======================  =================  =================

Each figure is multiplied by (n - 1) / n. For a result, the last two columns are swapped. The total
is therefore the same for a forward matmul and for each of its two backward matmuls.
"""

import dataclasses
from collections.abc import Iterable
from typing import NamedTuple

import jax.numpy as jnp

from jdml.compiler.analysis.graph import GraphArray
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement, BatchAxisLayout


class ReshardBytes(NamedTuple):
    """Bytes that a device sends to reshard an array (forward) and its gradient (backward)."""

    forward: float
    backward: float


@dataclasses.dataclass(frozen=True)
class ReshardCosts:
    """The cost model of the module docstring, for the arrays of one graph.

    Attributes:
      placement: The default layouts of the arrays.
      on_cpus: Whether the program runs on CPUs. The CPU compiler sends at least 4 bytes per
        element, and implements a reduce-scatter as an all-reduce.
      can_place_weights: Whether the weight specs are still being chosen. If so, sharding a weight
        along a different dim is free.
      worker_axes: Mesh axes that must always shard the batch dimension, because each position on
        them is a worker that computes a separate gradient.
      micro_batches: The number of times that a step runs the graph per gradient all-reduce.
    """

    placement: ArrayPlacement
    on_cpus: bool = False
    can_place_weights: bool = False
    worker_axes: tuple[str, ...] = ()
    micro_batches: int = 1

    def compute_bytes(
        self, array: GraphArray, split: BatchAxisLayout, dividing: Iterable[str]
    ) -> ReshardBytes:
        """Returns the bytes sent to reshard ``array`` for a contraction, and its gradient back.

        Args:
          array: An operand or the result of the contraction.
          split: The compute layout of ``array``: the dimension that each mesh axis shards.
          dividing: All batch axes over which the contraction is partitioned, including axes over
            which ``array`` is replicated.
        """
        placement = self.placement
        default, num_shards = placement.get_default_layout(array), placement.count_shards
        size = placement.shard_bytes(array, split) * self.get_widening_factor(array)
        # Both layouts map mesh axes to dims. An axis is gathered if only the default layout uses
        # it, and resharded if the two layouts use it for different dims.
        gathered = default.keys() - split.keys()
        resharded = {axis for axis in split if default.get(axis, split[axis]) != split[axis]}
        if self.can_place_weights and placement.is_weight_like(array):
            resharded = set()
        all_to_all = size * (1 - 1 / num_shards(resharded))
        forward = all_to_all + size * (1 - 1 / num_shards(gathered))
        if not jnp.issubdtype(array.dtype, jnp.inexact):  # indices have no gradient
            return ReshardBytes(forward, 0)
        # The gradient only needs a reduction over the axes that partition the contraction.
        summed = set(dividing) - split.keys()
        reduce_scatter = size * (1 - 1 / num_shards(summed & gathered)) * (2 if self.on_cpus else 1)
        all_reduce = 2 * size / num_shards(gathered) * (1 - 1 / num_shards(summed - gathered))
        if placement.is_weight_like(array):
            all_reduce /= self.micro_batches
        all_gather = size * (num_shards(split.keys() - default.keys()) - 1)
        return ReshardBytes(forward, all_to_all + reduce_scatter + all_reduce + all_gather)

    def get_widening_factor(self, array: GraphArray) -> float:
        """Returns the bytes sent per byte of ``array``; above 1 for narrow dtypes on CPUs."""
        return max(4 / array.dtype.itemsize, 1) if self.on_cpus else 1
