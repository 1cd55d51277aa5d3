"""Names the arrays of a tree that another program has made, and reads such a tree from memory.

The tree may be a whole training state. An array's name is its path, without the last key if that
belongs to a *box*: an NNX variable, or Linen's ``Partitioned``. So the path
``attention/value/kernel/value`` has the name ``attention/value/kernel``.
"""

import collections
import operator
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jdml.sharding.multihost.arrays import is_key
from jdml.sharding.paths import as_pytree
from jdml.sharding.user_mesh.explicit import convert_axis_types
from jdml.weights.loading.files import SliceableSource
from jdml.weights.loading.on_devices import convert_on_devices, get_stored_sharding
from jdml.weights.loading.source import (
    AssemblyRequest,
    TensorInfo,
    TensorRequest,
    WeightSource,
    group_requests,
)
from jdml.weights.loading.training_state import find_training_state
from jdml.weights.names import NamedLeaf, get_unboxed_keys, join_keys

Keys = tuple[str, ...]
"""The path of an array in a tree."""

_BOX_KEYS = ("value", "raw_value")  # early versions of NNX have the second


def name_paths(caller: str, paths: Collection[Keys], leaves: Sequence[NamedLeaf]) -> list[str]:
    """Returns a name for each path of a tree, whose boxes may have become plain dicts."""
    sizes = collections.Counter(keys[:n] for keys in paths for n in range(len(keys)))
    endings = {leaf.keys[-2:] for leaf in leaves}

    def is_boxed(keys: Keys) -> bool:
        # A box holds nothing else. Only the model can tell it from a module whose single weight is
        # called "value".
        is_alone = len(keys) > 1 and sizes[keys[:-1]] == 1
        return is_alone and keys[-1] in _BOX_KEYS and keys[-2:] not in endings

    names = [join_keys(keys[:-1] if is_boxed(keys) else keys) for keys in paths]
    for name, count in collections.Counter(names).items():
        if count > 1:
            raise ValueError(
                f"{caller}: {count} arrays of the source are named {name!r}; pass a tree with only "
                "one of them."
            )
    return names


class TreeSource(SliceableSource):
    """A tree of arrays in memory, which every process passes."""

    def __init__(self, caller: str, tree: Any, leaves: Sequence[NamedLeaf]) -> None:
        super().__init__(caller)
        self.description = f"the given {'dict' if isinstance(tree, Mapping) else 'tree'}"
        if isinstance(tree, Mapping):  # JAX would sort a dict, and cannot flatten that of np.load
            tree = collections.OrderedDict(tree)
        values: dict[tuple[str, ...], jax.Array | np.ndarray] = {}
        for path, x in jax.tree.leaves_with_path(as_pytree(tree)):
            keys = get_unboxed_keys(path)
            if isinstance(x, jax.Array):
                values[keys] = jax.random.key_data(x) if is_key(x) else x
            elif isinstance(x, np.ndarray | np.generic | int | float):
                values[keys] = np.asarray(x)
            elif not (isinstance(x, str) or callable(x)):  # these are settings, and never weights
                raise ValueError(
                    f"{caller}: {self.description} has a {type(x).__name__} under "
                    f"{join_keys(keys)!r}; convert it to a NumPy or JAX array, or remove it."
                )
        self._arrays = dict(zip(name_paths(caller, values, leaves), values.values(), strict=True))
        self.tensors = {name: TensorInfo(x.shape, x.dtype) for name, x in self._arrays.items()}
        self.training_state = find_training_state(self.tensors)

    def read(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        def is_for_host(request: TensorRequest) -> bool:  # only the host applies scales
            return self._is_local(request.stored.name) or request.stored.name in self.scales

        on_host = iter(super().read([x for x in requests if is_for_host(x)]))
        groups = group_requests([x for x in requests if not is_for_host(x)])
        resharded = (x for group in groups for x in self._reshard(group))
        return [next(on_host if is_for_host(x) else resharded) for x in requests]

    def read_assembled(self, request: AssemblyRequest) -> jax.Array:
        if all(map(self._is_local, request.assembly.tensor_names)):
            return super().read_assembled(request)
        return WeightSource.read_assembled(self, request)

    def read_slice(self, name: str, shape: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        if not self._is_local(name):
            raise ValueError(
                f"{self._caller}: {name!r} in {self.description} is sharded over several "
                "processes, so it cannot be copied; give the path of its checkpoint instead."
            )
        return np.asarray(np.asarray(self._arrays[name]).reshape(shape)[index])

    def _is_local(self, name: str) -> bool:
        x = self._arrays[name]
        return not isinstance(x, jax.Array) or x.is_fully_addressable or x.is_fully_replicated

    def _reshard(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        shardings = {x.stored.name: get_stored_sharding(x) for x in requests}
        arrays = convert_axis_types({name: self._arrays[name] for name in shardings})
        arrays = jax.device_put(arrays, shardings)
        results, overflowed = convert_on_devices(requests, arrays, operator.getitem)
        self.overflowed |= overflowed
        return results
