"""Tests whether a function reads the keys of a pytree, or only maps over its leaves.

The Trainer uses this to learn whether an optimizer depends on the names of the parameters. The
function is traced on a pytree that raises as soon as its structure is inspected::

    ignores_pytree_keys(lambda tree: jax.tree.map(jnp.sin, tree), params)   # True
    ignores_pytree_keys(lambda tree: tree["bias"], params)                  # False
"""

from collections.abc import Callable
from typing import Any, NoReturn

import jax

from jdml._typing import PyTree


class _StructureWasRead(BaseException):
    """Raised on inspecting a ``KeylessTree``; ``except Exception`` deliberately misses it."""


class KeylessTree:
    """A pytree that supports ``jax.tree.map``, but raises on any other access.

    It has no key paths, items or attributes. Even ``isinstance(tree, dict)`` raises, because Python
    reads ``__class__`` when the type does not match.
    """

    def __init__(self, leaves: Any) -> None:
        self.leaves = list(leaves)

    def __getattribute__(self, name: str) -> NoReturn:
        raise _StructureWasRead


def _get_leaves(tree: KeylessTree) -> list[Any]:
    return object.__getattribute__(tree, "leaves")


def _reject_key_access(tree: KeylessTree) -> NoReturn:
    raise _StructureWasRead


jax.tree_util.register_pytree_with_keys(
    KeylessTree,
    flatten_with_keys=_reject_key_access,
    unflatten_func=lambda _, leaves: KeylessTree(leaves),
    flatten_func=lambda tree: (_get_leaves(tree), None),
)


def ignores_pytree_keys(function: Callable[[PyTree], PyTree], shapes: PyTree) -> bool:
    """Checks whether ``function`` can be traced on a :class:`KeylessTree`.

    If so, the function treats all trees with the same leaves alike. To keep the trace fast, the
    tree has only one leaf for each distinct shape and dtype in ``shapes``.
    """

    def call_with_keyless_tree(leaves: list[jax.Array]) -> None:
        with jax.disable_jit():  # jit reads key paths for its error messages.
            function(KeylessTree(leaves))

    leaves = jax.tree.leaves(shapes)
    distinct = list(dict.fromkeys(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in leaves))
    try:
        jax.eval_shape(call_with_keyless_tree, distinct)
    except _StructureWasRead, Exception:  # A function that expects a dict may raise anything.
        return False
    return True


def keyless_trees_to_lists(tree: PyTree) -> PyTree:
    """Replaces each :class:`KeylessTree` in ``tree`` by a list, so that key paths work again."""

    def is_keyless(x: Any) -> bool:
        return type(x) is KeylessTree

    return jax.tree.map(lambda x: _get_leaves(x) if is_keyless(x) else x, tree, is_leaf=is_keyless)
