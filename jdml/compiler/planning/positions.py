"""Checks and describes what the axis ``seq`` of a step's mesh shards, and at which cost.

``jdml.compiler.gradient_passes.auto_sharding.positions`` chooses that dim of each example, whose
elements are called *positions*.
"""

import collections
import math
from collections.abc import Iterator, Sequence

import jax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.analysis.graph import GraphNode
from jdml.compiler.costs.traced.analysis import get_loss_analysis
from jdml.compiler.drivers.loss import apply_attention_fusion
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement
from jdml.compiler.gradient_passes.auto_sharding.positions.dims import Positions
from jdml.compiler.gradient_passes.auto_sharding.positions.exchanges import (
    Exchange,
    count_repeats,
    list_exchanges,
)
from jdml.compiler.gradient_passes.auto_sharding.traffic import get_head_partition
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.mesh import mesh_to_layout
from jdml.compiler.step_plan import FusedAttention, ShardedPositions
from jdml.compiler.task import LossTask, PureLoss
from jdml.runtime.wording import format_bytes
from jdml.sharding.mesh import SEQ, get_batch_axes
from jdml.sharding.operations.kernel_exchange import is_sequence_sharded
from jdml.sharding.platforms import first_device
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.tracing.primitives import OpKind


class NoPositionsError(ValueError):
    """The mesh has a ``seq`` axis, but it can shard no dim of a loss's examples."""


def shards_positions(options: PlanOptions, mesh: Mesh) -> bool:
    """Checks whether the mesh has a ``seq`` axis that the user's sharding rules do not handle."""
    if mesh.shape.get(SEQ, 1) == 1:
        return False
    if options.rules is None:
        return True
    return not any(SEQ in entry_to_axes(axes) for _, axes in options.rules.activations.table)


def choose_positions(
    task: LossTask, mesh: Mesh, specs: PyTree, fusion: FusedAttention, fused_loss: PureLoss
) -> ShardedPositions | None:
    """Returns what ``seq`` shards in ``fused_loss``, which is the task's loss with ``fusion``.

    Raises:
      NoPositionsError: the first batch has no dim that is long enough, or an argument forbids it.
    """
    if not shards_positions(task.options, mesh):
        return None
    opening = f"{task.caller}: {SEQ}={mesh.shape[SEQ]} is to split the positions, but"
    if not task.options.constrain_activations:
        raise NoPositionsError(f"{opening} constrain_activations=False forbids that; leave it out.")

    def find(loss: PureLoss) -> Positions | None:
        analysis = get_loss_analysis(loss, task.params, task.batch, **task.loss_keywords)
        return analysis.find_positions(mesh_to_layout(mesh), task.accumulate)

    def describe(positions: Positions) -> tuple[str, ...]:
        return tuple(describe_exchanges(positions, jax.tree.leaves(specs), mesh, task.accumulate))

    positions = find(fused_loss)
    if positions is None:
        lack = f"an example has no dim of at least {mesh.shape[SEQ]} besides its features"
        if task.is_for_example:
            raise NoPositionsError(
                f"{opening} {lack}. Give these devices to 'data', which also shards a flat graph's "
                "nodes and edges, or to 'fsdp' or 'model'."
            )
        line = f"{lack}, so the devices of {SEQ!r} repeat each other's work"
        return ShardedPositions({}, (line,), (line,))
    lines = unfused_lines = describe(positions)
    if fusion.report.has_slow_tiles:  # The planner's loop may choose to store the scores.
        stored = fusion._replace(stores_scores=True)
        unfused = apply_attention_fusion(task, stored, first_device(mesh))
        unfused_lines = describe(find(unfused) or positions)
    inputs = positions.graph.batch
    input_dims = {array.shape: positions.find_sharded_dim(array) for array in inputs}
    return ShardedPositions(input_dims, lines, unfused_lines)


def describe_exchanges(
    positions: Positions, weight_specs: Sequence[P], mesh: Mesh, accumulate: int = 1
) -> list[str]:
    """Names the sharded dim, the halos, and each line of a forward pass that needs all of it."""
    batch_axes = get_batch_axes(mesh)
    graph = positions.graph
    placement = ArrayPlacement(graph, weight_specs, mesh.shape, batch_axes, positions=positions)
    halo_bytes = 0.0
    bytes_by_reason: dict[str, float] = collections.defaultdict(float)
    for exchange in list_exchanges(positions, accumulate * placement.num_batch_shards):
        array = exchange.array
        shard_bytes = placement.shard_bytes(array, placement.get_default_layout(array))
        sent_bytes = count_repeats(exchange.node) * exchange.factor * shard_bytes
        if exchange.kind == "halo":
            halo_bytes += sent_bytes
        elif exchange.kind in ("all-to-all", "gather"):
            bytes_by_reason[_describe_reason(positions, exchange)] += sent_bytes
    summary = _describe_dim(positions)
    if halo_bytes:
        summary += (
            f"; in the forward pass, a device sends about {format_bytes(halo_bytes)} of halos"
        )
    largest_first = sorted(bytes_by_reason.items(), key=lambda pair: -pair[1])
    reasons = [f"{reason} ({format_bytes(size)} sent)" for reason, size in largest_first]
    overheads = _describe_kernel_overheads(positions, placement, accumulate)
    return [summary, *reasons, *dict.fromkeys(overheads)]


def _describe_dim(positions: Positions) -> str:
    array = positions.largest_array
    assert array is not None
    dim = positions.find_dims(array)[0]
    length = array.shape[dim]
    owner = "the batch's" if array in positions.graph.batch else "the activation"
    per_device = f"{math.ceil(length / positions.axis_size):,}"
    if length % positions.axis_size:
        per_device = f"up to {per_device}"
    return (
        f"{SEQ!r} splits dim {dim} of {owner} {array.dtype}{list(array.shape)}, "
        f"{per_device} positions for each device"
    )


def _describe_reason(positions: Positions, exchange: Exchange) -> str:
    node = exchange.node
    if exchange.reason:
        return f"the positions are gathered at {node.line}, for {exchange.reason}"
    operation = f"the {_name_operation(positions, node)} at {node.line} needs all positions"
    if exchange.kind == "all-to-all":
        return f"{operation}, so all-to-alls shard another dim for it"
    return f"{operation}, so its input is gathered"


def _name_operation(positions: Positions, node: GraphNode) -> str:
    if node.kind is OpKind.MATMUL and positions.links.find_resampled_dims(node):
        return "resampling"
    if node.name == "row":  # the graph's node for one iteration's slice
        return "scan"
    if node.kind in (OpKind.GATHER, OpKind.SCATTER):
        return "indexing"
    return "matmul" if node.kind is OpKind.MATMUL else node.name


def _describe_kernel_overheads(
    positions: Positions, placement: ArrayPlacement, accumulate: int
) -> Iterator[str]:
    """Yields a message for each fused attention with padded heads or a replicated mask."""
    for node in filter(positions.exchanges_heads, positions.kernels.values()):
        padding = get_head_partition(node, placement, accumulate).padding_factor
        if padding > 1:
            yield (
                f"{SEQ!r} does not divide the heads of the attention at {node.line}, so a device "
                f"computes {padding:.2g} times its share of it"
            )
        replicated = [operand for operand in node.operands if not is_sequence_sharded(operand)]
        # A mask is large only if it is broadcast over neither queries nor keys.
        if any(min(mask.shape[-2:]) > 1 for mask in replicated):
            yield (
                f"every device holds the whole mask of the attention at {node.line}; is_causal, "
                "segment_ids and key_value_seq_lengths need no mask"
            )
