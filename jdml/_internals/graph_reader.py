"""Reads NNX objects whose graph definition is known, many times faster than ``nnx.split``.

``nnx.split`` classifies every attribute and builds a new definition. A reader follows an existing
definition instead, and only checks that the objects have the same classes, attributes, static
values, metadata and shared nodes. It refers to no object and no array between two reads.

A read lists the root, and then the children of one container after another. A *position* is an
index into that list. An *entry* is a leaf of the objects' ``nnx.State``: a variable, or an array
outside of a variable.
"""

import itertools
import operator
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
from flax import nnx
from flax.nnx import graphlib, tracers

_get_metadata = operator.attrgetter("_var_metadata")
_get_trace = operator.attrgetter("_trace_state._jax_trace")

_GetChildren = Callable[[Any], Collection[Any]]
"""Returns the children of a container, as a mapping or a sequence."""

_CHILDREN_OF_BUILTINS: dict[type, _GetChildren] = {
    dict: dict,
    list: tuple,
    tuple: tuple,
    nnx.State: operator.attrgetter("raw_mapping"),
    type(None): lambda _: (),
}


class GraphReader:
    """Finds the entries of objects for which ``nnx.split`` would return an equal ``graphdef``.

    Raises:
      NotImplementedError: the objects hold a ``jax.Ref``, or customize how Flax treats them.
    """

    def __init__(self, graphdef: Any) -> None:
        layout = _GraphLayout(graphdef)
        self._set_raw_value = vars(nnx.Variable)["_raw_value"].__set__
        self._containers = [layout.containers[position] for position in layout.reading_order]
        self._select_static = _make_selector(layout.static_values)
        self._static_values = tuple(layout.static_values.values())
        self._static_classes = list(map(type, self._static_values))
        self._select_variables = _make_selector(layout.variables)
        self._variable_classes = [variable.type for variable in layout.variables.values()]
        self._metadata = [dict(variable.metadata) for variable in layout.variables.values()]
        self._select_distinct = _make_selector(layout.position_by_index.values())
        self._references = layout.references
        self._select_entries = _make_selector(layout.entries)
        self._is_variable = [position in layout.variables for position in layout.entries]

    def read_entries(self, root: Any) -> Sequence[Any] | None:
        """Returns the entries, or None if the objects differ. It may also raise an error then."""
        found = [root]
        for position, expected_class, get_children, num_children, put_in_order in self._containers:
            container = found[position]
            if type(container) is not expected_class:
                return None
            children = get_children(container)
            if len(children) != num_children:
                return None
            found += put_in_order(children)
        if not (self._has_static_values(found) and self._has_variables(found)):
            return None
        return self._select_entries(found) if self._has_sharing(found) else None

    def get_values(self, entries: Sequence[Any]) -> list[Any]:
        """Returns the pytree of arrays in each entry."""
        pairs = zip(entries, self._is_variable, strict=True)
        return [entry._raw_value if is_variable else entry for entry, is_variable in pairs]

    def set_values(self, entries: Sequence[Any], values: Sequence[Any]) -> None:
        """Reverses :meth:`get_values` for the variables, and ignores the other entries."""
        variables = itertools.compress(entries, self._is_variable)
        new_values = itertools.compress(values, self._is_variable)
        # No Python code runs in this loop, so that Ctrl-C cannot leave half of an update.
        list(map(self._set_raw_value, variables, new_values))

    def _has_static_values(self, found: list[Any]) -> bool:
        values = self._select_static(found)
        # The classes matter, because a variable or an array can be equal to a static number.
        return list(map(type, values)) == self._static_classes and values == self._static_values

    def _has_variables(self, found: list[Any]) -> bool:
        variables = self._select_variables(found)
        if list(map(type, variables)) != self._variable_classes:
            return False
        if list(map(_get_metadata, variables)) != self._metadata:
            return False
        # Flax refuses to update a variable that belongs to another trace.
        return list(map(_get_trace, variables)) == [tracers.current_jax_trace()] * len(variables)

    def _has_sharing(self, found: list[Any]) -> bool:
        """Checks that the expected objects and variables appear repeatedly, and no others."""
        distinct = self._select_distinct(found)
        if len(set(map(id, distinct))) != len(distinct):
            return False
        return all(found[position] is found[first] for position, first in self._references)


class _Container(NamedTuple):
    """An NNX object or a pytree node. ``put_in_order`` makes a tuple of its children."""

    position: int
    expected_class: type
    get_children: _GetChildren
    num_children: int
    put_in_order: Callable[[Any], tuple[Any, ...]]


class _GraphLayout:
    """The positions of all parts of a graph definition.

    Attributes:
      containers, static_values, variables: These parts by position; the last as Flax defines them.
      reading_order: The positions of the containers, in the order of their children's positions.
      entries: The positions of the entries.
      position_by_index: Flax's index of each object and variable → its first position.
      references: Each later position of a shared one, and its first.
    """

    def __init__(self, graphdef: Any) -> None:
        self.containers: dict[int, _Container] = {}
        self.static_values: dict[int, Any] = {}
        self.variables: dict[int, Any] = {}
        self.reading_order: list[int] = []
        self.entries: list[int] = []
        self.position_by_index: dict[int, int] = {}
        self.references: list[tuple[int, int]] = []
        self._nodes = iter(graphdef.nodes)
        self._attributes = iter(graphdef.attributes)
        self._positions = itertools.count()
        self._add_node(next(self._positions))

    def _add_node(self, position: int) -> None:
        """Consumes the next node of the definition, with all of its descendants."""
        node = next(self._nodes)
        if isinstance(node, graphlib.NodeRef):
            self.references.append((position, self.position_by_index[node.index]))
            return
        if node.index is not None:
            self.position_by_index[node.index] = position
        if isinstance(node, graphlib.NodeDef):
            self._add_container(position, node)
        elif _is_ordinary_variable(node):
            self.variables[position] = node
            self.entries.append(position)
        else:
            raise NotImplementedError(f"cannot read {node}")

    def _add_container(self, position: int, node: Any) -> None:
        self.reading_order.append(position)
        expected_class = node.type
        keys: list[Hashable] = []
        if node.type is graphlib.GenericPytree:
            expected_class, node_data = _get_node_data(node.metadata.treedef)
            get_children: _GetChildren = _list_children_and_node_data
            self.static_values[next(self._positions)] = node_data
            keys += [-1, *map(node.metadata.key_index.get, self._add_children(node))]
        elif node.type in _CHILDREN_OF_BUILTINS:
            get_children = _CHILDREN_OF_BUILTINS[node.type]
            keys += self._add_children(node)
        elif getattr(node.type, "_graph_node_flatten", None) is nnx.Pytree._graph_node_flatten:
            get_children = vars
            keys += map(str, self._add_children(node))  # An nnx.List has integers as its keys.
        else:
            raise NotImplementedError(f"cannot read {node.type}")
        self.containers[position] = _Container(
            position, expected_class, get_children, len(keys), _make_selector(keys)
        )

    def _add_children(self, node: Any) -> list[Hashable]:
        """Consumes the attributes of a container, and returns their keys."""
        keys = []
        for position in list(itertools.islice(self._positions, node.num_attributes)):
            key, attribute = next(self._attributes)
            keys.append(key)
            if isinstance(attribute, graphlib.Static):
                self.static_values[position] = attribute.value
            elif isinstance(attribute, graphlib.LeafAttr):
                self.entries.append(position)
            else:
                self._add_node(position)
        return keys


def _make_selector(keys: Iterable[Hashable]) -> Callable[[Any], tuple[Any, ...]]:
    """Works like ``operator.itemgetter``, but returns a tuple for any number of keys."""
    match list(keys):
        case []:
            return lambda _: ()
        case [key]:
            return lambda items: (items[key],)
        case several:
            return operator.itemgetter(*several)


def _get_node_data(treedef: Any) -> tuple[type, Any]:
    """Returns the class of a pytree's root, and its static data as a flattening reports it."""
    node_class, node_data = treedef.node_data()
    if node_data is None and issubclass(node_class, tuple):  # a named tuple
        return node_class, node_class
    return node_class, node_data


def _list_children_and_node_data(node: Any) -> tuple[Any, ...]:
    flattened: Any = jax.tree_util.default_registry.flatten_one_level(node)
    children, node_data = flattened
    return *children, node_data


def _is_ordinary_variable(node: Any) -> bool:
    """Checks for a variable that ``nnx.update`` changes only by replacing its raw value."""
    if not isinstance(node, graphlib.VariableDef) or node.array_refdef is not None:
        return False
    methods = "update_from_state", "__setattr__"
    return all(getattr(node.type, name) is getattr(nnx.Variable, name) for name in methods)
