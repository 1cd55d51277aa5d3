"""Places NumPy arrays and Python numbers on devices, about as fast as a call of ``jax.jit`` does.

``jax.device_put`` spends several times as long on each small array, also if it gets a whole tree.
A jitted function that got the arrays directly would be traced again, as their types lack a mesh.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any

import jax
import numpy as np
from jax.sharding import NamedSharding


def is_host_value(x: Any) -> bool:
    """Checks for a plain NumPy array of real numbers, or a Python number."""
    if type(x) is np.ndarray:
        return x.dtype.kind in "biuf" and x.dtype.isnative
    return type(x) in (int, float)


def put_host_values(values: Iterable[Any], shardings: Iterable[NamedSharding]) -> list[jax.Array]:
    """Returns ``jax.device_put(values, shardings)``, for use outside of traces.

    :func:`is_host_value` must hold for all values, and the shardings must be in the memory of this
    process's devices. As with ``device_put``, a result may share the memory of its value.
    """
    from jax._src import config

    placed = []
    with config.explicit_device_put_scope():  # for `jax.transfer_guard`
        for value, sharding in zip(values, shardings, strict=True):
            is_weak = type(value) is not np.ndarray
            dtype = jax.dtypes.canonicalize_dtype(np.dtype(type(value)) if is_weak else value.dtype)
            array = np.asarray(value, dtype)
            placed.append(_make_put(array.shape, dtype, is_weak, sharding)(array))
    return placed


@functools.lru_cache(maxsize=1024)
def _make_put(
    shape: tuple[int, ...], dtype: Any, is_weak: bool, sharding: NamedSharding
) -> Callable[[np.ndarray], jax.Array]:
    from jax._src.lib import xla_client

    aval = jax.typeof(jax.ShapeDtypeStruct(shape, dtype, sharding=sharding, weak_type=is_weak))
    indices = sharding.addressable_devices_indices_map(shape)
    devices = list(indices)
    is_replicated = sharding.is_fully_replicated

    def put(array: np.ndarray) -> jax.Array:
        shards = [array] * len(devices) if is_replicated else [array[i] for i in indices.values()]
        return xla_client.batched_device_put(aval, sharding, shards, devices, True)

    return put
