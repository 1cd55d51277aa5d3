"""Lets a step take ``jax.Ref`` arguments, by compiling it as a function of their arrays::

    step(ref, x)                          # the user's step writes to the Ref
    array = step(RefValue(array), x)      # the compiled step returns its new value

A Ref is thus planned, sharded and donated like any other state. After a call, the user's Ref holds
the new array, in the step's layout.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import jax

from jdml._internals.refs import discharge_refs, get_array, make_ref, set_array
from jdml._typing import PyTree
from jdml.tracing.call import trace_call
from jdml.tracing.interpret import evaluate


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class RefValue:
    """A pytree node that stands for a Ref. ``value`` is its array, or the type of that."""

    value: Any


def is_ref_value(node: Any) -> bool:
    return isinstance(node, RefValue)


def find_refs(tree: PyTree) -> dict[int, jax.Ref]:
    """Returns leaf index → Ref."""
    leaves = enumerate(jax.tree.leaves(tree))
    return {index: leaf for index, leaf in leaves if isinstance(leaf, jax.Ref)}


def find_ref_values(tree: PyTree) -> list[int]:
    """Returns the indices of the leaves that are inside a :class:`RefValue`."""
    nodes = jax.tree.leaves(tree, is_leaf=is_ref_value)
    return [index for index, node in enumerate(nodes) if is_ref_value(node)]


def to_ref_values(tree: PyTree) -> PyTree:
    """Replaces each Ref with a :class:`RefValue`, without copying its array."""
    return jax.tree.map(lambda x: RefValue(get_array(x)) if isinstance(x, jax.Ref) else x, tree)


def to_refs(tree: PyTree, existing: Mapping[int, jax.Ref]) -> PyTree:
    """Turns each ``RefValue`` that holds an array back into a Ref.

    ``existing`` maps leaf indices to Refs, which are updated in place. The other Refs are new.
    """
    nodes, structure = jax.tree.flatten(tree, is_leaf=is_ref_value)
    for index, node in enumerate(nodes):
        if not is_ref_value(node) or isinstance(node.value, jax.ShapeDtypeStruct):
            continue
        if index in existing:
            set_array(existing[index], node.value)
            nodes[index] = existing[index]
        else:
            nodes[index] = make_ref(node.value)
    return jax.tree.unflatten(structure, nodes)


def call_with_refs(function: Callable[..., PyTree], *args: PyTree) -> PyTree:
    """Calls a function with a Ref for each ``RefValue``, but adds no Ref to the current trace.

    A Ref among its results becomes a ``RefValue`` with its final value.
    """

    def new_ref(node: Any) -> Any:
        return jax.new_ref(node.value) if is_ref_value(node) else node

    def call(*args: PyTree) -> PyTree:
        return to_ref_values(function(*jax.tree.map(new_ref, args, is_leaf=is_ref_value)))

    # Discharging rewrites the reads and writes of Refs as pure operations on their arrays.
    traced = trace_call(call, *args)
    return traced.rebuild(evaluate(discharge_refs(traced.jaxpr), traced.inputs))
