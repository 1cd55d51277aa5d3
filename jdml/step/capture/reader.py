"""Flattens a call that has the structure of an earlier one, for the fast path of a warm step.

``CallArguments.from_call`` classifies every argument and runs ``nnx.split``, which is slow. A
``CallReader`` only compares a call with the known structure, and collects its arrays.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax

from jdml._internals.graph_reader import GraphReader
from jdml._typing import PyTree
from jdml.step.capture.leaves import StaticLeaf, is_static, split_off_nodes
from jdml.step.capture.variables import is_variable


@dataclasses.dataclass(frozen=True)
class CallStructure:
    """All of a ``CallArguments`` but its arrays, as a cache key.

    Attributes:
      graphdef: The definition of the NNX objects. It is only compared, because hashing it is slow.
      modules: The indices of the arguments that hold these objects.
      keywords: The names of the arguments that are passed by keyword.
      treedef: The pytree structure of ``(variables, args)``, which includes the static values.
      context: Whatever else the cached value depends on.
    """

    graphdef: Any = dataclasses.field(hash=False)
    modules: tuple[int, ...]
    keywords: tuple[str, ...]
    treedef: Any
    context: Any


class TreeTemplate:
    """Flattens and rebuilds pytrees that ``wrap_static`` would give the structure of ``wrapped``.

    It calls no Python function for each array, and holds no arrays.
    """

    def __init__(self, wrapped: PyTree) -> None:
        leaves, structure = jax.tree.flatten(wrapped, is_leaf=is_static)
        self._structure: Any = structure
        self._static = [(index, leaf) for index, leaf in enumerate(leaves) if is_static(leaf)]

    def flatten(self, tree: PyTree) -> list[Any] | None:
        """Returns the other leaves, or None if the structure or a static leaf differs."""
        leaves, structure = jax.tree.flatten(tree)
        if structure != self._structure:
            return None
        for index, expected in reversed(self._static):
            if StaticLeaf(leaves.pop(index)) != expected:
                return None
        return leaves

    def unflatten(self, arrays: Sequence[Any]) -> PyTree:
        """Reverses :meth:`flatten`."""
        leaves = list(arrays)
        for index, leaf in self._static:
            leaves.insert(index, leaf.value)
        return self._structure.unflatten(leaves)


class FlatCall(NamedTuple):
    """The arguments of one call.

    Attributes:
      leaves: Their arrays and numbers, those of NNX objects first.
      entries: The variables of those objects, and their arrays outside of variables.
      modules, originals: As in ``CallArguments``.
    """

    leaves: list[Any]
    entries: Sequence[Any]
    modules: dict[int, Any]
    originals: tuple[Any, ...]


class CallReader:
    """Recognizes the calls of one structure, from ``CallArguments.from_call``.

    It does not check the leaves, so the caller must compare their classes with those of a parsed
    call. A string in place of an array, for example, is part of another structure.

    Args:
      structure: The expected structure.
      leaves: Those of any call with this structure. They are not retained.

    Raises:
      NotImplementedError: the NNX objects are of a kind that only ``nnx.split`` can read.
    """

    def __init__(self, structure: CallStructure, leaves: Sequence[Any]) -> None:
        variables, args = structure.treedef.unflatten(leaves)
        self._structure = structure
        self._num_arguments = len(args)
        self._graph = GraphReader(structure.graphdef) if structure.modules else None
        values = []
        if self._graph:
            values = self._graph.get_values(jax.tree.leaves(variables, is_leaf=is_variable))
        self._values = TreeTemplate(values)
        # A static argument is compared as a whole, although it may be a pytree.
        self._static_arguments = {index: x for index, x in enumerate(args) if is_static(x)}
        self._others = TreeTemplate([None if is_static(x) else x for x in args])

    def read(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> FlatCall | None:
        """Flattens a call. It returns None, or raises any error, if the structure differs."""
        originals = (*args, *kwargs.values())
        if len(originals) != self._num_arguments or tuple(kwargs) != self._structure.keywords:
            return None
        others = list(originals)
        for index, expected in self._static_arguments.items():
            if StaticLeaf(originals[index]) != expected:
                return None
            others[index] = None
        modules = {}
        for index in self._structure.modules:
            modules[index], others[index] = split_off_nodes(originals[index])
        other_leaves = self._others.flatten(others)
        if other_leaves is None:
            return None
        if self._graph is None:
            return FlatCall(other_leaves, [], modules, originals)

        entries = self._graph.read_entries(tuple(modules.values()))
        if entries is None:
            return None
        variable_leaves = self._values.flatten(self._graph.get_values(entries))
        if variable_leaves is None:
            return None
        return FlatCall(variable_leaves + other_leaves, entries, modules, originals)

    def update_variables(self, call: FlatCall, arrays: Sequence[Any]) -> None:
        """Replaces the arrays in a call's variables, given one for each leaf of its NNX objects."""
        if self._graph:
            self._graph.set_values(call.entries, self._values.unflatten(arrays))
