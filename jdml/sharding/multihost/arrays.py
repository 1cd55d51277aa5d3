"""Array utilities for multi-process (multi-host) jobs.

These functions broadcast host values from process 0, build global arrays from per-process data, and
fetch global arrays back to the host. A *global* array is a ``jax.Array`` with shards or replicas on
devices of other processes.
"""

import functools
import zlib
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.runtime.fingerprint import flatten
from jdml.runtime.hosts import compare_tables
from jdml.sharding.mesh import Sizes, as_mesh
from jdml.sharding.multihost.example_order import find_device_order, known_orders
from jdml.sharding.paths import leaves_with_paths, leaves_with_specs
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.explicit import convert_axis_types

_MAX_BROADCAST_BYTES = 1 << 28  # bytes per broadcast, because XLA counts elements in 32 bits


def broadcast_from_first(tree: PyTree, timeout: float = 60.0) -> PyTree:
    """Returns the leaves of process 0 on every process, bit for bit.

    All leaves are sent as one array of bytes. Structure, shapes and dtypes are first compared
    through the coordinator: if they differ, every process raises an error instead of waiting.

    Args:
      tree: arrays (NumPy, or JAX arrays that this process can read fully), Python numbers, PRNG
        keys, and strings, whose lengths may differ.
      timeout: seconds to wait for the other processes.

    Returns:
      The same tree with NumPy arrays; numbers, keys and strings keep their types.
    """
    leaves, structure = jax.tree.flatten(tree)
    arrays = [_to_numpy(path, leaf) for path, leaf in leaves_with_paths(tree)]
    if jax.process_count() > 1:
        table = {
            path: "str" if isinstance(leaf, str) else f"{array.dtype}{list(array.shape)}"
            for (path, leaf), array in zip(leaves_with_paths(tree), arrays, strict=True)
        }
        table |= flatten(str(structure), "structure")
        compare_tables("broadcast", table, timeout, "broadcast different trees")
        # Only strings may differ in length, and they are short; arrays may be larger than 2 GB.
        is_text = [isinstance(leaf, str) for leaf in leaves]
        local_lengths = [x.nbytes if text else 0 for x, text in zip(arrays, is_text, strict=True)]
        source_lengths = np.asarray(
            multihost_utils.broadcast_one_to_all(np.array(local_lengths, np.int32))
        )
        sizes = [
            int(n) if text else x.nbytes
            for x, text, n in zip(arrays, is_text, source_lengths, strict=True)
        ]
        buffers = broadcast_bytes(arrays, sizes, source=0)
        arrays = [
            buffer if isinstance(leaf, str) else buffer.copy().view(x.dtype).reshape(x.shape)
            for leaf, buffer, x in zip(leaves, buffers, arrays, strict=True)
        ]
    return jax.tree.unflatten(
        structure,
        [_restore_leaf_type(leaf, array) for leaf, array in zip(leaves, arrays, strict=True)],
    )


def broadcast_bytes(arrays: list[np.ndarray], sizes: list[int], source: int) -> list[np.ndarray]:
    """Broadcasts the arrays of process ``source`` as bytes; all must pass the same ``sizes``."""
    is_source = jax.process_index() == source
    received = np.zeros(sum(sizes), np.uint8)
    if is_source and arrays:
        received = np.concatenate([np.frombuffer(x.tobytes(), np.uint8) for x in arrays])
    for start in range(0, received.size, _MAX_BROADCAST_BYTES):
        chunk = slice(start, start + _MAX_BROADCAST_BYTES)
        received[chunk] = multihost_utils.broadcast_one_to_all(received[chunk], is_source)
    return np.split(received, np.cumsum(sizes)[:-1]) if sizes else []


def _to_numpy(path: str, leaf: Any) -> np.ndarray:
    if isinstance(leaf, str):
        return np.frombuffer(leaf.encode(), np.uint8)
    array = np.asarray(jax.random.key_data(leaf) if is_key(leaf) else leaf)
    if array.dtype.hasobject:
        raise ValueError(
            "broadcast_from_first: expected arrays, numbers, keys or strings, got "
            f"{type(leaf).__name__} at {path}; convert it to one of these first"
        )
    return array


def is_key(leaf: Any) -> bool:
    """Checks whether the value is an array of typed random keys."""
    return isinstance(leaf, jax.Array) and jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def _restore_leaf_type(leaf: Any, array: np.ndarray) -> Any:
    if isinstance(leaf, str):
        return array.tobytes().decode()
    if is_key(leaf):
        return jax.random.wrap_key_data(jnp.asarray(array), impl=jax.random.key_impl(leaf))
    return type(leaf)(array.item()) if isinstance(leaf, (bool, int, float, complex)) else array


def is_global(x: Any) -> bool:
    """Checks whether ``x`` is an array with shards or replicas in other processes."""
    has_values = isinstance(x, jax.Array | jax.Ref) and not is_abstract(x)
    return has_values and not x.sharding.is_fully_addressable


def is_whole_on_cpu(x: jax.Array) -> bool:
    """Checks whether a local CPU device holds all of ``x``, so that NumPy can view it in place."""
    device: Any = next(iter(x.sharding.device_set))
    return (
        x.is_fully_addressable
        and x.is_fully_replicated
        and device.platform == "cpu"
        and jax.dtypes.itemsize_bits(x.dtype) >= 8  # NumPy's form of a smaller dtype is a copy
    )


def is_abstract(x: Any) -> bool:
    """Checks whether ``x`` is a tracer or a ``ShapeDtypeStruct``, and so has no values."""
    return isinstance(x, jax.core.Tracer | jax.ShapeDtypeStruct)


def get_canonical_dtype(x: Any) -> Any:
    """Returns ``jnp.result_type(x)``, with a fast path for arrays since it runs on every batch."""
    if isinstance(x, np.ndarray | jax.Array) and not getattr(x, "weak_type", False):
        return jax.dtypes.canonicalize_dtype(x.dtype, allow_extended_dtype=True)
    return jnp.result_type(x)


def format_array_type(x: Any) -> str:
    """Returns the JAX type as text, such as ``float32[8, 3]`` or ``global float32[8, 3]``."""
    prefix = "global " if is_global(x) else ""
    return f"{prefix}{_get_dtype_name(get_canonical_dtype(x))}{list(np.shape(x))}"


@functools.cache  # NumPy builds the name in Python, which would slow down a short step
def _get_dtype_name(dtype: Any) -> str:
    return str(dtype)


def compute_checksum(x: Any) -> str:
    """Returns the CRC-32 of a number or a fully addressable array, in hexadecimal."""
    array = np.ascontiguousarray(jax.random.key_data(x) if is_key(x) else x)
    return f"{zlib.crc32(array.reshape(-1).view(np.uint8).data):08x}"


@functools.cache
def spans_all_processes(mesh: Mesh) -> bool:
    """Checks whether there are several processes, and each has devices in the mesh."""
    if not isinstance(mesh, Mesh):  # an abstract mesh has no devices
        return False
    num_owners = len({device.process_index for device in mesh.devices.flat})
    return num_owners > 1 and num_owners == jax.process_count()


@functools.cache
def axes_across_processes(mesh: Mesh) -> tuple[str, ...]:
    """Returns the mesh axes along which the devices belong to different processes."""
    owners = np.vectorize(lambda device: device.process_index)(mesh.devices)
    return tuple(x for dim, x in enumerate(mesh.axis_names) if np.diff(owners, axis=dim).any())


@functools.lru_cache(maxsize=256)
def get_local_indices(sharding: NamedSharding, shape: tuple[int, ...], dim: int) -> np.ndarray:
    """Returns the sorted indices along ``dim`` of a global array that this process holds."""
    shard_indices: Any = sharding.addressable_devices_indices_map(shape).values()
    return np.unique(np.concatenate([np.arange(shape[dim])[index[dim]] for index in shard_indices]))


def put_local_shards(x: Any, sharding: NamedSharding) -> jax.Array:
    """Places ``x`` like ``jax.device_put``, but each process copies only its local shards.

    ``device_put`` would gather a host array from all processes to assert that they are equal. A
    ``ShapeDtypeStruct`` only gets the sharding.
    """
    if isinstance(x, jax.ShapeDtypeStruct):
        return x.update(sharding=sharding)
    # device_put cannot reshard PRNG keys that span processes, but it can reshard their key data.
    if sharding.is_fully_addressable or (is_global(x) and not is_key(x)) or is_abstract(x):
        return jax.device_put(x, sharding)
    with jax.set_mesh(None):
        if is_key(x):
            data = put_local_shards(jax.random.key_data(x), sharding)
            return jax.random.wrap_key_data(data, impl=jax.random.key_impl(x))
        array = np.asarray(x)
        if not array.ndim and jax.typeof(x).weak_type:  # only jit keeps the type of a number weak
            return _identity(sharding)(array.item())
        return jax.make_array_from_callback(array.shape, sharding, lambda i: np.array(array[i]))


@functools.cache
def _identity(sharding: NamedSharding) -> Callable[[Any], jax.Array]:
    return jax.jit(lambda x: x, out_shardings=sharding)


def to_host(tree: PyTree) -> PyTree:
    """Returns the full arrays in NumPy on every process; all processes must call it.

    Unlike ``jax.device_get``, this also works for arrays that are sharded across processes.
    """

    def gather(x: Any) -> Any:
        if isinstance(x, jax.Ref):
            x = x[...]
        if not is_global(x) or x.is_fully_replicated:
            return x
        with jax.set_mesh(None):
            return multihost_utils.process_allgather(convert_axis_types(x), tiled=True)

    return jax.device_get(jax.tree.map(gather, tree))


def is_on_mesh(x: Any, mesh: Mesh) -> bool:
    """Checks whether ``x`` has a ``NamedSharding`` on the devices of ``mesh``."""
    sharding = getattr(x, "sharding", None)
    if not isinstance(sharding, NamedSharding):
        return False
    # The shapes from ``eval_shape`` may have an abstract mesh, which has no devices.
    return sharding.mesh is mesh or (
        isinstance(sharding.mesh, Mesh) and sharding.device_set == set(mesh.devices.flat)
    )


def is_placed(x: Any, mesh: Mesh) -> bool:
    """Checks whether ``x`` was deliberately placed on ``mesh``.

    Under ``jax.set_mesh`` every new array is replicated on the mesh, so replicated arrays do not
    count there.
    """
    is_set = not jax.sharding.get_abstract_mesh().empty and not isinstance(x, jax.Ref)
    return is_on_mesh(x, mesh) and not (is_set and x.sharding.is_fully_replicated)


def global_batch(local: PyTree, mesh: Mesh | Sizes, spec: PyTree | None = None) -> PyTree:
    """Creates global arrays from each process's local data, which stays on its devices.

    The result is the processes' arrays in order only if the mesh lists the devices by process.
    Otherwise, as on most TPU slices, their shards alternate. A step that gets the local arrays
    themselves, with ``host_batch="local"``, concatenates them on every mesh.

    Args:
      local: arrays of this process: the slices for its devices along each sharded dim, and full
        size along the other dims. The result may share their memory, so do not modify them
        afterwards.
      mesh: a mesh over all processes.
      spec: a ``PartitionSpec`` for all leaves, or a tree of them (a prefix of ``local``); by
        default dim 0 is sharded over the first axis of the mesh.

    Returns:
      Arrays of the global shape with ``NamedSharding(mesh, spec)``; leaves that already have this
      sharding are returned unchanged.

    Raises:
      ValueError: a leaf cannot be divided among this process's devices; the message names it.
    """
    mesh = as_mesh("global_batch", mesh)
    if spec is None:
        spec = PartitionSpec(mesh.axis_names[0])
    placed = [
        _make_global_array(path, x, mesh, leaf_spec)
        for path, x, leaf_spec in leaves_with_specs(local, spec)
    ]
    return jax.tree.unflatten(jax.tree.structure(local), placed)


def _make_global_array(path: str, leaf: Any, mesh: Mesh, spec: PartitionSpec) -> jax.Array:
    sharding = NamedSharding(mesh, spec)
    if isinstance(leaf, jax.Array) and leaf.sharding.is_equivalent_to(sharding, leaf.ndim):
        return leaf
    array = np.asarray(leaf)
    if not array.dtype.isnative:  # JAX does not accept the other byte order
        array = array.astype(array.dtype.newbyteorder("="))
    if len(spec) > array.ndim:
        raise ValueError(
            f"global_batch: {path} has {array.ndim} dims, but {spec} names {len(spec)}; pass a "
            "separate spec for this leaf"
        )
    is_local = np.array([d.process_index == jax.process_index() for d in mesh.devices.flat])
    if not is_local.any():
        raise ValueError(
            f"global_batch: process {jax.process_index()} has no device in {mesh}; build the mesh "
            "from the devices of all processes"
        )
    for dim, entry in enumerate(spec):
        axes = entry_to_axes(entry)
        if not axes:
            continue
        # This process holds one shard for each distinct position of its devices along `axes`.
        coordinates = np.stack(np.unravel_index(np.flatnonzero(is_local), mesh.devices.shape))
        shard_coordinates = coordinates[[mesh.axis_names.index(a) for a in axes]]
        num_local = np.unique(shard_coordinates, axis=1).shape[1]
        if array.shape[dim] % num_local:
            raise ValueError(
                f"global_batch: {path} has {array.shape[dim]} rows along dim {dim} on process "
                f"{jax.process_index()}, whose devices hold {num_local} shards of axis "
                f"{' × '.join(axes)}; pass a multiple of {num_local} rows"
            )
    try:
        result = jax.make_array_from_process_local_data(sharding, array)
    except ValueError as error:
        raise ValueError(f"global_batch: {path}: {error}") from error
    if is_global(result):
        # The first dim that is split between the processes is taken for the batch dim.
        orders = (find_device_order(mesh, entry_to_axes(entry)) for entry in spec)
        if order := next(filter(None, orders), None):
            known_orders.add(result, order)
    return result


def is_deleted(x: Any) -> bool:
    """Checks whether ``x`` is an array that was donated."""
    return isinstance(x, jax.Array) and not isinstance(x, jax.core.Tracer) and x.is_deleted()
