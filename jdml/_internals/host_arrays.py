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

_NUMBERS = (bool, int, float)


def is_host_value(x: Any) -> bool:
    """Checks for a plain NumPy array or scalar of real numbers, or a Python number."""
    if type(x) is np.ndarray or isinstance(x, np.generic):
        return _is_real(x.dtype)
    return type(x) in _NUMBERS


@functools.cache
def _is_real(dtype: np.dtype) -> bool:
    return dtype == jax.dtypes.bfloat16 or (dtype.kind in "biuf" and dtype.isnative)


def put_host_values(values: Iterable[Any], shardings: Iterable[NamedSharding]) -> list[jax.Array]:
    """Returns ``jax.device_put(values, shardings)``, for use outside of traces.

    :func:`is_host_value` must hold for all values, and the shardings must be in the memory of this
    process's devices. As with ``device_put``, a result may share the memory of its value.
    """
    from jax._src import config

    has_64_bits = config.enable_x64.value
    placed = []
    with config.explicit_device_put_scope():  # for `jax.transfer_guard`
        for value, sharding in zip(values, shardings, strict=True):
            kind: type = type(value)
            if kind in _NUMBERS:
                put = _make_put((), kind, sharding, has_64_bits)
            else:
                put = _make_put(value.shape, value.dtype, sharding, has_64_bits)
            placed.append(put(value))
    return placed


@functools.lru_cache(maxsize=1024, typed=True)  # A dtype equals the type that it stands for.
def _make_put(
    shape: tuple[int, ...], kind: np.dtype | type, sharding: NamedSharding, has_64_bits: bool
) -> Callable[[Any], jax.Array]:
    """Returns the function that places values of a dtype, or of a type of Python numbers."""
    from jax._src.lib import xla_client

    dtype = jax.dtypes.canonicalize_dtype(np.dtype(kind))
    is_weak = kind is int or kind is float
    aval = jax.typeof(jax.ShapeDtypeStruct(shape, dtype, sharding=sharding, weak_type=is_weak))
    indices = sharding.addressable_devices_indices_map(shape)
    devices = list(indices)
    is_replicated = sharding.is_fully_replicated

    def put(value: Any) -> jax.Array:
        array = np.asarray(value, dtype)
        shards = [array] * len(devices) if is_replicated else [array[i] for i in indices.values()]
        return xla_client.batched_device_put(
            aval, sharding, shards, devices, True, enable_x64=has_64_bits
        )

    return put
