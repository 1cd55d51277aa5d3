"""The operations, bytes and memory of one chip in a step of any loss.

The weights lie as :func:`jdml.sharding.infer_specs` puts them. FSDP gathers each twice and reduces
its gradient once. The backward pass takes twice the products of the forward pass, and those of the
recomputed blocks once more. ``activations`` says what it keeps.
"""

import dataclasses
import functools
from collections.abc import Iterable, Sequence

from jdml.plan.algorithm import Algorithm
from jdml.plan.exchange import Transfer, all_gathered, all_reduced
from jdml.plan.layout import Layout
from jdml.plan.memory import Memory
from jdml.plan.traced.activations import Activations, RecomputableBlocks
from jdml.plan.traced.merged import MergedOperations
from jdml.plan.traced.ragged import RaggedOverhead, overhead_of
from jdml.sharding.auto.choose import Choice
from jdml.sharding.auto.positions import Positions
from jdml.sharding.kernel_exchange import HeadShares
from jdml.tracing.graph import Array, Graph, Product


@dataclasses.dataclass(frozen=True)
class LossStep:
    """The costs of one chip; ``positions`` is None unless ``seq`` splits those of the graph."""

    graph: Graph
    blocks: RecomputableBlocks
    choice: Choice
    merged: MergedOperations
    positions: Positions | None
    layout: Layout
    accumulate: int
    is_trained: Sequence[bool]
    _: dataclasses.KW_ONLY
    activations: Activations
    forward_passes: int = 1
    whole_batch_bytes: int = 0
    on_tpus: bool = False

    @property
    def num_passes(self) -> int:
        """The number of micro-batches, of accumulation and of a pipeline together."""
        return self.accumulate * self.layout.micro_batches

    def flops(self, fraction: float) -> float:
        return self._passes(fraction) * self._own_flops(self.merged.products)

    def moved_bytes(self, fraction: float) -> float:
        """All passes write and read the arrays of each product; the update is that of Adam."""
        products = sum(
            self._share_of_work(one.result) * one.repeats * self._bytes(one.arrays)
            for one in self.merged.products
        )
        passes = self._passes(fraction) * self.num_passes
        return 2 * passes * products + 7 * self._weight_bytes

    def transfers(self, algorithm: Algorithm, fraction: float) -> tuple[Transfer, ...]:
        layout, turns = self.layout, self.num_passes
        sharded, stored = sum(size for size, by_fsdp in self._shards if by_fsdp), self._weight_bytes
        weights = (self.forward_passes + 2) * all_gathered(layout.fsdp, sharded) + all_reduced(
            layout.fsdp, stored - sharded
        )
        activations = num_sums = 0.0
        for one in self.merged.exchanges:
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
        return dataclasses.replace(
            self.state_memory(optimizer_copies),
            activations=int(stored),
            temporaries=int(recomputed + self._passing_bytes),
        )

    def state_memory(self, optimizer_copies: float) -> Memory:
        """The memory that does not depend on the batch."""
        return Memory(
            parameters=int(self._weight_bytes),
            gradients=int(self._trained_bytes) * (2 if self.accumulate > 1 else 1),  # and their sum
            optimiser=int(optimizer_copies * self._trained_bytes),
            activations=0,
            temporaries=0,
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
        again = self.merged.recomputed_flops + self.blocks.flops(fraction)
        return again / max(self.choice.flops, 1)

    def _own_flops(self, products: Iterable[Product]) -> float:
        """A chip's operations for these products, in the forward pass."""
        layout, total = self.layout, 0.0
        for one in products:
            flops = one.flops * self._share_of_work(one.result) / layout.samples
            flops *= self._overhead(one).factor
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
        parts = {
            "batch": self.layout.samples * self.accumulate,
            "model": self.layout.model,
            None: 1,
        }
        shares = {}
        for one in self.merged.products:
            if kernel := self.positions.kernels.get(one.result):
                query, num_leading = kernel.operands[0], len(kernel.params["axes"])
                dims = zip(query.shape, self.choice.roles(query), strict=True)
                shape = [n if n % parts[role] else n // parts[role] for n, role in dims]
                shares[one.result] = HeadShares.of(shape[:num_leading], self.layout.seq)
        return shares

    def _over_positions(self, fraction: float) -> list[Transfer]:
        """Attention sends its four arrays, their gradients, and its output a second time.

        The backward pass also asks for the other three again, but XLA merges those exchanges.
        """
        if self.positions is None:
            return []
        parts, exchanged, summed, calls = self.layout.seq, 0.0, 0.0, 0
        for one in filter(self.positions.divides, self.merged.products):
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
        sizes = (self._bytes([x]) for one in self.merged.products for x in one.arrays)
        batch = sum(x.num_bytes for x in self.graph.batch) + self.whole_batch_bytes
        padding = (self._overhead(one).temporary_bytes for one in self.merged.products)
        return max(sizes, default=0) + max(padding, default=0) + batch / self.layout.samples

    def _overhead(self, product: Product) -> RaggedOverhead:
        return overhead_of(product, self.activations, self.on_tpus)

    def _bytes(self, arrays: Iterable[Array]) -> float:
        return sum(map(self.activations.shard_bytes, arrays))

    @functools.cached_property
    def _trained_bytes(self) -> float:
        return sum(x for (x, _), flag in zip(self._shards, self.is_trained, strict=True) if flag)

    @functools.cached_property
    def _weight_bytes(self) -> float:
        return sum(size for size, _ in self._shards)

    @functools.cached_property
    def _shards(self) -> list[tuple[float, bool]]:
        """For each weight, the bytes of a chip's shard, and whether ``fsdp`` splits it."""
        fsdp, shards = self.layout.fsdp, []
        can_split = functools.cache(lambda part: bool(part.fsdp_dims(fsdp)))
        for number, part in enumerate(self.choice.weight_parts):
            held = part.num_bytes * self._share_of_weight(number)
            shards.append((held / fsdp, True) if can_split(part) else (held, False))
        return shards
