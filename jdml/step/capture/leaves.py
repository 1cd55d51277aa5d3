"""Hides the leaves that JAX cannot trace in a step's arguments and results.

Functions and strings become part of the pytree structure. NNX objects are *nodes* with an identity:
flattening one as a pytree would copy it and untie its shared variables, so a slot takes its place.
"""

import contextlib
import dataclasses
import functools
import numbers
import sys
from typing import Any

import jax
from flax import nnx

from jdml._internals.graphs import GraphMerger, GraphSplitter
from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.sharding.specs import is_node


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class StaticLeaf:
    """A leaf that JAX cannot trace, such as the activation function in an Equinox model."""

    value: Any
    # Equal values of different types, such as 2 and 2.0, give different traces.
    value_type: type = dataclasses.field(init=False)
    # A value that has changed in place still equals itself, but may have another hash.
    value_hash: int | None = dataclasses.field(init=False, repr=False, default=None)

    def __post_init__(self) -> None:
        object.__setattr__(self, "value_type", type(self.value))
        with contextlib.suppress(TypeError):
            object.__setattr__(self, "value_hash", hash(self.value))


def wrap_static(tree: PyTree) -> PyTree:
    """Makes the leaves that are neither arrays nor numbers part of the tree's structure."""
    equinox_module = getattr(sys.modules.get("equinox"), "Module", ())

    def wrap(x: Any) -> Any:
        # As in eqx.filter_jit, Python numbers in a module are static, such as a dropout rate.
        if isinstance(x, equinox_module):
            return jax.tree.map(lambda leaf: leaf if _is_array(leaf) else StaticLeaf(leaf), x)
        return x if _is_array(x) or isinstance(x, numbers.Number) else StaticLeaf(x)

    return jax.tree.map(wrap, tree, is_leaf=lambda x: isinstance(x, equinox_module))


def is_equinox_module(x: Any) -> bool:
    """Checks for an Equinox module. Equinox is optional, and none exists until it is imported."""
    return isinstance(x, getattr(sys.modules.get("equinox"), "Module", ()))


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
    """A returned NNX object that is not in that list, as a graph definition and new variables."""

    graphdef: Any = dataclasses.field(metadata={"static": True})
    value: nnx.State


def list_nodes(tree: PyTree) -> list[Any]:
    """Returns the outermost NNX objects and variables in a pytree."""
    return list(filter(is_node, jax.tree.leaves(tree, is_leaf=is_node)))


def hide_nodes(tree: PyTree, nodes: PyTree) -> PyTree:
    """Replaces the outermost NNX objects of ``nodes`` with slots, wherever they are in ``tree``."""
    slots = {id(node): _NodeSlot(index) for index, node in enumerate(list_nodes(nodes))}
    return jax.tree.map(lambda x: slots.get(id(x), x), tree, is_leaf=is_node)


def split_off_nodes(tree: PyTree) -> tuple[PyTree, PyTree]:
    """Returns one pytree with only the outermost NNX objects, and one with slots in their place."""
    if is_node(tree):
        return tree, None
    nodes = jax.tree.map(lambda x: x if is_node(x) else None, tree, is_leaf=is_node)
    return nodes, hide_nodes(tree, tree)


def holds_hidden_nodes(tree: PyTree) -> bool:
    """Checks whether :func:`restore_leaves` would put an NNX object or variable into a pytree."""

    def is_hidden(x: Any) -> bool:
        return isinstance(x, _NodeSlot | _SplitNode)

    return any(map(is_hidden, jax.tree.leaves(tree, is_leaf=is_hidden)))


def with_copied_objects(tree: PyTree) -> PyTree:
    """Replaces the NNX objects in a pytree with copies that have the same variables."""
    nodes = list_nodes(tree)
    return restore_leaves(hide_nodes(tree, nodes), nnx.clone(nodes, variables=False, graph=True))


def release_flax_cache() -> None:
    """Consumes the cache of an enclosing ``nnx.cached_partial``, which raises if it is unused."""
    with nnx.update_context("jdml"):
        pass


class NodeTracker:
    """Observes a function's NNX arguments, ``nodes``. Create it before calling the function."""

    def __init__(self, caller: str, nodes: PyTree) -> None:
        self._caller = caller
        self._nodes = nodes
        self._splitter = GraphSplitter(nodes)

    def finish(self, results: PyTree) -> tuple[Any, PyTree]:
        """Describes the function's effects, for ``apply_structure`` and :func:`restore_leaves`.

        Returns:
          The arguments' new graph definition, or None if only their arrays have changed. Then the
          results as a plain pytree, which records what they share with any other NNX object.
        """
        if names := self._splitter.undo_traced_attributes():
            warn_once_per_job(
                f"{self._caller}: the array in the attribute {names[0]!r} cannot leave the "
                "function, because Flax treats that attribute as static. To keep it, store it in "
                "an nnx.Variable, or return it.",
                NoEffectWarning,
            )
        structure = self._splitter.find_new_structure()
        objects = [node for node in list_nodes(results) if isinstance(node, nnx.Pytree)]
        owned = {id(x) for _, x in nnx.iter_graph((self._nodes, objects), graph=True) if is_node(x)}

        def split(x: Any) -> Any:
            # A variable of no object, such as a gradient, stays an ordinary pytree.
            if id(x) not in owned:
                return x
            return _SplitNode(*self._splitter.split(x))

        return structure, jax.tree.map(split, hide_nodes(results, self._nodes), is_leaf=is_node)


def restore_leaves(tree: PyTree, nodes: PyTree) -> PyTree:
    """Reverses :func:`wrap_static`, :func:`hide_nodes` and :meth:`NodeTracker.finish`.

    ``nodes`` are the objects for the slots, in the containers in which they were hidden.
    """
    # Both may traverse all variables, and most results need neither.
    get_outermost = functools.cache(lambda: list_nodes(nodes))
    get_merger = functools.cache(lambda: GraphMerger(nodes))

    def restore(x: Any) -> Any:
        if isinstance(x, _SplitNode):
            return get_merger().merge(x.graphdef, unwrap_static(x.value))
        if isinstance(x, _NodeSlot):
            return get_outermost()[x.index]
        return x.value if is_static(x) else x

    hidden = _NodeSlot, _SplitNode, StaticLeaf
    return jax.tree.map(restore, tree, is_leaf=lambda x: isinstance(x, hidden))
