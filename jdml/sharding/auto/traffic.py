"""What a step needs to send, what its compiled program sends, and which work stays undivided."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from jdml.sharding.auto.partitioning import ContractionPartitioning
from jdml.sharding.auto.placement import ArrayPlacement
from jdml.sharding.auto.sequence_dims import SEQ
from jdml.sharding.auto.weight_sharding import find_model_exchanges
from jdml.sharding.divisibility import AnyMesh
from jdml.sharding.kernel_exchange import HeadPartition, is_sequence_sharded
from jdml.sharding.programs.collectives import Collective, bytes_per_axis, collectives
from jdml.sharding.programs.resharding import find_source_locations
from jdml.tracing.graph import GraphArray, GraphNode, ImpliedCollective, MatmulOp

UPDATE_SCOPE = "jdml.update"
"""The ``jax.named_scope`` of the chain's update, whose exchanges are not those of the loss."""

MAX_REPETITION, MIN_REPEATED_FLOPS = 1.25, 10**9
"""A device that computes this many times its share, and this many operations more, is reported."""


def min_bytes_over_batch_axes(division: ContractionPartitioning) -> int:
    """Bytes that a device sends in a step over the batch axes, at best.

    These are the moves of the contractions (see ``costs``), and what the other operations exchange
    between samples, such as a sort of all of them.
    """
    graph, classes = division.placement.graph, division.dim_groups
    total = 0.0
    for product in division.contractions:
        # A differentiated graph shows each matmul three times, and each look-up twice.
        times = 1 if not graph.has_gradients else 2 if product.kind == "lookup" else 3
        total += division.count_sent_bytes(product) / times
    parts = division.placement.count_shards(division.placement.batch_axes)
    # An operation may have several dims of samples, but exchanges its array only once.
    between = {
        x.array: x for x in classes.collectives if classes.group_by_dim[x.dim] in classes.batch
    }
    for exchange in between.values():
        size = division.placement.shard_bytes(exchange.array, {})
        total += _count_sent_bytes(exchange, size, parts, division)
    # A weight outside of all contractions, such as a table of positions, is gathered and summed.
    placement = division.placement
    arrays = (array for product in division.contractions for array in product.arrays)
    contracted = {
        w
        for x in filter(placement.is_weight_like, arrays)
        for w in placement.find_matching_weights(x)
    }
    for weight in (x for x in graph.weights if x not in contracted and x.dims):
        total += sum(division.costs.compute_bytes(weight, {}, placement.batch_axes))
    return round(total)


def min_bytes_over_model_axes(division: ContractionPartitioning) -> int:
    """Bytes that a device sends in a step for the classes that ``infer_specs`` would choose."""
    placement = division.placement
    parts = placement.count_shards(placement.model_axes)
    groups = placement.count_shards(placement.batch_axes) * placement.num_workers
    total = 0.0
    for exchange in find_model_exchanges(placement.graph, parts):
        array = exchange.array
        size = array.num_bytes / (groups if placement.dim_groups.has_batch_dim(array) else 1)
        total += _count_sent_bytes(exchange, size, parts, division)
    return round(total)


def min_bytes_over_seq_axis(division: ContractionPartitioning) -> int:
    """Bytes that a device sends in a step over ``seq``, for a graph with its gradients.

    These are attention's all-to-alls, and the sums over the positions, such as the gradients.
    """
    placement, positions = division.placement, division.placement.positions
    if positions is None:
        return 0

    def size(array: GraphArray) -> float:
        return placement.shard_bytes(
            array, placement.get_default_layout(array)
        ) * division.costs.get_widening_factor(array)

    total = 2 * sum(size(weight) for weight in placement.graph.weights if weight.dims)
    for product in filter(positions.is_sharded, placement.graph.matmuls):
        if node := positions.kernels.get(product.result):
            arrays = list(filter(is_sequence_sharded, (*node.operands, *node.results)))
            padding = get_head_partition(node, placement).padding_factor
            total += product.repeats * padding * sum(map(size, arrays))
        elif positions.find_sharded_dim(product.result, product) is None:
            # An array that rests split, such as the output for a strip of queries, is summed whole.
            parts = positions.axis_size if positions.find_divisible_dims(product.result) else 1
            total += product.repeats * 2 * parts * size(product.result)
    return round(total * (1 - 1 / positions.axis_size))


def get_head_partition(
    kernel: GraphNode, placement: ArrayPlacement, micro_batches: int = 1
) -> HeadPartition:
    """How ``seq`` shares out the samples and heads that the other axes leave to a device."""
    query, classes = kernel.operands[0], placement.dim_groups
    shape = []
    for c, size, _ in zip(
        classes.get_groups(query), query.shape, kernel.params["axes"], strict=False
    ):
        parts = placement.count_shards(placement.get_default_axes(c))
        parts *= micro_batches if c in classes.batch else 1
        shape.append(size if size % parts else size // parts)
    return HeadPartition.from_shape(shape, placement.sizes[SEQ])


def _count_sent_bytes(
    exchange: ImpliedCollective, size: float, parts: int, division: ContractionPartitioning
) -> float:
    once = size * division.costs.get_widening_factor(exchange.array) * (1 - 1 / parts)
    return once * exchange.repeats * (2 if exchange.is_sum else 1)


def find_loss_collectives(
    compiled: Any, placement: ArrayPlacement, mesh: AnyMesh
) -> list[tuple[Collective, str]]:
    """The exchanges over the placement's axes outside the update, with their source."""
    text, axes = compiled.as_text(), {*placement.batch_axes, *placement.model_axes}
    axes |= {SEQ} if placement.positions else set()
    listed = [x for x in collectives(compiled, mesh) if x.axes and axes.issuperset(x.axes)]
    sources = zip(listed, find_source_locations(text, [x.name for x in listed]), strict=True)
    return [(x, where) for x, (where, operation) in sources if UPDATE_SCOPE not in operation]


def total_bytes(listed: Iterable[Collective]) -> int:
    """What a device sends in these exchanges; a loop of unknown length counts once."""
    return sum(bytes_per_axis(listed, unknown_count=1).values())


class _ReplicatedWork(NamedTuple):
    """A contraction, the axes along which devices repeat it, and the operations of each device."""

    contraction: MatmulOp
    axes: list[str]
    flops: float


def describe_replicated_work(division: ContractionPartitioning) -> str | None:
    """Names the largest contraction that devices repeat, if they repeat much of the work."""
    placement, classes = division.placement, division.dim_groups
    model_axes = placement.model_axes | (
        {"model"} if placement.sizes.get("model", 1) > 1 else set()
    )
    positions = placement.positions
    of_positions = [SEQ] if positions else []
    all_axes = dict.fromkeys((*placement.batch_axes, *of_positions, *sorted(model_axes)))
    listed = []
    for product in placement.graph.matmuls:
        dividing = set(division.get_compute_layout(product))
        for array in product.arrays:
            dividing.update(*map(placement.get_model_axes, classes.get_groups(array)))
        if positions and positions.is_sharded(product):
            dividing.add(SEQ)
        idle = [axis for axis in all_axes if axis not in dividing]
        listed.append(
            _ReplicatedWork(product, idle, product.flops / placement.count_shards(dividing))
        )
    share = sum(x.contraction.flops for x in listed) / placement.count_shards(all_axes)
    flops = sum(x.flops for x in listed)
    if flops < max(MAX_REPETITION * share, share + MIN_REPEATED_FLOPS):
        return None
    product, axes, _ = max((x for x in listed if x.axes), key=lambda x: x.flops)
    shapes = " and ".join(str(list(array.shape)) for array in product.operands.values())
    line = next(x.line for x in placement.graph.nodes if product.result in x.results)
    if model_axes.issuperset(axes):
        size = placement.count_shards(axes)
        weights = filter(placement.is_weight_like, product.arrays)
        largest = max((length for weight in weights for length in weight.shape), default=0)
        remedy = "Give these devices to 'fsdp'"
        remedy += f", or pad the {largest} to a multiple of {size}." if largest % size else "."
    elif positions and SEQ in axes:
        remedy = f"It has no positions that {SEQ!r} can split; give these devices to 'fsdp'."
    elif any(map(classes.has_batch_dim, product.arrays)):
        remedy = f"Use a multiple of {placement.count_shards(placement.batch_axes)} samples."
    else:
        remedy = "It has no dim that is known to number samples; see sample_dims."
    return (
        f"A device computes {flops / share:.1f} times its share. The largest part is the "
        f"{'convolution' if product.kind == 'convolution' else 'matmul'} of {shapes}"
        f" at {line}, which is repeated along {' × '.join(axes)}. {remedy}"
    )
