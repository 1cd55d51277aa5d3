"""The operations, bytes and memory of one chip in a step of any loss.

The weights lie as :func:`jdml.sharding.infer_specs` puts them. FSDP gathers each twice and reduces
its gradient once. The backward pass takes twice the products of the forward pass, and those of the
recomputed blocks once more. ``activations`` says what it keeps.
"""

import dataclasses
import functools
from collections.abc import Iterable, Sequence

from jdml.plan.algorithm import Algorithm
from jdml.plan.exchange import Transfer, all_gather_bytes, all_reduce_bytes
from jdml.plan.layout import Layout
from jdml.plan.memory import Memory
from jdml.plan.traced.activations import ActivationMemory, RecomputableBlocks
from jdml.plan.traced.merged_operations import MergedOperations
from jdml.plan.traced.ragged import RaggedOverhead, estimate_ragged_overhead
from jdml.sharding.auto.sequence_dims import SequenceDims
from jdml.sharding.auto.weight_sharding import WeightSharding
from jdml.sharding.kernel_exchange import HeadPartition
from jdml.tracing.graph import DataflowGraph, GraphArray, MatmulOp


@dataclasses.dataclass(frozen=True)
class StepCosts:
    """The costs of one chip; ``positions`` is None unless ``seq`` splits those of the graph."""

    graph: DataflowGraph
    blocks: RecomputableBlocks
    choice: WeightSharding
    merged: MergedOperations
    positions: SequenceDims | None
    layout: Layout
    accumulate: int
    is_trained: Sequence[bool]
    _: dataclasses.KW_ONLY
    activations: ActivationMemory
    forward_passes: int = 1
    whole_batch_bytes: int = 0
    on_tpus: bool = False

    @property
    def num_micro_batches(self) -> int:
        """The number of micro-batches, of accumulation and of a pipeline together."""
        return self.accumulate * self.layout.micro_batches

    def flops(self, fraction: float) -> float:
        return self._cost_in_forward_passes(fraction) * self._count_local_flops(self.merged.matmuls)

    def memory_traffic_bytes(self, fraction: float) -> float:
        """All passes write and read the arrays of each product; the update is that of Adam."""
        products = sum(
            self._stage_work_fraction(one.result) * one.repeats * self._count_bytes(one.arrays)
            for one in self.merged.matmuls
        )
        passes = self._cost_in_forward_passes(fraction) * self.num_micro_batches
        return 2 * passes * products + 7 * self._weight_bytes

    def transfers(self, algorithm: Algorithm, fraction: float) -> tuple[Transfer, ...]:
        layout, turns = self.layout, self.num_micro_batches
        sharded, stored = sum(size for size, by_fsdp in self._shards if by_fsdp), self._weight_bytes
        weights = (self.forward_passes + 2) * all_gather_bytes(
            layout.fsdp, sharded
        ) + all_reduce_bytes(layout.fsdp, stored - sharded)
        activations = num_sums = 0.0
        for one in self.merged.exchanges:
            sent = all_reduce_bytes if one.is_sum else all_gather_bytes
            repeats = one.repeats * self._stage_work_fraction(one.array)
            activations += repeats * sent(layout.model, self._count_bytes([one.array]))
            num_sums += repeats
        updates = algorithm.sent_bytes(layout.data, [int(stored) // 4])
        transfers = (
            Transfer("weights", "fsdp", turns * weights, True, 3 * turns * len(self.graph.weights)),
            Transfer("activations", "model", turns * activations, False, turns * num_sums),
            *self._predict_sequence_traffic(fraction),
            Transfer(algorithm.name, "data", updates, False, 1 / algorithm.every),
        )
        return tuple(one for one in transfers if one.sent_bytes > 0)

    def memory(self, optimizer_copies: float, fraction: float) -> Memory:
        stored, recomputed = self.activations.estimate_bytes(fraction)
        return dataclasses.replace(
            self.state_memory(optimizer_copies),
            activations=int(stored),
            temporaries=int(recomputed + self._temporary_bytes),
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

    def _stage_work_fraction(self, array: GraphArray) -> float:
        """How much a stage computes of the operation with this array; all without stages."""
        return 1.0

    def _stage_weight_fraction(self, number: int) -> float:
        """How much a stage holds of a weight; all without stages."""
        return 1.0

    def _cost_in_forward_passes(self, fraction: float) -> float:
        """The work on a micro-batch, in forward passes."""
        return self.forward_passes + 2 + self._remat_flops_fraction(fraction)

    def _remat_flops_fraction(self, fraction: float) -> float:
        again = self.merged.recomputed_flops + self.blocks.flops(fraction)
        return again / max(self.choice.flops, 1)

    def _count_local_flops(self, matmuls: Iterable[MatmulOp]) -> float:
        """A chip's operations for these products, in the forward pass."""
        layout, total = self.layout, 0.0
        for one in matmuls:
            flops = one.flops * self._stage_work_fraction(one.result) / layout.samples
            flops *= self._ragged_overhead(one).factor
            if any("model" in self.choice.get_dim_roles(array) for array in one.arrays):
                flops /= layout.model
            if self.positions and self.positions.is_sharded(one):
                shares = self._head_splits.get(one.result)
                flops *= (shares.padding_factor if shares else 1) / layout.seq
            total += flops
        return total

    @functools.cached_property
    def _head_splits(self) -> dict[GraphArray, HeadPartition]:
        """How ``seq`` shares out each call of attention's kernel, by its result."""
        assert self.positions is not None
        parts = {
            "batch": self.layout.samples * self.accumulate,
            "model": self.layout.model,
            None: 1,
        }
        shares = {}
        for one in self.merged.matmuls:
            if kernel := self.positions.kernels.get(one.result):
                query, num_leading = kernel.operands[0], len(kernel.params["axes"])
                dims = zip(query.shape, self.choice.get_dim_roles(query), strict=True)
                shape = [n if n % parts[role] else n // parts[role] for n, role in dims]
                shares[one.result] = HeadPartition.from_shape(shape[:num_leading], self.layout.seq)
        return shares

    def _predict_sequence_traffic(self, fraction: float) -> list[Transfer]:
        """Attention sends its four arrays, their gradients, and its output a second time.

        The backward pass also asks for the other three again, but XLA merges those exchanges.
        """
        if self.positions is None:
            return []
        parts, exchanged, summed, calls = self.layout.seq, 0.0, 0.0, 0
        for one in filter(self.positions.is_sharded, self.merged.matmuls):
            if shares := self._head_splits.get(one.result):
                query, key = map(self.activations.shard_bytes, one.operands.values())
                exchanged += one.repeats * shares.padding_factor * 2 * (query + shares.copies * key)
                calls += one.repeats
            elif (
                self.positions.find_sharded_dim(one.result, one) is None
            ):  # as for a strip of queries
                whole = parts if self.positions.find_dims(one.result) else 1
                summed += one.repeats * whole * self._count_bytes([one.result])
        passes = self.accumulate * (9 / 4 + self._remat_flops_fraction(fraction))
        exchanged *= passes * (1 - 1 / parts)
        summed = all_reduce_bytes(parts, passes * summed + self.accumulate * self._trained_bytes)
        return [
            Transfer(
                "positions for heads", "seq", exchanged, False, 2 * passes * calls, "all-to-all"
            ),
            Transfer("sums over the positions", "seq", summed, False, self.accumulate),
        ]

    @functools.cached_property
    def _temporary_bytes(self) -> float:
        """The batch; and the largest array of a product, such as the logits, has a gradient."""
        sizes = (self._count_bytes([x]) for one in self.merged.matmuls for x in one.arrays)
        batch = sum(x.num_bytes for x in self.graph.batch) + self.whole_batch_bytes
        padding = (self._ragged_overhead(one).temporary_bytes for one in self.merged.matmuls)
        return max(sizes, default=0) + max(padding, default=0) + batch / self.layout.samples

    def _ragged_overhead(self, matmul: MatmulOp) -> RaggedOverhead:
        return estimate_ragged_overhead(matmul, self.activations, self.on_tpus)

    def _count_bytes(self, arrays: Iterable[GraphArray]) -> float:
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
        for number, part in enumerate(self.choice.weight_shards):
            held = part.num_bytes * self._stage_weight_fraction(number)
            shards.append((held / fsdp, True) if can_split(part) else (held, False))
        return shards
