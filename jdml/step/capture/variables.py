"""Carries in-place updates of bare NNX variables out of a traced function.

A bare variable is passed in a plain pytree, such as an ``nnx.State``, so the function gets a copy.
Programs for ``jax.jit`` return the changed copy, and may still use the original. Programs for
``nnx.jit`` expect the original to change. So a change is written back unless it is returned.
"""

import collections
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from flax import nnx

from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import ResultWarning
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.specs import is_node

VariablePlaces = dict[int, list[int]]
"""Argument index → indices into :func:`list_variables` of that argument."""


def is_variable(node: Any) -> bool:
    """Checks for an NNX variable."""
    return isinstance(node, nnx.Variable)


def list_variables(tree: PyTree) -> list[Any]:
    """Returns the NNX variables in a pytree."""
    return list(filter(is_variable, jax.tree.leaves(tree, is_leaf=is_variable)))


def flag_nnx_params(tree: PyTree) -> list[bool]:
    """Returns for each leaf whether it is inside an ``nnx.Param``."""
    flags = []
    for node in jax.tree.leaves(tree, is_leaf=lambda node: isinstance(node, nnx.Param)):
        flags += [isinstance(node, nnx.Param)] * len(jax.tree.leaves(node))
    return flags


def copy_variables(tree: PyTree) -> PyTree:
    """Returns a pytree with the same arrays, in variables that belong to the current trace."""

    def copy(node: Any) -> Any:
        if type(node) is dict:  # JAX would sort its keys.
            return {key: copy_variables(value) for key, value in node.items()}
        return node

    return jax.tree.map(copy, tree, is_leaf=lambda node: type(node) is dict)


def identify_contents(variable: Any) -> Hashable:
    """Returns a value that changes with the arrays and the metadata, while those arrays live."""
    arrays, structure = jax.tree.flatten(variable)
    return structure, tuple(map(id, arrays))


def check_no_hijax(caller: str, tree: PyTree) -> None:
    """Raises ``ValueError`` for a hijax variable, which is a pytree leaf without an array type."""
    for path, leaf in leaves_with_paths(tree):
        if is_variable(leaf):
            raise ValueError(
                f"{caller}: {path} is a hijax variable, which is not supported. Create the model "
                "without hijax=True."
            ) from None


class VariableTracker:
    """Observes the bare variables of one argument. Create it before calling the function."""

    def __init__(self, argument: PyTree) -> None:
        self._leaves, self._structure = jax.tree.flatten(argument, is_leaf=is_variable)
        self._variables = list(filter(is_variable, self._leaves))
        self._snapshots = copy_variables(self._variables)

    def find_changed(self, results: PyTree) -> list[int]:
        """Returns the indices of the changed variables that are not among ``results``."""
        if not self._variables:
            return []
        returned = set(map(id, list_variables(results)))
        changed = []
        for index, variable in enumerate(self._variables):
            is_changed = identify_contents(variable) != identify_contents(self._snapshots[index])
            if is_changed and id(variable) not in returned:
                changed.append(index)
        return changed

    def has_counterpart(self, results: PyTree, trackers: Iterable[VariableTracker]) -> bool:
        """Checks for a new version of the whole argument in ``results``, as from ``jax.tree.map``.

        The variables of the arguments, which ``trackers`` observe, are not new.
        """
        passed = {id(variable) for tracker in trackers for variable in tracker._variables}
        suffixes: set[tuple[str, tuple[int, ...]]] = set()
        for path, leaf in leaves_with_paths(results, is_leaf=lambda node: id(node) in passed):
            if isinstance(leaf, jax.Array):
                keys = path.split("/")
                suffixes.update(("/".join(keys[start:]), leaf.shape) for start in range(len(keys)))
        own = leaves_with_paths(self.select(range(len(self._variables))))
        # Positions in a tuple would match by coincidence.
        has_names = any(not path.replace("/", "").isdigit() for path, _ in own)
        return has_names and all((path, np.shape(leaf)) in suffixes for path, leaf in own)

    def select(self, indices: Sequence[int]) -> PyTree:
        """Returns the argument with only these variables, and None in place of all other leaves."""
        selected = {id(self._variables[index]) for index in indices}
        leaves = [leaf if id(leaf) in selected else None for leaf in self._leaves]
        return jax.tree.unflatten(self._structure, leaves)


def write_back(arguments: Sequence[Any], places: VariablePlaces, updates: Sequence[PyTree]) -> None:
    """Applies one :meth:`VariableTracker.select` to each of the arguments in ``places``."""
    for (argument, indices), update in zip(places.items(), updates, strict=True):
        originals = list_variables(arguments[argument])
        for index, variable in zip(indices, list_variables(update), strict=True):
            originals[index].update_from_state(variable)


def find_shared_variable(results: PyTree, variables: PyTree) -> str | None:
    """Returns the path in ``results`` of one of ``variables`` that is outside of any NNX object."""
    ids = set(map(id, list_variables(variables)))
    for path, node in leaves_with_paths(results, is_leaf=is_node):
        if id(node) in ids:
            return path
    return None


def warn_of_write_back(caller: str, function: str, name: str, way_to_keep: str) -> None:
    """Warns that bare variables of the argument ``name`` change, unlike in JAX."""
    warn_once_per_job(
        f"{caller}: {function} changes variables of {name!r} without returning them, so the "
        "caller's variables change too, as in NNX. To leave those unchanged, as JAX does, "
        f"begin {function} with {name} = nnx.clone({name}). To keep the changes, "
        f"{way_to_keep}.",
        ResultWarning,
    )


def warn_of_shared_result(caller: str, function: str, path: str, way_to_keep: str) -> None:
    """Warns that a returned variable follows its object, of which JAX gives a snapshot."""
    warn_once_per_job(
        f"{caller}: {function} returns a variable of its arguments at {path!r}, so that result "
        "changes with every later update, as in NNX. For a snapshot, as in JAX, "
        f"return nnx.clone(...) of it. To keep sharing the variable, {way_to_keep}.",
        ResultWarning,
    )


class RepeatedVariables:
    """The bare variables that a call passes more than once. It holds no arrays.

    Args:
      arguments: Index → value, for the arguments that are passed as plain pytrees.
      owned: The state of the NNX objects in the other arguments.
    """

    def __init__(self, arguments: Mapping[int, PyTree], owned: PyTree) -> None:
        counts = collections.Counter(map(id, list_variables((arguments, owned))))
        self._paths = {}
        for argument, tree in arguments.items():
            leaves = leaves_with_paths(tree, is_leaf=is_variable)
            variables = [(path, leaf) for path, leaf in leaves if is_variable(leaf)]
            for index, (path, variable) in enumerate(variables):
                if counts[id(variable)] > 1:
                    self._paths[argument, index] = path

    def warn_if_updated(self, caller: str, places: VariablePlaces) -> None:
        """Warns if one copy of such a variable has changed, which its other copies do not see."""
        for (argument, index), path in self._paths.items():
            if index in places.get(argument, ()):
                warn_once_per_job(
                    f"{caller}: the function changes the variable {path!r} of argument {argument}, "
                    "which is passed twice, and its other copy does not see that change. Pass it "
                    "once, or pass an nnx.clone.",
                    ResultWarning,
                )
                return
