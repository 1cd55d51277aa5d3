"""Estimates the activation memory of a traced loss at each level of rematerialization.

A block can get a checkpoint whose policy keeps only some of its residuals.

For example, take 4 layers with 100 MB of residuals and a 10 MB input each. At fraction 0.5, a chip
stores 2 × 100 + 2 × 10 MB, and needs 100 MB more while it recomputes a layer. The workspace of
unknown primitives is not counted; ``unknown_memory`` detects them.

``RecomputableBlocks`` is independent of the mesh. ``ActivationMemory`` converts it to per-chip
bytes for one layout. Most residuals are activations; the others are weights that were cast or
gathered. A residual in a scan is saved once per iteration, which its ``copies`` count.
"""

import collections
import dataclasses
import functools
import math
from collections.abc import Hashable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray
from jdml.compiler.analysis.residuals import Residual, num_bytes
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.traced.blocks import GroupCheckpoints, RecomputableBlocks
from jdml.compiler.costs.traced.mixtures import LossMixtures
from jdml.compiler.gradient_passes.auto_sharding.positions.dims import Positions
from jdml.compiler.gradient_passes.auto_sharding.positions.exchanges import Exchange, list_exchanges
from jdml.compiler.gradient_passes.auto_sharding.residual_stream import ResidualStreams
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import WeightSharding
from jdml.compiler.loss_passes.remat import RematGroup, RematPolicy
from jdml.tracing.walk import get_dtype, get_shape

_PASSES_IF_STACKED = 4
"""Memory passes over a scan's residual: a read and a write each to stack and to unstack it."""

_PASSES_IF_RECOMPUTED = 2
"""Memory passes over a recomputed elementwise result: one more write and one more read."""


class ActivationBytes(NamedTuple):
    """Per-chip bytes: saved by the forward pass, and live while the largest block is recomputed."""

    stored_bytes: float
    recomputed_bytes: float


@dataclasses.dataclass(frozen=True, eq=False)
class ActivationMemory:
    """The per-chip activation memory of a loss on one layout.

    Attributes:
      sharding: Each dim's role (``"batch"``, ``"model"``, none), and the global forward ``flops``.
      positions: The dims that jdml shards over ``seq``, or None.
      sharded_experts: The mixtures of the loss, or None without expert parallelism.
    """

    graph: DataflowGraph
    blocks: RecomputableBlocks
    sharding: WeightSharding
    layout: Layout
    num_micro_batches: int
    positions: Positions | None
    sharded_experts: LossMixtures | None
    # The bytes of one copy of each residual. Models that differ only in remat policies share it.
    _residual_bytes: dict[Hashable, float] = dataclasses.field(default_factory=dict, kw_only=True)

    @property
    def num_batch_splits(self) -> int:
        """The factor by which a chip's micro-batch is smaller than the global batch."""
        return self.layout.num_batch_shards * self.num_micro_batches

    @functools.cached_property
    def batch_padding(self) -> float:
        """The ratio of a chip's examples to its share; above 1 if its shards are padded."""
        largest = max(self.graph.batch, key=lambda array: array.size, default=None)
        dims = filter(self.graph.get_example_layout, largest.dims if largest else ())
        size = next((self.graph.sizes[dim] for dim in dims), self.num_batch_splits)
        return math.ceil(size / self.num_batch_splits) * self.num_batch_splits / max(size, 1)

    @functools.cached_property
    def exchanges(self) -> list[Exchange]:
        """What the forward pass exchanges over ``seq``."""
        return list_exchanges(self.positions, self.num_batch_splits) if self.positions else []

    def with_policies_of(self, blocks: RecomputableBlocks) -> ActivationMemory:
        """Returns the model for the same blocks with other policies. It shares their sizes."""
        variant = dataclasses.replace(self, blocks=blocks)
        for name in (
            "exchanges",
            "_bytes_without_remat",
            "_bytes_by_group",
            "_kept_bytes_by_group",
        ):
            vars(variant)[name] = getattr(self, name)  # where a cached property keeps its value
        return variant

    def estimate_bytes(self, remat_fraction: float) -> ActivationBytes:
        """Returns a chip's bytes if this fraction of the blocks is recomputed."""
        if remat_fraction not in self._estimates:
            self._estimates[remat_fraction] = self._estimate_bytes(remat_fraction)
        return self._estimates[remat_fraction]

    @functools.cached_property
    def _estimates(self) -> dict[float, ActivationBytes]:
        """The results so far. Unlike a field, they do not pass to a copy with other blocks."""
        return {}

    def _estimate_bytes(self, remat_fraction: float) -> ActivationBytes:
        # Start with all residuals. Each checkpoint drops its blocks' residuals, and stores their
        # inputs instead, plus the results that its policy keeps.
        stored_bytes = self._bytes_without_remat
        recomputed_bytes = self._count_bytes(self.blocks.user_remat_residuals)
        # Count each checkpoint input once. Blocks may share one, such as an encoder's output.
        bytes_by_input: dict[Any, float] = {}
        for checkpoints in self.blocks.list_checkpoints(remat_fraction):
            group = checkpoints.group
            residual_bytes, largest_block_bytes = self._bytes_by_group[group]
            stored_bytes -= checkpoints.checkpointed_fraction * residual_bytes
            stored_bytes += self._count_kept_bytes(checkpoints)
            recomputed_bytes = max(recomputed_bytes, largest_block_bytes)
            for block in group.blocks:
                num_checkpoints = checkpoints.checkpointed_fraction * block.num_runs
                for saved in block.inputs:
                    bytes_by_input[saved.variable] = num_checkpoints * self._count_bytes([saved])
        stored_bytes += self.count_split_scan_bytes(remat_fraction)
        return ActivationBytes(stored_bytes + sum(bytes_by_input.values()), recomputed_bytes)

    def count_split_scan_bytes(self, remat_fraction: float) -> float:
        """Returns the bytes of the weights that a partly recomputed scan copies as it is split."""
        checkpoints = self.blocks.list_checkpoints(remat_fraction)
        split_scans = (x.group for x in checkpoints if x.splits_scan)
        return sum(map(self._count_copied_weight_bytes, split_scans))

    @functools.cached_property
    def head_bytes(self) -> float:
        """The temporary bytes of the logits, before any weight has a gradient."""
        logits = self.blocks.logits
        return logits.temporary_copies * self.shard_bytes(logits.matmul.result) if logits else 0

    @functools.cached_property
    def max_bytes_saved_by_chunks(self) -> float:
        """A bound that takes no trace of the chunked loss: all bytes outside of the blocks."""
        if self.blocks.has_huge_results:
            return math.inf
        bytes_in_blocks = sum(total_bytes for total_bytes, _ in self._bytes_by_group.values())
        stored_bytes = self._bytes_without_remat - bytes_in_blocks
        recomputed_bytes = self._count_bytes(self.blocks.user_remat_residuals)
        return stored_bytes + recomputed_bytes + self.head_bytes

    def slowdown(self, remat_fraction: float, flops_per_byte: float) -> float:
        """Returns the time that rematerialization adds, relative to a step's matmul time.

        It can be negative, because a scan may recompute an array faster than it can store it.
        """
        extra_flops = extra_traffic_bytes = 0.0
        for checkpoints in self.blocks.list_checkpoints(remat_fraction):
            group, fraction_by_policy, splits_scan = checkpoints
            cost_by_policy = self.blocks.flops_by_group[group].cost_by_policy
            extra_flops += sum(
                fraction * cost_by_policy[policy] for policy, fraction in fraction_by_policy.items()
            )
            checkpointed_fraction = checkpoints.checkpointed_fraction
            residual_bytes, _ = self._bytes_by_group[group]
            elementwise_bytes = residual_bytes - self._kept_bytes_by_group[group]["dots"]
            extra_traffic_bytes += _PASSES_IF_RECOMPUTED * checkpointed_fraction * elementwise_bytes
            if group.iterations > 1:  # A scan no longer stacks what it recomputes.
                copied_bytes = self._count_copied_weight_bytes(group) if splits_scan else 0
                kept_bytes = self._count_kept_bytes(checkpoints)
                stacked_bytes = copied_bytes + kept_bytes - checkpointed_fraction * residual_bytes
                extra_traffic_bytes += _PASSES_IF_STACKED * stacked_bytes
        # The traffic is per chip and micro-batch, whereas the FLOPs are global.
        num_splits = self.num_batch_splits * self.layout.model * self.layout.seq
        traffic_as_flops = flops_per_byte * extra_traffic_bytes * num_splits
        step_flops = 3 * self.blocks.forward_cost  # The backward pass costs two forward passes.
        return (extra_flops + traffic_as_flops) / max(step_flops, 1)

    def find_largest(self, remat_fraction: float, number: int = 3) -> list[tuple[str, float]]:
        """Returns ``(shape and source line, bytes of all copies)`` of the largest activations."""
        groups = [group for group, _, _ in self.blocks.list_checkpoints(remat_fraction)]
        blocks = [block for group in groups for block in group.blocks]
        dropped = {x.variable for block in blocks for x in block.residuals}
        for group, fraction_by_policy, _ in self.blocks.list_checkpoints(remat_fraction):
            for policy, kept in self.blocks.kept_by_group[group].items():
                if fraction_by_policy.get(policy):
                    dropped -= {x.variable for x in kept}
        # Live at the peak: saved residuals, checkpoint inputs, and the largest recomputed block.
        live = [x for x in self.blocks.residuals if x.variable not in dropped]
        inputs = (x._replace(copies=block.num_runs) for block in blocks for x in block.inputs)
        live += {x.variable: x for x in inputs}.values()
        recomputed = [self.blocks.user_remat_residuals, *(block.residuals for block in blocks)]
        live += max(recomputed, key=self._count_bytes)
        by_name: dict[str, list[Residual]] = collections.defaultdict(list)
        for x in live:
            if x.is_activation:
                line = Path(x.line).name or "an unknown line"
                by_name[f"{get_dtype(x.variable)}{list(get_shape(x.variable))} at {line}"].append(x)
        named = []
        for name, residuals in by_name.items():
            num_copies = sum(x.copies for x in residuals)
            if total_bytes := self._count_bytes(residuals):
                named.append((f"{num_copies} × {name}" if num_copies > 1 else name, total_bytes))
        return sorted(named, key=lambda pair: -pair[1])[:number]

    def shard_bytes(self, array: GraphArray) -> float:
        """Returns the per-chip bytes of an activation or a weight, as a matmul needs it."""
        splits = {"batch": self.num_batch_splits / self.batch_padding, "model": self.layout.model}
        num_splits = math.prod(splits[role] for role in self.sharding.get_dim_roles(array) if role)
        if self.sharded_experts and array in self.sharded_experts.kernels:
            num_splits *= self.layout.expert
        local_bytes = array.num_bytes / num_splits
        # If the model's rules shard the sequence, assume that they shard every activation.
        dims = self.positions
        has_positions = dims.find_dims(array) if dims else self.graph.depends_on_batch(array)
        return local_bytes / self.layout.seq if has_positions else local_bytes

    def is_sequence_parallel(self, array: GraphArray) -> bool:
        """Checks whether ``model`` shards the tokens of this activation between the matmuls."""
        streams = self._residual_streams  # the activations that pass from layer to layer
        return streams is not None and streams.find_sharded_dim(array) is not None

    @functools.cached_property
    def _residual_streams(self) -> ResidualStreams | None:
        layout = self.layout
        if layout.model == 1:
            return None
        return ResidualStreams(
            self.graph,
            lambda x: "model" in self.sharding.get_dim_roles(x),
            layout.model,
            self.num_batch_splits,
            layout.seq,
        )

    @functools.cached_property
    def _bytes_without_remat(self) -> float:
        return self._count_bytes(self.blocks.residuals)

    @functools.cached_property
    def _bytes_by_group(self) -> dict[RematGroup, tuple[float, float]]:
        """The residual bytes of each group without remat: ``(total, largest single block)``."""
        sizes = {}
        for group in self.blocks.groups:
            # A loop gathers the weights of one layer at a time, recomputed or not.
            runs_once = group.blocks[0].num_runs == 1
            residuals = self.blocks.residuals_by_group[group]
            total_bytes = self._count_bytes(x for x in residuals if x.is_activation or runs_once)
            largest_block_bytes = max(self._count_bytes(block.residuals) for block in group.blocks)
            sizes[group] = total_bytes, largest_block_bytes
        return sizes

    @functools.cached_property
    def _kept_bytes_by_group(self) -> dict[RematGroup, dict[RematPolicy, float]]:
        """The residual bytes that each group keeps, if all its blocks have one policy."""
        never_kept = self.sharded_experts.grouped_outputs if self.sharded_experts else ()
        arrays = self.graph.array_by_var
        sizes: dict[RematGroup, dict[RematPolicy, float]] = collections.defaultdict(dict)
        for group, kept_by_policy in self.blocks.kept_by_group.items():
            for policy, kept in kept_by_policy.items():
                saved = (x for x in kept if arrays.get(x.variable) not in never_kept)
                sizes[group][policy] = self._count_bytes(saved)
        return sizes

    def _count_kept_bytes(self, checkpoints: GroupCheckpoints) -> float:
        """Returns the residual bytes that a group's checkpoints keep, apart from their inputs."""
        bytes_by_policy = self._kept_bytes_by_group[checkpoints.group]
        fractions = checkpoints.fraction_by_policy.items()
        return sum(fraction * bytes_by_policy[policy] for policy, fraction in fractions)

    def _count_copied_weight_bytes(self, group: RematGroup) -> float:
        """Returns a chip's bytes of a scan's stacked weights, which splitting the scan copies."""
        weights = (x for block in group.blocks for x in block.residuals if not x.is_activation)
        arrays = filter(None, (self.graph.array_by_var.get(x.variable) for x in weights))
        num_elements = sum(
            self.shard_bytes(x) / x.dtype.itemsize / self._count_gathered_shards(x) for x in arrays
        )
        return group.iterations * num_elements * max(x.itemsize for x in self._weight_dtypes)

    def _count_gathered_shards(self, weight: GraphArray | None) -> int:
        """Returns the number of shards that FSDP gathers for a weight's matmul."""
        stays_sharded = self.sharded_experts and weight in self.sharded_experts.kernels
        return self.layout.fsdp * self.layout.seq * (1 if stays_sharded else self.layout.expert)

    @functools.cached_property
    def _weight_dtypes(self) -> set[Any]:
        return {x.dtype for x in self.graph.weights}

    def _count_bytes(self, residuals: Iterable[Residual]) -> float:
        return sum(x.copies * self._get_residual_bytes(x) for x in residuals)

    def _get_residual_bytes(self, residual: Residual) -> float:
        key = residual.variable, residual.is_activation, residual.copies
        if key not in self._residual_bytes:
            takes_memory = self._takes_memory(residual)
            self._residual_bytes[key] = self._count_residual_bytes(residual) if takes_memory else 0
        return self._residual_bytes[key]

    def _takes_memory(self, residual: Residual) -> bool:
        array = self.graph.array_by_var.get(residual.variable)
        if residual.is_activation:
            return not (self.sharded_experts and array in self.sharded_experts.always_recomputed)
        # Without FSDP a weight is used where it is stored, unless it is cast.
        is_cast = get_dtype(residual.variable) not in self._weight_dtypes
        return is_cast or self._count_gathered_shards(array) > 1

    def _count_residual_bytes(self, residual: Residual) -> float:
        # The graph lacks the arrays inside a shard_map, which are shards already.
        if (array := self.graph.array_by_var.get(residual.variable)) is None:
            return num_bytes(residual.variable)
        # A matmul's input stays gathered, unless a scan stacks it.
        is_stacked = residual.copies > 1
        is_gathered = not is_stacked and array in self.blocks.matmul_inputs
        is_sharded = not is_gathered and self.is_sequence_parallel(array)
        return self.shard_bytes(array) / (self.layout.model if is_sharded else 1)
