"""Ranks the layouts for a step that only reads its weights, such as a sampler.

Training shards the weights to make room for gradients and moments, and hides their all-gathers
behind a large batch. A decoding step has neither, so its weights are best kept where they are
multiplied: replicated over the batch axes, and sharded over ``model``. Formulas compare the sizes
of ``model``: a larger one divides the weights that a device reads, but adds all-reduces.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, MatmulOp
from jdml.compiler.costs.chips.hardware import Chip
from jdml.compiler.costs.schedule.rates import COLLECTIVE_SECONDS, LAUNCH_SECONDS, Rates
from jdml.compiler.gradient_passes.auto_sharding.experts import EXPERT
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement
from jdml.compiler.gradient_passes.auto_sharding.positions.search import find_positions
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import (
    FSDP_AXES,
    choose_weight_sharding,
)
from jdml.sharding.mesh import SEQ, WORKERS
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.tracing.primitives import OpKind

ASSUMED_ITERATIONS = 100
"""The length that a ``while_loop`` is taken to have, since only the data decides it."""

_MIN_READS = 4
_BATCH_AXES = (WORKERS, *FSDP_AXES)
_HLO_DTYPES = {"bfloat16": "bf16", "float16": "f16"}


class ReadingLayout(NamedTuple):
    """A mesh, and the specs of a graph's weights on it.

    Attributes:
      sizes: The size of each mesh axis.
      specs: The spec of each weight.
      placement: The layouts of all other arrays.
      seconds: The estimated time of the matmuls and the collectives.
    """

    sizes: dict[str, int]
    specs: list[P]
    placement: ArrayPlacement
    seconds: float


def list_reading_meshes(current: Mapping[str, int]) -> list[dict[str, int]]:
    """Returns the splits of a mesh's devices between ``data`` and ``model``.

    The experts keep their axis. If the mesh shards positions, each split is also listed with that.
    """
    num_experts = current.get(EXPERT, 1)
    meshes = []
    for num_positions in sorted({1, current.get(SEQ, 1)}):
        num_devices = math.prod(current.values()) // num_experts // num_positions
        for model_size in range(1, num_devices + 1):
            if num_devices % model_size == 0:
                sizes = {WORKERS: num_devices // model_size, EXPERT: num_experts}
                meshes.append(sizes | {SEQ: num_positions, "model": model_size})
    return meshes


def lay_out_for_reading(
    graph: DataflowGraph, sizes: Mapping[str, int], chip: Chip, batch_size: int
) -> ReadingLayout:
    """Shards the weights only over ``model`` and ``expert``, and estimates the function's time."""
    sharding = choose_weight_sharding(graph, sizes, min_size=2**63)
    num_shards = math.prod(sizes.get(axis, 1) for axis in _BATCH_AXES)
    positions = None
    if sizes.get(SEQ, 1) > 1:
        positions = find_positions(graph, sizes[SEQ], num_shards)
    whole = _find_whole_tables(graph, batch_size)
    specs = [
        P() if x in whole else spec for x, spec in zip(graph.weights, sharding.specs, strict=True)
    ]
    placement = ArrayPlacement(graph, specs, sizes, _BATCH_AXES, positions=positions)
    # The last shards of an uneven batch are padded.
    padding = math.ceil(batch_size / num_shards) * num_shards / batch_size
    rates = Rates(chip)

    def count_shard_bytes(array: GraphArray) -> float:
        factor = padding if placement.dim_groups.has_batch_dim(array) else 1
        return factor * placement.shard_bytes(array, placement.get_default_layout(array))

    seconds = 0.0
    for op in graph.matmuls:
        if op.kind != "lookup":
            moved_bytes = sum(map(count_shard_bytes, op.arrays))
            flops = _count_shard_flops(op, placement, padding)
            speed = rates.matmul(_HLO_DTYPES.get(op.operands[0].dtype.name, "f32"))
            seconds += flops / speed + op.repeats * (LAUNCH_SECONDS + moved_bytes / rates.memory)
    model_size = sizes.get("model", 1)
    link = rates.within_node if model_size <= chip.group else rates.between_nodes
    for exchange in sharding.exchanges:
        sent_bytes = count_shard_bytes(exchange.array) * (model_size - 1)
        if exchange.is_sum:
            sent_bytes *= 2 / model_size
        seconds += exchange.repeats * (COLLECTIVE_SECONDS + sent_bytes / link)
    return ReadingLayout(dict(sizes), specs, placement, seconds)


def _find_whole_tables(graph: DataflowGraph, batch_size: int) -> set[GraphArray]:
    """Returns the tables in which a lookup reads one row. XLA would gather them for each lookup.

    For one example all tables count, so that its prompt and its tokens can share a copy.
    """
    lookups = (op for op in graph.matmuls if op.kind == "lookup" and 0 in op.operands)
    tables = [op.operands[0] for op in lookups if 1 in (batch_size, op.operands[1].size)]
    return graph.find_dependencies(tables, lambda node: node.kind is OpKind.ANNOTATION)


def _count_shard_flops(op: MatmulOp, placement: ArrayPlacement, padding: float) -> float:
    axes: set[str] = set()
    for array in op.arrays:
        for group in placement.dim_groups.get_groups(array):
            axes.update(placement.get_default_axes(group))
        if placement.positions and placement.positions.find_dims(array):
            axes.add(SEQ)
    has_examples = any(map(placement.dim_groups.has_batch_dim, op.arrays))
    return op.flops * (padding if has_examples else 1) / placement.count_shards(axes)


def add_model_axes(spec: P, array: GraphArray, placement: ArrayPlacement) -> P:
    """Shards an activation's spec further like the weights, as a KV cache over its heads."""
    entries = [*spec, *[None] * (len(array.shape) - len(spec))]
    for dim, group in enumerate(placement.dim_groups.get_groups(array)):
        axes = placement.get_model_axes(group)
        used = {axis for entry in entries for axis in entry_to_axes(entry)}
        is_even = array.shape[dim] % placement.count_shards(axes) == 0
        if len(axes) == 1 and entries[dim] is None and used.isdisjoint(axes) and is_even:
            entries[dim] = axes[0]
    return P(*entries)


def rereads_weights(graph: DataflowGraph) -> bool:
    """Checks whether the matmuls read each weight several times on average, as in a loop."""
    kernels = []
    read_size = 0
    for op in graph.matmuls:
        for kernel in filter(graph.is_weight, op.operands.values() if op.kind != "lookup" else ()):
            kernels.append(kernel)
            read_size += op.repeats * kernel.size
    weights = graph.find_dependencies(kernels).intersection(graph.weights)
    return read_size >= _MIN_READS * sum(weight.size for weight in weights) > 0
