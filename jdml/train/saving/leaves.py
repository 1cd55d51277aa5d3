"""Flattens a state to ``{path: leaf}``, and validates its leaves before a restore."""

import sys
from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths, path_str


def by_path(tree: PyTree) -> dict[str, Any]:
    """Returns ``{path: leaf}``, in the order of ``jax.tree.leaves``.

    Raises:
      ValueError: there are no leaves, or two with the same path.
    """
    named: dict[str, Any] = {}
    for path, leaf in leaves_with_paths(tree):
        if path in named:
            raise ValueError(
                f"two leaves of the state have the path {path!r}; rename one, because a checkpoint "
                "identifies leaves by their paths, which omit any attribute called 'value'."
            )
        named[path] = leaf
    if not named:
        raise ValueError("the state has no leaves; there is nothing to save or restore.")
    return named


def is_below(path: str, prefixes: Collection[str]) -> bool:
    """Returns whether ``path`` is one of ``prefixes`` or a descendant of one."""
    return f"{path}/".startswith(tuple(f"{prefix}/" for prefix in prefixes))


def find_static_paths(tree: PyTree) -> set[str]:
    """Returns the paths of the leaves that belong to the program, and are therefore not saved.

    These are functions, and the leaves of Equinox modules that are not arrays.
    """
    module = getattr(sys.modules.get("equinox"), "Module", ())
    nodes = jax.tree.leaves_with_path(tree, is_leaf=lambda x: isinstance(x, module))
    return {
        path_str((*prefix, *path))
        for prefix, node in nodes
        for path, x in jax.tree.leaves_with_path(node)
        if callable(x) or (isinstance(node, module) and not hasattr(x, "shape"))
    }


def remove_leaves(tree: PyTree, paths: Collection[str]) -> PyTree:
    """Returns the tree with None in place of the leaves at these paths."""
    if not paths:
        return tree
    return jax.tree.map_with_path(lambda path, x: None if path_str(path) in paths else x, tree)


def get_leaf_infos(named: Mapping[str, Any]) -> dict[str, Any]:
    """Returns ``{path: {"shape": [...], "dtype": "float32"}}``, as checkpoints store it."""
    return {p: {"shape": list(x.shape), "dtype": str(x.dtype)} for p, x in named.items()}


def to_abstract(leaf_infos: Mapping[str, Any]) -> dict[str, jax.ShapeDtypeStruct]:
    """Converts :func:`get_leaf_infos` to abstract leaves on this process's first device."""
    sharding = jax.sharding.make_single_device_sharding(jax.local_devices()[0])
    return {
        path: jax.ShapeDtypeStruct(info["shape"], _parse_dtype(info["dtype"]), sharding=sharding)
        for path, info in leaf_infos.items()
    }


_KEY_IMPLS = {"key<fry>": "threefry2x32", "key<rbg>": "rbg", "key<urbg>": "unsafe_rbg"}


def _parse_dtype(name: str) -> Any:
    return jax.random.key(0, impl=_KEY_IMPLS[name]).dtype if name in _KEY_IMPLS else jnp.dtype(name)


def check_shardings(named: Mapping[str, Any]) -> None:
    """Checks that all leaves are sharded over the same set of devices, as ``jax.jit`` requires.

    Raises:
      ValueError: a leaf has no sharding, its sharding does not divide its shape, or it is on other
        devices than the rest.
    """
    for path, leaf in named.items():
        sharding = getattr(leaf, "sharding", None)
        if not isinstance(sharding, jax.sharding.Sharding):
            raise ValueError(
                f"leaf {path!r} to restore has no sharding; give "
                "jax.ShapeDtypeStruct(shape, dtype, sharding=...) for every leaf, or pass mesh= "
                "and specs=."
            )
        try:
            sharding.shard_shape(tuple(leaf.shape))
        except ValueError as error:
            raise ValueError(
                f"leaf {path!r} of shape {list(leaf.shape)} does not fit its sharding: {error}"
            ) from error
        other = next(iter(named))
        if sharding.device_set != (first := named[other].sharding).device_set:
            raise ValueError(
                f"leaf {path!r} would be restored to {_format_devices(sharding)} but {other!r} to "
                f"{_format_devices(first)}, which a jitted step does not accept; use shardings "
                "over one mesh for all leaves."
            )


def _format_devices(sharding: jax.sharding.Sharding) -> str:
    names = sorted(str(device) for device in sharding.device_set)
    return names[0] if len(names) == 1 else f"{len(names)} devices, {names[0]} .. {names[-1]}"
