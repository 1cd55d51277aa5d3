"""Keeps sharded arrays in the memory of their hosts, while the devices need the room."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree


class HostCopy:
    """This process's shards of an array, each once. Nothing is sent to other processes."""

    def __init__(self, array: jax.Array) -> None:
        self._shape, self._sharding = array.shape, array.sharding
        shards = {_get_start_indices(shard.index): shard.data for shard in array.addressable_shards}
        self._shards = {starts: np.array(data) for starts, data in shards.items()}

    def to_array(self, memory_kind: str | None = None) -> jax.Array:
        """The array, with the sharding that it had; in another kind of memory, if one is given."""
        sharding = self._sharding.with_memory_kind(memory_kind) if memory_kind else self._sharding
        return jax.make_array_from_callback(
            self._shape, sharding, lambda index: self._shards[_get_start_indices(index)]
        )


def uses_device_memory(x: Any) -> bool:
    """Whether this is an array in the devices' memory, other than a scalar or random keys."""
    if not isinstance(x, jax.Array) or jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
        return False
    return x.size > 1 and x.sharding.memory_kind != "pinned_host"


def offload_to_host(tree: PyTree) -> PyTree:
    """The tree with a :class:`HostCopy` for each array that takes room on the devices."""
    return jax.tree.map(lambda x: HostCopy(x) if uses_device_memory(x) else x, tree)


def restore_to_devices(tree: PyTree) -> PyTree:
    """The inverse of :func:`off_devices`."""
    return jax.tree.map(lambda x: x.to_array() if isinstance(x, HostCopy) else x, tree)


def _get_start_indices(index: Any) -> tuple[int, ...]:
    return tuple(part.start or 0 for part in index)
