"""Splits and merges NNX objects with their identities, as ``nnx.jit`` does.

Flax's public ``update_context`` must enclose both a call and its trace, but jdml traces a step
apart from its calls. These classes use the functions below that context.
"""

import contextlib
import functools
import types
from typing import Any

import jax
from flax import nnx
from flax.nnx import graphlib


class GraphSplitter:
    """Describes what a function does to NNX objects. Create it before calling the function."""

    def __init__(self, nodes: Any) -> None:
        self._nodes = nodes
        self._before = graphlib.RefMap()
        self._after = graphlib.RefMap()
        self._graphdef = _flatten(nodes, self._before).with_same_outer_index()
        self._attributes = [(x, dict(vars(x))) for x in self._before if isinstance(x, nnx.Pytree)]

    def undo_traced_attributes(self) -> list[str]:
        """Resets the static attributes that have been given a tracer, and returns their names."""
        names = []
        for node, before in self._attributes:
            for name, value in list(vars(node).items()):
                is_static = node._pytree__is_pytree and not node._pytree__nodes.get(name)
                if not is_static or value is before.get(name) or not _holds_tracer(value, {}):
                    continue
                names.append(name)
                if name in before:
                    setattr(node, name, before[name])
                else:
                    delattr(node, name)
        return names

    def find_new_structure(self) -> Any:
        """Returns the objects' graph definition, or None if only their arrays have changed."""
        graphdef = _flatten(self._nodes, self._after, self._before)
        return None if graphdef == self._graphdef else graphdef

    def split(self, node: Any) -> tuple[Any, nnx.State]:
        """Splits a result, after :meth:`find_new_structure`.

        The state omits what the result shares with the objects, or with an earlier result.
        """
        graphdef, variables = graphlib.flatten([node], ref_index=self._after, graph=True)
        return graphdef, nnx.from_flat_state(variables)


class GraphMerger:
    """Reverses :meth:`GraphSplitter.split`, for objects that already have their new structure."""

    def __init__(self, nodes: Any) -> None:
        self._by_index = _index_objects(nodes)

    def merge(self, graphdef: Any, state: nnx.State) -> Any:
        """Rebuilds a result. Results must be merged in the order in which they were split."""
        return graphlib.unflatten(graphdef, state, index_ref=self._by_index)[0]


def apply_structure(nodes: Any, graphdef: Any, state: nnx.State) -> None:
    """Updates objects in place to a :meth:`GraphSplitter.find_new_structure` and its state.

    The state may hold the objects' own variables, which are then not written to.
    """
    unchanged = set(map(id, nnx.to_flat_state(state).leaves))
    by_index = _index_objects(nodes)
    for index, node in list(by_index.items()):
        if id(node) in unchanged:
            del by_index[index]
    owners = [(x, x._pytree__state) for x in by_index.values() if isinstance(x, nnx.Pytree)]
    graphlib.unflatten(graphdef, state, outer_index_outer_ref=by_index)
    # Flax has given all objects to the current trace, also those that a step only closes over.
    for node, trace_state in owners:
        vars(node)["_pytree__state"] = trace_state


def update_objects(nodes: Any, state: Any) -> None:
    """Works like ``nnx.update``, also for an array in an immutable attribute such as a tuple."""
    try:
        nnx.update(nodes, state)
    except ValueError:  # Rebuilding the attributes is slower, and replaces their containers.
        graphdef, old = nnx.split(nodes, graph=True)
        apply_structure(nodes, graphdef.with_same_outer_index(), nnx.merge_state(old, state))


def unwrap_prefix(node: Any) -> Any:
    """Returns the state for which ``nnx.prefix`` has replaced an object; else ``node`` itself."""
    return getattr(node, "__state__", node) if type(node).__name__ == "TreeState" else node


def _holds_tracer(value: Any, seen: dict[int, Any]) -> bool:
    """Searches a pytree, and what its functions capture. ``seen`` holds the visited leaves."""
    try:
        # A module may be cyclic, and a function that captures one may read only its settings.
        leaves = jax.tree.leaves(value, is_leaf=lambda x: bool(seen) and isinstance(x, nnx.Pytree))
    except ValueError:  # JAX cannot sort the keys of every dict.
        return False
    for leaf in leaves:
        if id(leaf) in seen:
            continue
        seen[id(leaf)] = leaf
        if isinstance(leaf, jax.core.Tracer) or _holds_tracer(_list_captured(leaf), seen):
            return True
    return False


def _list_captured(function: Any) -> list[Any]:
    if isinstance(function, functools.partial):
        return [function.func, function.args, function.keywords]
    if not isinstance(function, types.FunctionType):
        return []
    captured: list[Any] = [function.__defaults__, function.__kwdefaults__]
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has not been assigned yet.
            captured.append(cell.cell_contents)
    return captured


def _index_objects(nodes: Any) -> Any:
    indices = graphlib.RefMap()
    _flatten(nodes, indices)
    return graphlib.IndexMap.from_refmap(indices)


def _flatten(nodes: Any, indices: Any, earlier_indices: Any = None) -> Any:
    """Returns the graph definition, and adds each object and variable to ``indices``."""
    return graphlib.flatten(
        nodes, with_paths=False, ref_index=indices, ref_outer_index=earlier_indices, graph=True
    )[0]
