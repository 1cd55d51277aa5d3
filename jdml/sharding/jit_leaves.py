"""Hides the leaves that JAX cannot trace in a step's arguments and results.

Functions and strings become part of the pytree structure. NNX objects are *nodes* with an identity:
flattening one as a pytree would copy it and untie its shared variables, so a slot takes its place.
"""

import dataclasses
import numbers
import sys
from collections.abc import Sequence
from typing import Any

import jax
from flax import nnx

from jdml._typing import PyTree


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class StaticLeaf:
    """A leaf that JAX cannot trace, such as the activation function in an Equinox model."""

    value: Any
    # Equal values of different types, such as 2 and 2.0, give different traces.
    value_type: type = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "value_type", type(self.value))


def wrap_static(tree: PyTree) -> PyTree:
    """Makes the leaves that are neither arrays nor numbers part of the tree's structure."""
    equinox_module = getattr(sys.modules.get("equinox"), "Module", ())

    def wrap(x: Any) -> Any:
        # As in eqx.filter_jit, Python numbers in a module are static, such as a dropout rate.
        if isinstance(x, equinox_module):
            return jax.tree.map(lambda leaf: leaf if _is_array(leaf) else StaticLeaf(leaf), x)
        return x if _is_array(x) or isinstance(x, numbers.Number) else StaticLeaf(x)

    return jax.tree.map(wrap, tree, is_leaf=lambda x: isinstance(x, equinox_module))


def _is_array(x: Any) -> bool:
    return hasattr(x, "dtype") and not isinstance(x, type)  # jnp.float32 has a dtype too


def unwrap_static(tree: PyTree) -> PyTree:
    """Reverses :func:`wrap_static`."""

    return jax.tree.map(lambda x: x.value if is_static(x) else x, tree, is_leaf=is_static)


def is_static(x: Any) -> bool:
    """Checks whether a node of a pytree comes from :func:`wrap_static`."""
    return isinstance(x, StaticLeaf)


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _NodeSlot:
    """The place of the NNX object with this index in a list."""

    index: int


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class _SplitNode:
    """An NNX object that is not in that list, as the results of ``nnx.split``."""

    graphdef: Any = dataclasses.field(metadata={"static": True})
    value: nnx.State


def is_node(x: Any) -> bool:
    """Checks for an NNX object or variable."""
    return isinstance(x, nnx.Pytree | nnx.Variable)


def list_nodes(tree: PyTree) -> list[Any]:
    """Returns the outermost NNX objects and variables in a pytree."""
    return list(filter(is_node, jax.tree.leaves(tree, is_leaf=is_node)))


def hide_nodes(tree: PyTree, nodes: Sequence[Any]) -> PyTree:
    """Replaces the objects in ``nodes`` with slots, and splits all other NNX objects."""
    index_by_id = {id(x): i for i, x in enumerate(nodes)}

    def hide(x: Any) -> Any:
        if id(x) in index_by_id:
            return _NodeSlot(index_by_id[id(x)])
        return _SplitNode(*nnx.split(x)) if isinstance(x, nnx.Pytree) else x

    return jax.tree.map(hide, tree, is_leaf=is_node)


def restore_leaves(tree: PyTree, nodes: Sequence[Any]) -> PyTree:
    """Reverses both :func:`hide_nodes` and :func:`wrap_static`, with these objects in the slots."""

    def restore(x: Any) -> Any:
        if isinstance(x, _SplitNode):
            return nnx.merge(x.graphdef, unwrap_static(x.value))
        if isinstance(x, _NodeSlot):
            return nodes[x.index]
        return x.value if is_static(x) else x

    hidden = _NodeSlot, _SplitNode, StaticLeaf
    return jax.tree.map(restore, tree, is_leaf=lambda x: isinstance(x, hidden))


Attributes = dict[tuple[tuple[Any, ...], str], Any]
"""``(path of an NNX object, name)`` → a plain value, such as the flags that ``eval()`` sets."""


def list_attributes(nodes: PyTree) -> Attributes:
    """Returns the numbers, strings and None values that are attributes of NNX objects."""
    return {
        (path, name): value
        for path, node in nnx.iter_graph(nodes)
        if isinstance(node, nnx.Pytree)
        for name, value in vars(node).items()
        if isinstance(value, int | float | str | None)
    }


def find_changed_attributes(before: Attributes, nodes: PyTree) -> Attributes:
    """Returns the attributes that have changed since :func:`list_attributes` gave ``before``."""
    return {key: x for key, x in list_attributes(nodes).items() if before.get(key, x) is not x}


def set_attributes(nodes: PyTree, attributes: Attributes) -> None:
    """Sets attributes on objects with the structure of those from which they were listed."""
    by_path = dict(nnx.iter_graph(nodes)) if attributes else {}
    for (path, name), value in attributes.items():
        setattr(by_path[path], name, value)
