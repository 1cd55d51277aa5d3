"""Makes weights equal on all hosts.

JAX trusts that a replicated array has the same values in every process. If a script seeds each
process differently, the copies stay different, and no checkpoint of them can be restored.
"""

import collections
import functools
import logging
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.runtime.messages import agree, all_gather, differences
from jdml.runtime.vote import vote
from jdml.sharding.multihost.arrays import (
    axes_across_processes,
    broadcast_from_first,
    compute_checksum,
    format_array_type,
    is_abstract,
    is_global,
    is_key,
    spans_all_processes,
)
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.platforms import platform
from jdml.sharding.rules import list_spec_axes
from jdml.sharding.user_mesh.explicit import convert_axis_types, with_auto_axes

_log = logging.getLogger("jdml.sharding")


def sync_across_hosts(
    caller: str, tree: PyTree, mesh: Mesh, may_be_data: Container[str] = ()
) -> PyTree:
    """Returns ``tree`` with the first process's values wherever the processes disagree.

    A warning names the affected leaves. The processes compare checksums, and send only the leaves
    that differ. Every process must call this, unless the mesh belongs to a single process.

    Raises:
      ValueError: the processes have different leaves, shapes or dtypes; or different values at a
        path in ``may_be_data``, where they could be each process's own examples.
    """
    named = leaves_with_paths(tree)
    leaves = [x for _, x in named]
    if not leaves or not spans_all_processes(mesh) or any(map(is_abstract, leaves)):
        return tree
    check_same_types(caller, dict(named), mesh)
    differing_local = find_differing_arrays(leaves, "its weights")
    differing_global = _find_differing_replicas(leaves)
    changed = [named[i][0] for i in sorted(differing_local + differing_global)]
    if unclear := [path for path in changed if path in may_be_data]:
        raise ValueError(
            f"{caller}: {abridged(unclear, 3)} differs between the processes, and could be either "
            "examples or weights. Name the dim of examples in sample_dims=; make weights equal, "
            "with one seed or multihost_utils.broadcast_one_to_all."
        )
    if differing_local:
        with jax.set_mesh(None):
            received = broadcast_from_first([leaves[i] for i in differing_local])
        for i, x in zip(differing_local, received, strict=True):
            leaves[i] = x
    for i in differing_global:
        leaves[i] = _broadcast_first_replica(leaves[i])
    if changed and jax.process_index() == 0:
        _log.warning(
            "%s: the processes have different values of %s, as from different seeds; all now have "
            "those of the first process.",
            caller,
            abridged(changed, 3),
        )
    return jax.tree.unflatten(jax.tree.structure(tree), leaves)


def find_differing_arrays(arrays: Sequence[Any], description: str) -> list[int]:
    """Returns the indices of the host arrays that differ between processes; all must call it."""
    checksums = [None if is_global(x) or is_abstract(x) else compute_checksum(x) for x in arrays]
    by_array = zip(*all_gather(checksums, description), strict=True)
    return [index for index, by_process in enumerate(by_array) if len(set(by_process)) > 1]


def check_same_types(caller: str, weights: Mapping[str, Any], mesh: Mesh) -> None:
    """Raises ``ValueError`` in every process if their weights differ in paths, shapes or dtypes."""
    if spans_all_processes(mesh):
        agree(caller, "weights", {path: format_array_type(x) for path, x in weights.items()})


def local_autotuning_options(mesh: Mesh) -> dict[str, Any]:
    """Returns compiler options for a program that may differ between processes.

    An example is an initializer with a per-process seed. By default, GPU processes split kernel
    autotuning among themselves. With different programs they would wait a day for results that
    never arrive.
    """
    is_shared = platform(mesh) == "gpu" and spans_all_processes(mesh)
    return {"xla_gpu_shard_autotuning": False} if is_shared else {}


def check_same_on_hosts(caller: str, tree: PyTree, mesh: Mesh) -> None:
    """Raises ``ValueError`` in every process if their host arrays differ; it compares digests."""
    if not spans_all_processes(mesh):
        return
    table = {
        path: f"{format_array_type(x)} with checksum {compute_checksum(x)}"
        for path, x in leaves_with_paths(tree)
        if not is_global(x) and not is_abstract(x)
    }
    what = f"a call of {caller}"
    # The vote is a cheap equality check; the tables are exchanged only if it fails.
    if table and not vote(table, what)() and (lines := differences(table, what)):
        raise ValueError(
            f"{caller}: the processes pass different arrays ({abridged(lines, 2, ' | ')}). For "
            "weights, use one seed or broadcast_one_to_all; to join each process's own examples, "
            "use global_batch."
        )


def _replica_axes(x: jax.Array) -> tuple[str, ...]:
    """Returns the mesh axes along which the devices hold copies of the same shard."""
    sharding: Any = x.sharding
    used = set(list_spec_axes(sharding.spec))
    return tuple(axis for axis in sharding.mesh.axis_names if axis not in used)


def _find_differing_replicas(leaves: list[Any]) -> list[int]:
    """Returns the indices of global arrays whose replicas do not all hold the same values."""
    by_mesh = collections.defaultdict(list)
    for i, x in enumerate(leaves):
        if not (is_global(x) and isinstance(x, jax.Array) and hasattr(x.sharding, "mesh")):
            continue
        mesh = with_auto_axes(x.sharding.mesh)
        is_on_device = x.sharding.memory_kind == mesh.local_devices[0].default_memory().kind
        if is_on_device and set(_replica_axes(x)) & set(axes_across_processes(mesh)):
            by_mesh[mesh].append(i)
    differing = []
    for mesh, indices in by_mesh.items():
        with jax.set_mesh(None):
            arrays = convert_axis_types([leaves[i] for i in indices])
            sums = np.asarray(
                _make_checksum_fn(mesh, tuple(x.sharding.spec for x in arrays))(*arrays)
            )
        for i, per_device in zip(indices, sums.T, strict=True):
            dims = tuple(map(mesh.axis_names.index, _replica_axes(leaves[i])))
            if np.ptp(per_device.reshape(mesh.devices.shape), axis=dims).any():
                differing.append(i)
    return sorted(differing)


@functools.cache
def _make_checksum_fn(mesh: Mesh, specs: tuple[P, ...]) -> Callable[..., jax.Array]:
    """Returns a jitted function from arrays to the checksums of their shards, [devices, arrays]."""

    def of_shards(*shards: jax.Array) -> jax.Array:
        return jnp.stack([_checksum(x) for x in shards])[None]

    mapped = jax.shard_map(
        of_shards, mesh=mesh, in_specs=specs, out_specs=P(mesh.axis_names), check_vma=False
    )
    return jax.jit(mapped, out_shardings=NamedSharding(mesh, P()))


def _checksum(x: jax.Array) -> jax.Array:
    """Sums the 32-bit words of ``x`` with odd weights, so a change in any one word is detected."""
    x = _widen(x)
    parts = [x.real, x.imag] if jnp.iscomplexobj(x) else [x]
    bits = jnp.concatenate([jax.lax.bitcast_convert_type(p, jnp.uint32).ravel() for p in parts])
    bits ^= bits >> 16  # otherwise the changes of two signs would cancel
    return jnp.sum(bits * (2 * jax.lax.iota(jnp.uint32, bits.size) + 1), dtype=jnp.uint32)


def _widen(x: jax.Array) -> jax.Array:
    """Casts ``x`` losslessly to a dtype of at least 32 bits, which all devices can add."""
    if jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key):
        return jax.random.key_data(x)
    if x.dtype.itemsize >= 4:
        return x
    return x.astype(jnp.float32 if jnp.issubdtype(x.dtype, jnp.floating) else jnp.int32)


def _broadcast_first_replica(x: jax.Array) -> jax.Array:
    """Returns ``x`` with every replica of a shard overwritten by the first replica."""
    with jax.set_mesh(None):
        auto = convert_axis_types(x)
        copy = _make_broadcast_fn(auto.sharding.mesh, auto.sharding.spec, _replica_axes(x))(auto)
        return jax.device_put(copy, x.sharding)


@functools.cache
def _make_broadcast_fn(
    mesh: Mesh, spec: P, axes: tuple[str, ...]
) -> Callable[[jax.Array], jax.Array]:
    def of_shard(x: jax.Array) -> jax.Array:
        first = jax.lax.psum(jnp.where(jax.lax.axis_index(axes) == 0, _widen(x), 0), axes)
        if is_key(x):
            return jax.random.wrap_key_data(first, impl=jax.random.key_impl(x))
        return first.astype(x.dtype)

    return jax.jit(
        jax.shard_map(of_shard, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False)
    )
