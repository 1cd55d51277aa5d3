"""Compares the planned mesh with data parallelism, if the devices do not divide the batch.

The search for a mesh only considers those that divide the largest array of the batch. For 2^k + 1
graph nodes, or 511 sequences, that leaves tensor parallelism. But data parallelism can take such a
batch too, as under ``jax.jit``: it shards the arrays that it can, such as the edges, and every
device computes the others in full. That is often faster, because it sends so little.
"""

import dataclasses
from collections.abc import Callable

import jax
from jax.sharding import Mesh

from jdml.compiler.analysis.graph import DataflowGraph, MatmulOp
from jdml.compiler.costs.exchange import Transfer, all_reduce_bytes
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.roofline import Prediction, roofline
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.step_plan import Decision
from jdml.compiler.task import LossTask
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.trees.divisibility import count_shards


def find_faster_replicas(
    costs: TaskCosts, planned: Prediction | None, usable_bytes: float
) -> Prediction | None:
    """Returns the prediction for data parallelism, if the search has skipped it and it is better.

    It must fit without rematerialization or micro-batches. ``planned`` is the search's result.
    """
    task = costs.task
    num_devices = len(costs.devices)
    layout = Layout(data=num_devices)
    if task.options.mesh is not None or task.prefers_data_parallelism or task.accumulate > 1:
        return None
    if task.batch_size % num_devices == 0 or task.loss_per_worker:
        return None
    if not costs.model.get_run(layout, usable_bytes).refusal(layout):
        return None

    # Start from the step on one device, and divide the part that belongs to divisible arrays.
    one_device = TaskCosts(task, costs.devices[:1], task.options.remat)
    run = one_device.model.get_run(Layout(), usable_bytes)
    alone = run.lower_bound(Layout())
    memory = run.memory_by_fraction(Layout())[alone.recomputed]
    graph = run.activations(Layout()).graph
    flops_share = _compute_device_share(graph, num_devices, lambda op: op.flops)
    bytes_share = _compute_device_share(graph, num_devices, lambda op: op.result.num_bytes)
    replicas = dataclasses.replace(
        alone,
        layout=layout,
        compute_seconds=flops_share * alone.compute_seconds,
        memory_seconds=bytes_share * alone.memory_seconds,
        memory=dataclasses.replace(memory, activations=int(bytes_share * memory.activations)),
    )
    # Convolutions pad a batch that the devices do not divide, and then sum their gradients.
    if run.may_shard_rows:
        sent_bytes = all_reduce_bytes(num_devices, memory.gradients)
        gradients = (Transfer("gradients", "data", sent_bytes),)
        exchange = roofline(costs.model.base_run.topology, layout, 0, 0, gradients, memory)
        replicas = dataclasses.replace(replicas, exposed_seconds=exchange.seconds)
    if not replicas.fits:
        return None
    if planned is None:
        return replicas
    if costs.model.knows_speed:
        return replicas if replicas.seconds < planned.seconds else None
    return replicas if bytes_share < 1 else None


def format_batch_sizes(task: LossTask) -> str:
    """Returns the batch size; for a graph's nodes and edges, as in ``1025 and 2048``."""
    dims = resolve_sample_dims(task.caller, task.batch, task.sample_dims)
    leaves = zip(jax.tree.leaves(task.batch), dims, strict=True)
    sizes = {leaf.shape[dim] for leaf, dim in leaves if dim is not None}
    return " and ".join(map(str, sorted(sizes)))


def describe_replicated_batch(task: LossTask, mesh: Decision[Mesh]) -> list[str]:
    """Names the examples if a planned mesh does not give each device its own.

    A batch that its mesh cannot divide at all gets a warning from the entry point instead.
    """
    num_devices = mesh.value.size
    num_shards = count_shards(get_batch_axes(mesh.value), mesh.value)
    if mesh.chosen_by == "user" or num_shards == num_devices:
        return []
    # Other axes beside those of the batch are common, and suspicious only if its size forces them.
    if num_shards == 1 or task.batch_size % num_devices:
        return [task.describe_examples()]
    return []


def _compute_device_share(
    graph: DataflowGraph, num_devices: int, cost: Callable[[MatmulOp], int]
) -> float:
    """Returns a device's share of the contractions' cost, if only divisible arrays are sharded."""
    dim_groups = graph.get_dim_groups()
    sharded_groups = set()
    for array in graph.batch:
        for group, size in zip(dim_groups.get_groups(array), array.shape, strict=True):
            if group in dim_groups.batch and size % num_devices == 0:
                sharded_groups.add(group)
    on_device = 0.0
    for op in graph.matmuls:
        is_sharded = not sharded_groups.isdisjoint(dim_groups.get_groups(op.result))
        on_device += cost(op) / (num_devices if is_sharded else 1)
    total = sum(map(cost, graph.matmuls))
    return on_device / total if total else 1.0
