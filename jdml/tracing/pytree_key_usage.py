"""Finds out whether a function of a pytree reads the tree's names, or only maps over its leaves."""

from collections.abc import Callable
from typing import Any, NoReturn

import jax

from jdml._typing import PyTree


class _StructureWasRead(BaseException):
    """No ``Exception``, so that the function under test does not catch it."""


class KeylessTree:
    """A pytree that ``jax.tree.map`` can visit, and that refuses all other questions.

    It has no paths, no items and no attributes. ``isinstance`` fails too, because Python asks an
    object of another type for its ``__class__``.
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
    """Whether the function can be traced for a :class:`NamelessTree` with such leaves.

    It then treats all trees with the same leaves alike. The trace is quick, because it has only one
    leaf of each shape and dtype.
    """

    def of_leaves(leaves: list[jax.Array]) -> None:
        with jax.disable_jit():  # jit reads the paths of its arguments, for its messages
            function(KeylessTree(leaves))

    leaves = jax.tree.leaves(shapes)
    distinct = list(dict.fromkeys(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in leaves))
    try:
        jax.eval_shape(of_leaves, distinct)
    except (_StructureWasRead, Exception):  # a function that expects a dict may fail in any way
        return False
    return True


def keyless_trees_to_lists(tree: PyTree) -> PyTree:
    """The tree with a list in the place of each :class:`NamelessTree`, so that it has paths."""

    def is_nameless(x: Any) -> bool:
        return type(x) is KeylessTree

    return jax.tree.map(
        lambda x: _get_leaves(x) if is_nameless(x) else x, tree, is_leaf=is_nameless
    )
