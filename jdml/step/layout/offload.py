"""Keeps the optimizer's state in the host's memory between steps (offloading).

Each step copies the state to the device for the update and back afterwards. The copies are part of
the compiled program, so that the compiler can overlap them with computation. Each leaf is sharded
as it would be on the devices: the shard of a device is in the memory of its host. Scalars
(counters, a loss scale) stay on the device because branches depend on them.

Reference: Ren et al., "ZeRO-Offload", 2021, arXiv:2101.06840. There the host also computes the
update; here the device does.
"""

import functools
from collections.abc import Callable
from typing import Any, get_args

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding

from jdml._checks import check_choice
from jdml._internals.memory_spaces import explain_mixed_memories
from jdml._typing import PyTree
from jdml.sharding.multihost.arrays import put_local_shards
from jdml.sharding.platforms import memory_kinds
from jdml.sharding.trees.host_copy import HostCopy
from jdml.sharding.trees.optimizer import OptimizerMemory

HOST = "pinned_host"
_MIXED_MEMORIES_ADVICE = (
    "optimizer_memory='pinned_host' keeps the optimizer's state in host memory. Call the function "
    "that reads the state as jdml.jit(function)(...), which copies it to the devices."
)


def check_memory(memory: str, mesh: Mesh, caller: str = "step") -> None:
    """Checks that the devices can access this kind of memory, and prepares advice on its use."""
    check_choice("make_step", "optimizer_memory", memory, get_args(OptimizerMemory))
    kinds = {kind for device in mesh.devices.flat for kind in memory_kinds(device)}
    if memory == HOST and HOST not in kinds:
        raise ValueError(
            f"{caller}: optimizer_memory={memory!r} needs {HOST!r} memory, but the devices have "
            f"{sorted(kinds)}. Use optimizer_memory='device', and shard the state over more "
            "devices (zero=1) if it does not fit."
        )
    if memory == HOST:
        explain_mixed_memories(_MIXED_MEMORIES_ADVICE)


def is_offloaded(array: Any) -> bool:
    """Checks whether an array, or its type, is on a mesh and in host memory."""
    sharding = getattr(array, "sharding", None)
    return isinstance(sharding, NamedSharding) and _is_on_host(sharding)


def get_share_on_device(params: PyTree) -> float:
    """Estimates the fraction of an offloaded state that is on the devices at once.

    It assumes that the weights are updated one at a time, so that the largest one sets the peak.
    """
    sizes = [param.size * param.dtype.itemsize for param in jax.tree.leaves(params)]
    return float(max(sizes) / sum(sizes))


def with_host_memory(
    x: jax.ShapeDtypeStruct, on_worker: jax.ShapeDtypeStruct
) -> jax.ShapeDtypeStruct:
    """Assigns the type ``x`` to host memory, unless it is a scalar in each data-parallel replica.

    ``on_worker`` is its type in one replica; ``x`` may have a leading dim over the replicas.
    """
    return x.update(sharding=x.sharding.with_memory_kind(HOST)) if on_worker.ndim else x


def fetch_from_host(tree: PyTree, shardings: PyTree) -> PyTree:
    """Copies leaves from the host's memory to the devices; for use inside ``jit``."""
    return jax.tree.map(
        lambda x, s: jax.device_put(x, jax.memory.Space.Device) if _is_on_host(s) else x,
        tree,
        shardings,
    )


def fetch_eagerly(tree: PyTree) -> PyTree:
    """Copies offloaded leaves to the devices outside of ``jit``; other leaves are not copied."""
    return jax.tree.map(lambda x: _copy_to(x, "device") if is_offloaded(x) else x, tree)


def move_array(array: Any, sharding: NamedSharding) -> jax.Array:
    """Gives an array a sharding, outside of ``jit``; either side may be in host memory."""
    if not (is_offloaded(array) or _is_on_host(sharding)):
        return put_local_shards(array, sharding)
    on_device = put_local_shards(fetch_eagerly(array), sharding.with_memory_kind("device"))
    # Waiting frees the copy on the devices before the next array is moved.
    return _copy_to(on_device, HOST).block_until_ready() if _is_on_host(sharding) else on_device


def _copy_to(array: jax.Array, memory_kind: str) -> jax.Array:
    return _make_copier(array.sharding.with_memory_kind(memory_kind))(array)


@functools.cache
def _make_copier(sharding: NamedSharding) -> Callable[[jax.Array], jax.Array]:
    # On CPUs, ``device_put`` of jax 0.12 rejects an array that a program has offloaded.
    space = jax.memory.Space.Host if _is_on_host(sharding) else jax.memory.Space.Device
    return jax.jit(lambda array: jax.device_put(array, space), out_shardings=sharding)


def send_to_host(tree: PyTree, shardings: PyTree) -> PyTree:
    """Copies offloaded leaves back to host memory; the inverse of :func:`fetch_from_host`."""
    return jax.tree.map(lambda x, s: jax.device_put(x, s) if _is_on_host(s) else x, tree, shardings)


def constrain_on_device(tree: PyTree, shardings: PyTree) -> PyTree:
    """Constrains the shardings of leaves in device memory; :func:`send_to_host` sets the rest."""
    return jax.tree.map(
        lambda x, s: x if _is_on_host(s) else jax.lax.with_sharding_constraint(x, s),
        tree,
        shardings,
    )


def _is_on_host(sharding: NamedSharding | None) -> bool:
    return sharding is not None and sharding.memory_kind == HOST


def copy_with_sharding(x: jax.Array) -> jax.Array:
    """Copies an array with exactly the same sharding, so that the step is not recompiled."""
    if x.sharding.memory_kind == HOST:  # on CPUs, JAX cannot copy what a step has offloaded
        return HostCopy(x).to_array()
    return jax.device_put(jnp.copy(x), x.sharding)
