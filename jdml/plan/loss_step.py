"""The operations, bytes and memory of one chip in a step of any loss.

The weights lie as :func:`jdml.sharding.infer_specs` puts them. FSDP gathers each twice and reduces
its gradient once. The backward pass takes twice the products of the forward pass, and those of the
recomputed blocks once more. ``activations`` says what it keeps.
"""

import dataclasses
import functools
import math
from collections.abc import Iterable, Sequence

from jdml.plan.activations import Activations, Blocks
from jdml.plan.algorithm import Algorithm
from jdml.plan.exchange import Transfer, all_gathered, all_reduced
from jdml.plan.layout import Layout
from jdml.plan.memory import Memory
from jdml.sharding.auto.choose import Choice
from jdml.sharding.auto.placement import Placement
from jdml.sharding.auto.positions import Positions
from jdml.sharding.auto.traffic import shares_of
from jdml.sharding.fit import axes_of
from jdml.sharding.kernel_exchange import HeadShares
from jdml.tracing.graph import Array, Graph, Product, Scope


@dataclasses.dataclass(frozen=True)
class LossStep:
    """The costs of one chip; ``positions`` is None unless ``seq`` splits those of the graph."""

    graph: Graph
    blocks: Blocks
    choice: Choice
    layout: Layout
    accumulate: int
    is_trained: Sequence[bool]
    positions: Positions | None
    _: dataclasses.KW_ONLY
    forward_passes: int = 1
    whole_batch_bytes: int = 0

    @property
    def num_passes(self) -> int:
        """The number of micro-batches, of accumulation and of a pipeline together."""
        return self.accumulate * self.layout.micro_batches

    def flops(self, fraction: float) -> float:
        return self._passes(fraction) * self._own_flops(self.graph.products)

    def moved_bytes(self, fraction: float) -> float:
        """All passes write and read the arrays of each product; the update is that of Adam."""
        products = sum(
            self._share_of_work(one.result) * one.repeats * self._bytes(one.arrays)
            for one in self.graph.products
        )
        passes = self._passes(fraction) * self.num_passes
        return 2 * passes * products + 7 * self._weight_bytes()

    def transfers(self, algorithm: Algorithm, fraction: float) -> tuple[Transfer, ...]:
        layout, turns = self.layout, self.num_passes
        sharded, stored = self._weight_bytes(only="fsdp"), self._weight_bytes()
        weights = (self.forward_passes + 2) * all_gathered(layout.fsdp, sharded) + all_reduced(
            layout.fsdp, stored - sharded
        )
        activations = num_sums = 0.0
        for one in self.choice.exchanges:
            sent = all_reduced if one.is_sum else all_gathered
            repeats = one.repeats * self._share_of_work(one.array)
            activations += repeats * sent(layout.model, self._bytes([one.array]))
            num_sums += repeats
        updates = algorithm.sent_bytes(layout.data, [int(stored) // 4])
        transfers = (
            Transfer("weights", "fsdp", turns * weights, True, 3 * turns * len(self.graph.weights)),
            Transfer("activations", "model", turns * activations, False, turns * num_sums),
            *self._over_positions(fraction),
            Transfer(algorithm.name, "data", updates, False, 1 / algorithm.every),
        )
        return tuple(one for one in transfers if one.sent_bytes > 0)

    def memory(self, optimizer_copies: float, fraction: float) -> Memory:
        stored, recomputed = self.activations.kept(fraction)
        return Memory(
            parameters=int(self._weight_bytes()),
            gradients=int(self._trained_bytes) * (2 if self.accumulate > 1 else 1),  # and their sum
            optimiser=int(optimizer_copies * self._trained_bytes),
            activations=int(stored),
            temporaries=int(recomputed + self._passing_bytes),
        )

    @functools.cached_property
    def activations(self) -> Activations:
        return Activations(
            self.graph, self.blocks, self.choice, self.layout, self.num_passes, self.positions
        )

    def _share_of_work(self, array: Array) -> float:
        """How much a stage computes of the operation with this array; all without stages."""
        return 1.0

    def _share_of_weight(self, number: int) -> float:
        """How much a stage holds of a weight; all without stages."""
        return 1.0

    def _passes(self, fraction: float) -> float:
        """The work on a micro-batch, in forward passes."""
        return self.forward_passes + 2 + self._recomputed_share(fraction)

    def _recomputed_share(self, fraction: float) -> float:
        again = _recomputed_flops(self.graph.scope) + self.blocks.flops(fraction)
        return again / max(self.choice.flops, 1)

    def _own_flops(self, products: Iterable[Product]) -> float:
        """A chip's operations for these products, in the forward pass."""
        layout, total = self.layout, 0.0
        for one in products:
            flops = one.flops * self._share_of_work(one.result) / layout.samples
            if any("model" in self.choice.roles(array) for array in one.arrays):
                flops /= layout.model
            if self.positions and self.positions.divides(one):
                shares = self._head_shares.get(one.result)
                flops *= (shares.padding if shares else 1) / layout.seq
            total += flops
        return total

    @functools.cached_property
    def _head_shares(self) -> dict[Array, HeadShares]:
        """How ``seq`` shares out each call of attention's kernel, by its result."""
        assert self.positions is not None
        placement = Placement(self.graph, self.choice.specs, self.layout.sizes, ("data", "fsdp"))
        kernels = self.positions.kernels.items()
        return {result: shares_of(node, placement, self.accumulate) for result, node in kernels}

    def _over_positions(self, fraction: float) -> list[Transfer]:
        """Attention sends its four arrays, their gradients, and its output a second time.

        The backward pass also asks for the other three again, but XLA merges those exchanges.
        """
        if self.positions is None:
            return []
        parts, exchanged, summed, calls = self.layout.seq, 0.0, 0.0, 0
        for one in filter(self.positions.divides, self.graph.products):
            if shares := self._head_shares.get(one.result):
                query, key = map(self.activations.shard_bytes, one.operands.values())
                exchanged += one.repeats * shares.padding * 2 * (query + shares.copies * key)
                calls += one.repeats
            elif self.positions.dim_in(one.result, one) is None:  # as for a strip of queries
                whole = parts if self.positions.marked(one.result) else 1
                summed += one.repeats * whole * self._bytes([one.result])
        passes = self.accumulate * (9 / 4 + self._recomputed_share(fraction))
        exchanged *= passes * (1 - 1 / parts)
        summed = all_reduced(parts, passes * summed + self.accumulate * self._trained_bytes)
        return [
            Transfer(
                "positions for heads", "seq", exchanged, False, 2 * passes * calls, "all-to-all"
            ),
            Transfer("sums over the positions", "seq", summed, False, self.accumulate),
        ]

    @functools.cached_property
    def _passing_bytes(self) -> float:
        """The batch; and the largest array of a product, such as the logits, has a gradient."""
        sizes = (self._bytes([x]) for one in self.graph.products for x in one.arrays)
        batch = sum(x.num_bytes for x in self.graph.batch) + self.whole_batch_bytes
        return max(sizes, default=0) + batch / self.layout.samples

    def _bytes(self, arrays: Iterable[Array]) -> float:
        return sum(map(self.activations.shard_bytes, arrays))

    @functools.cached_property
    def _trained_bytes(self) -> float:
        return sum(x for (x, _), flag in zip(self._shards, self.is_trained, strict=True) if flag)

    def _weight_bytes(self, only: str | None = None) -> float:
        """Bytes of a chip's shards of all weights, or of those that an axis shards."""
        return sum(size for size, axes in self._shards if only is None or only in axes)

    @functools.cached_property
    def _shards(self) -> list[tuple[float, list[str]]]:
        """For each weight, the bytes of a chip's shard, and the axes that shard it."""
        shards = []
        for number, spec in enumerate(self.choice.specs):
            axes = [axis for entry in spec for axis in axes_of(entry)]
            held = self.graph.weights[number].num_bytes * self._share_of_weight(number)
            shards.append((held / math.prod(self.layout.sizes[axis] for axis in axes), axes))
        return shards


def _recomputed_flops(scope: Scope, is_inside: bool = False) -> int:
    is_inside |= scope.is_recomputed
    flops = sum(one.flops for one in scope.products.values()) if is_inside else 0
    return flops + sum(_recomputed_flops(one, is_inside) for one in scope.inner.values())
