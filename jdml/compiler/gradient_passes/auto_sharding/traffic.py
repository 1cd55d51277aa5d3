"""Estimates a step's minimum communication, and finds wasted communication and computation.

The ``min_bytes_*`` functions estimate from the dataflow graph how much a well-sharded step has to
send. :func:`find_loss_collectives` lists what the compiled program really sends, and
:func:`describe_replicated_work` reports matmuls that several devices compute redundantly.
``ActivationSharder.check`` uses them for warnings, and ``explain_specs`` for its report.

The mesh axis ``seq`` shards the positions of each example.
"""

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

from jdml.compiler.analysis.graph import DimId, GraphArray, GraphNode, ImpliedCollective, MatmulOp
from jdml.compiler.analysis.ragged import GROUP
from jdml.compiler.gradient_passes.auto_sharding.experts import EXPERT
from jdml.compiler.gradient_passes.auto_sharding.partitioning import ContractionPartitioning
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement
from jdml.compiler.gradient_passes.auto_sharding.positions.exchanges import (
    count_repeats,
    list_exchanges,
)
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import find_model_exchanges
from jdml.sharding.mesh import SEQ
from jdml.sharding.operations.kernel_exchange import HeadPartition, flag_keys, is_sequence_sharded
from jdml.sharding.programs.collectives import Collective, bytes_per_axis, collectives
from jdml.sharding.programs.hlo import get_text
from jdml.sharding.programs.resharding import find_source_locations
from jdml.sharding.trees.divisibility import AnyMesh
from jdml.tracing.scopes import UPDATE_SCOPE

MAX_REPETITION, MIN_REPEATED_FLOPS = 1.25, 10**9
"""Replicated work is reported if it exceeds an even share by both this factor and these FLOPs."""

_ROW_PADDING = 3
"""The buffers that carry rows to their experts have up to this many times the rows' size."""


def min_bytes_over_batch_axes(partitioning: ContractionPartitioning) -> int:
    """Returns the minimum bytes that a device sends per step over the batch axes.

    This counts the resharding around contractions (see ``costs``), and the collectives of other
    operations that mix examples, such as a sort along the batch.
    """
    graph, dim_groups = partitioning.placement.graph, partitioning.dim_groups
    total = _count_row_exchanges(partitioning)
    for op in partitioning.contractions:
        # The cost already includes the backward pass, but a differentiated graph contains each
        # matmul three times and each lookup twice.
        occurrences = 1 if not graph.has_gradients else 2 if op.kind == "lookup" else 3
        total += partitioning.count_sent_bytes(op) / occurrences
    num_shards = partitioning.placement.count_shards(partitioning.placement.batch_axes)
    # An array with several batch dims is still only sent once.
    across_examples = {
        x.array: x
        for x in dim_groups.collectives
        if dim_groups.group_by_dim[x.dim] in dim_groups.batch - dim_groups.capacity
    }
    for exchange in across_examples.values():
        size = partitioning.placement.shard_bytes(exchange.array, {})
        total += _count_sent_bytes(exchange, size, num_shards, partitioning)
    # A weight that no contraction uses, such as a positional embedding, is all-gathered and its
    # gradient is reduced.
    placement = partitioning.placement
    arrays = (array for op in partitioning.contractions for array in op.arrays)
    contracted = {
        w
        for x in filter(placement.is_weight_like, arrays)
        for w in placement.find_matching_weights(x)
    }
    for weight in (x for x in graph.weights if x not in contracted and x.dims):
        total += sum(partitioning.costs.compute_bytes(weight, {}, placement.batch_axes))
    return round(total)


def _count_row_exchanges(partitioning: ContractionPartitioning) -> float:
    """Returns the bytes of the all-to-alls around grouped matmuls whose experts are sharded.

    The rows that enter and leave a layer of experts are sent, but not its hidden units. They are
    told apart by their width, which is that of the layer's first matmul.
    """
    placement, sent = partitioning.placement, {}
    widths: dict[DimId, int] = {}
    for op in partitioning.contractions:
        if op.ragged is None or not (axes := partitioning.get_expert_axes(op)):
            continue
        _, _, inputs, outputs = op.ragged.indices.split_by_role()
        if not (inputs and outputs):  # A bias is added where its matmul runs.
            continue
        for array, names in zip(op.arrays, op.ragged.indices[:3], strict=True):
            lengths = zip(names, array.shape, strict=True)
            width = math.prod(n for name, n in lengths if name in (*inputs, *outputs))
            if GROUP not in names and widths.setdefault(min(axes.values()), width) == width:
                size = placement.shard_bytes(array, partitioning.get_compute_layout(op))
                size *= partitioning.costs.get_widening_factor(array)
                sent[array] = op.repeats * size * (1 - 1 / placement.count_shards(axes))
    return _ROW_PADDING * sum(sent.values()) * (1 if placement.graph.has_gradients else 2)


def min_bytes_over_model_axes(partitioning: ContractionPartitioning) -> int:
    """Returns the bytes a device sends per step under the tensor parallelism of ``infer_specs``."""
    placement = partitioning.placement
    num_shards = placement.count_shards(placement.model_axes)
    batch_shards = placement.num_batch_shards
    total = 0.0
    expert_size = placement.sizes[EXPERT] if EXPERT in placement.fsdp_axes else 1
    for exchange in find_model_exchanges(placement.graph, num_shards, expert_size):
        array = exchange.array
        size = array.num_bytes / (batch_shards if placement.dim_groups.has_batch_dim(array) else 1)
        total += _count_sent_bytes(exchange, size, num_shards, partitioning)
    return round(total)


def min_bytes_over_seq_axis(partitioning: ContractionPartitioning) -> int:
    """Returns the minimum bytes that a device sends per step over ``seq``.

    This counts attention's all-to-alls and the other exchanges of positions, such as the sums in
    the weights' gradients. The graph must include the backward pass.
    """
    placement = partitioning.placement
    positions = placement.positions
    if positions is None:
        return 0

    def size(array: GraphArray) -> float:
        num_bytes = placement.shard_bytes(array, placement.get_default_layout(array))
        return num_bytes * partitioning.costs.get_widening_factor(array)

    # Each weight is gathered, and attention reshards its arrays.
    total = sum(size(weight) for weight in placement.graph.weights if weight.dims)
    for node in filter(positions.exchanges_heads, positions.kernels.values()):
        partition = get_head_partition(node, placement)
        for arrays in (node.operands, node.results):
            for array, is_key in zip(arrays, flag_keys(arrays), strict=True):
                if is_sequence_sharded(array):
                    total += count_repeats(node) * partition.get_sent_factor(is_key) * size(array)
    total *= 1 - 1 / positions.axis_size
    for exchange in list_exchanges(positions, placement.num_batch_shards):
        total += count_repeats(exchange.node) * exchange.factor * size(exchange.array)
    return round(total)


def get_head_partition(
    kernel: GraphNode, placement: ArrayPlacement, micro_batches: int = 1
) -> HeadPartition:
    """Returns the partition of an attention kernel's examples and heads over ``seq``.

    The partition applies to the shard that the other mesh axes leave on a device.
    """
    query, dim_groups = kernel.operands[0], placement.dim_groups
    shape = []
    # `params["axes"]` only limits the loop to the leading dims of the query.
    for group, size, _ in zip(
        dim_groups.get_groups(query), query.shape, kernel.params["axes"], strict=False
    ):
        num_shards = placement.count_shards(placement.get_default_axes(group))
        num_shards *= micro_batches if group in dim_groups.batch else 1
        shape.append(size if size % num_shards else size // num_shards)
    repeated_keys = kernel.params["kernel"].repeated_keys
    return HeadPartition.from_shape(shape, placement.sizes[SEQ], query, repeated_keys)


def _count_sent_bytes(
    exchange: ImpliedCollective, size: float, num_shards: int, partitioning: ContractionPartitioning
) -> float:
    """Returns the bytes per device of all repeats of a collective on an array of ``size`` bytes."""
    once = size * partitioning.costs.get_widening_factor(exchange.array) * (1 - 1 / num_shards)
    return once * exchange.repeats * (2 if exchange.is_sum else 1)


def find_loss_collectives(
    compiled: Any, placement: ArrayPlacement, mesh: AnyMesh
) -> list[tuple[Collective, str]]:
    """Returns ``(collective, "file:line")`` for the collectives of the forward and backward pass.

    Collectives in the optimizer update, or over axes that ``placement`` does not use, are left out.
    """
    text, axes = get_text(compiled), {*placement.batch_axes, *placement.model_axes}
    axes |= {SEQ} if placement.positions else set()
    relevant = [x for x in collectives(compiled, mesh) if x.axes and axes.issuperset(x.axes)]
    sources = zip(relevant, find_source_locations(text, [x.name for x in relevant]), strict=True)
    return [(x, where) for x, (where, operation) in sources if UPDATE_SCOPE not in operation]


def total_bytes(listed: Iterable[Collective]) -> int:
    """Returns the bytes that a device sends in the collectives; unknown trip counts count as 1."""
    return sum(bytes_per_axis(listed, unknown_count=1).values())


class _ReplicatedWork(NamedTuple):
    """A contraction, the mesh axes along which it is replicated, and its FLOPs per device."""

    contraction: MatmulOp
    axes: list[str]
    flops: float


def describe_replicated_work(partitioning: ContractionPartitioning) -> str | None:
    """Returns a message about the largest replicated contraction, or None if little is wasted."""
    placement, dim_groups = partitioning.placement, partitioning.dim_groups
    model_axes = placement.model_axes | (
        {"model"} if placement.sizes.get("model", 1) > 1 else set()
    )
    positions = placement.positions
    seq_axes = [SEQ] if positions else []
    all_axes = dict.fromkeys((*placement.batch_axes, *seq_axes, *sorted(model_axes)))
    work = []
    for op in placement.graph.matmuls:
        sharding_axes = set(partitioning.get_compute_layout(op))
        for array in op.arrays:
            sharding_axes.update(*map(placement.get_model_axes, dim_groups.get_groups(array)))
        if positions and positions.is_sharded(op):
            sharding_axes.add(SEQ)
        replica_axes = [axis for axis in all_axes if axis not in sharding_axes]
        work.append(
            _ReplicatedWork(op, replica_axes, op.flops / placement.count_shards(sharding_axes))
        )
    even_share = sum(x.contraction.flops for x in work) / placement.count_shards(all_axes)
    flops = sum(x.flops for x in work)
    if flops < max(MAX_REPETITION * even_share, even_share + MIN_REPEATED_FLOPS):
        return None
    op, axes, _ = max((x for x in work if x.axes), key=lambda x: x.flops)
    shapes = " and ".join(str(list(array.shape)) for array in op.operands.values())
    line = next(x.line for x in placement.graph.nodes if op.result in x.results)
    if model_axes.issuperset(axes):
        size = placement.count_shards(axes)
        weights = filter(placement.is_weight_like, op.arrays)
        largest = max((length for weight in weights for length in weight.shape), default=0)
        remedy = "Give these devices to 'fsdp'"
        remedy += f", or pad the {largest} to a multiple of {size}." if largest % size else "."
    elif positions and SEQ in axes:
        remedy = f"It has no positions that {SEQ!r} can split; give these devices to 'fsdp'."
    elif any(map(dim_groups.has_batch_dim, op.arrays)):
        remedy = f"Use a multiple of {placement.count_shards(placement.batch_axes)} samples."
    else:
        remedy = "It has no known batch dimension; see sample_dims."
    return (
        f"A device computes {flops / even_share:.1f} times its share. The largest part is the "
        f"{'convolution' if op.kind == 'convolution' else 'matmul'} of {shapes}"
        f" at {line}, which is repeated along {' × '.join(axes)}. {remedy}"
    )
