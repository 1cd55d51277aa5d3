"""Arrays of several processes: those of the first for all, and global arrays from local parts."""

import functools
import math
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
from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.explicit import convert_axis_types
from jdml.sharding.mesh import Sizes, as_mesh
from jdml.sharding.paths import leaves_with_paths, leaves_with_specs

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
        own = [x.nbytes if text else 0 for x, text in zip(arrays, is_text, strict=True)]
        first = np.asarray(multihost_utils.broadcast_one_to_all(np.array(own, np.int32)))
        sizes = [
            int(n) if text else x.nbytes for x, text, n in zip(arrays, is_text, first, strict=True)
        ]
        parts = broadcast_bytes(arrays, sizes, source=0)
        arrays = [
            part if isinstance(leaf, str) else part.copy().view(x.dtype).reshape(x.shape)
            for leaf, part, x in zip(leaves, parts, arrays, strict=True)
        ]
    return jax.tree.unflatten(
        structure,
        [_restore_leaf_type(leaf, array) for leaf, array in zip(leaves, arrays, strict=True)],
    )


def broadcast_bytes(arrays: list[np.ndarray], sizes: list[int], source: int) -> list[np.ndarray]:
    """The bytes of the arrays of process ``source``; all processes know their ``sizes``."""
    is_source = jax.process_index() == source
    received = np.zeros(sum(sizes), np.uint8)
    if is_source and arrays:
        received = np.concatenate([np.frombuffer(x.tobytes(), np.uint8) for x in arrays])
    for start in range(0, received.size, _MAX_BROADCAST_BYTES):
        part = slice(start, start + _MAX_BROADCAST_BYTES)
        received[part] = multihost_utils.broadcast_one_to_all(received[part], is_source)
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
    """Whether the value is an array of typed random keys."""
    return isinstance(leaf, jax.Array) and jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def _restore_leaf_type(leaf: Any, array: np.ndarray) -> Any:
    if isinstance(leaf, str):
        return array.tobytes().decode()
    if is_key(leaf):
        return jax.random.wrap_key_data(jnp.asarray(array), impl=jax.random.key_impl(leaf))
    return type(leaf)(array.item()) if isinstance(leaf, (bool, int, float, complex)) else array


def is_global(x: Any) -> bool:
    """Whether ``x`` is an array of which other processes hold parts or copies."""
    has_values = isinstance(x, jax.Array | jax.Ref) and not is_abstract(x)
    return has_values and not x.sharding.is_fully_addressable


def is_abstract(x: Any) -> bool:
    """Whether ``x`` stands for an array, and has no values."""
    return isinstance(x, jax.core.Tracer | jax.ShapeDtypeStruct)


def get_canonical_dtype(x: Any) -> Any:
    """``jnp.result_type(x)``, which would take much longer for each array of each batch."""
    if isinstance(x, np.ndarray | jax.Array) and not getattr(x, "weak_type", False):
        return jax.dtypes.canonicalize_dtype(x.dtype, allow_extended_dtype=True)
    return jnp.result_type(x)


def format_array_type(x: Any) -> str:
    """The dtype and shape that JAX sees, as in ``float32[8, 3]``; it also marks a global array."""
    return f"{'global ' * is_global(x)}{_get_dtype_name(get_canonical_dtype(x))}{list(np.shape(x))}"


@functools.cache  # NumPy builds the name in Python, which a short step would notice
def _get_dtype_name(dtype: Any) -> str:
    return str(dtype)


def compute_checksum(x: Any) -> str:
    """A checksum of a number, or of an array that this process holds whole."""
    array = np.ascontiguousarray(jax.random.key_data(x) if is_key(x) else x)
    return f"{zlib.crc32(array.reshape(-1).view(np.uint8).data):08x}"


@functools.cache
def spans_all_processes(mesh: Mesh) -> bool:
    """Whether there are several processes, and each has devices in the mesh."""
    if not isinstance(mesh, Mesh):  # an abstract mesh has no devices
        return False
    return 1 < len({device.process_index for device in mesh.devices.flat}) == jax.process_count()


@functools.cache
def axes_across_processes(mesh: Mesh) -> tuple[str, ...]:
    """The mesh axes along which the devices belong to different processes."""
    owners = np.vectorize(lambda device: device.process_index)(mesh.devices)
    return tuple(x for dim, x in enumerate(mesh.axis_names) if np.diff(owners, axis=dim).any())


@functools.lru_cache(maxsize=256)
def get_local_indices(sharding: NamedSharding, shape: tuple[int, ...], dim: int) -> np.ndarray:
    """The indices along a dim of a global array that this process's devices hold, ascending."""
    parts: Any = sharding.addressable_devices_indices_map(shape).values()
    return np.unique(np.concatenate([np.arange(shape[dim])[index[dim]] for index in parts]))


def put_local_shards(x: Any, sharding: NamedSharding) -> jax.Array:
    """Like ``jax.device_put``, but each process only copies the shards of its own devices.

    ``device_put`` gathers a host array from all processes, to assert that they have the same.
    """
    # device_put cannot move keys that lie in several processes, but it can move their bits.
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
    """The whole arrays in NumPy, in every process; each must call it.

    It is ``jax.device_get``, which fails for an array that is sharded across processes.
    """

    def whole(x: Any) -> Any:
        if not is_global(x) or x.is_fully_replicated:
            return x
        with jax.set_mesh(None):
            return multihost_utils.process_allgather(convert_axis_types(x), tiled=True)

    return jax.device_get(jax.tree.map(whole, tree))


def is_on_mesh(x: Any, mesh: Mesh) -> bool:
    """Whether ``x`` is an array, or its shape, on the devices of the mesh."""
    sharding = getattr(x, "sharding", None)
    return isinstance(sharding, NamedSharding) and (
        sharding.mesh is mesh or sharding.device_set == set(mesh.devices.flat)
    )


def is_placed(x: Any, mesh: Mesh) -> bool:
    """Whether ``x`` was put on the mesh; ``jax.set_mesh`` replicates every new array there."""
    is_set = not jax.sharding.get_abstract_mesh().empty and not isinstance(x, jax.Ref)
    return is_on_mesh(x, mesh) and not (is_set and x.sharding.is_fully_replicated)


def global_batch(local: PyTree, mesh: Mesh | Sizes, spec: PyTree | None = None) -> PyTree:
    """Creates global arrays from the parts of each process.

    Args:
      local: arrays of this process: along each sharded dim the rows of its own devices, along other
        dims everything. The result may share their memory, so do not modify them afterwards.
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
        _make_global_array(path, x, mesh, own) for path, x, own in leaves_with_specs(local, spec)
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
    here = np.array([d.process_index == jax.process_index() for d in mesh.devices.flat])
    if not here.any():
        raise ValueError(
            f"global_batch: process {jax.process_index()} has no device in {mesh}; build the mesh "
            "from the devices of all processes"
        )
    for dim, entry in enumerate(spec):
        axes = entry_to_axes(entry)
        if not axes:
            continue
        places = np.stack(np.unravel_index(np.flatnonzero(here), mesh.devices.shape))
        of_axes = places[[mesh.axis_names.index(a) for a in axes]]
        num_here = np.unique(of_axes, axis=1).shape[1]
        if array.shape[dim] % num_here:
            raise ValueError(
                f"global_batch: {path} has {array.shape[dim]} rows along dim {dim} on process "
                f"{jax.process_index()}, whose devices hold {num_here} shards of axis "
                f"{' × '.join(axes)}; pass a multiple of {num_here} rows"
            )
    try:
        return jax.make_array_from_process_local_data(sharding, array)
    except ValueError as error:
        raise ValueError(f"global_batch: {path}: {error}") from error


def aligned_zeros(shape: tuple[int, ...], dtype: Any) -> np.ndarray:
    """An array that is aligned so that JAX's CPU devices use it without a copy."""
    size = np.dtype(dtype).itemsize * math.prod(shape)
    raw = np.zeros(size + 64, np.uint8)
    start = -raw.ctypes.data % 64
    return raw[start : start + size].view(dtype).reshape(shape)
