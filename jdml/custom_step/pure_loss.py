"""Turns one call of a user's loss, which may update NNX objects, into a pure function.

``jdml.value_and_grad`` creates a ``PureLoss``, differentiates it, and then calls ``finish`` to
apply the updates to the user's objects.

The loss runs on copies. NNX objects (*nodes*) are copied together, so that they keep sharing
variables. Bare variables are copied as pytrees. In NNX's tree mode (``graph=False``), all variables
are bare.
"""

import sys
from collections.abc import Callable, Sequence
from typing import Any

import jax
from flax import nnx
from flax.errors import TraceContextError

from jdml._internals.graphs import apply_structure, update_objects
from jdml._typing import PyTree
from jdml.compiler.loss_passes.calls import find_changed_variables
from jdml.custom_step.graph_mode import GraphMode
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import ResultWarning
from jdml.sharding.paths import holds_modules, leaves_with_paths
from jdml.sharding.specs import is_node
from jdml.step.capture.arguments import parameter_positions
from jdml.step.capture.leaves import (
    NodeTracker,
    StaticLeaf,
    hide_nodes,
    is_equinox_module,
    is_static,
    list_nodes,
    restore_leaves,
)
from jdml.step.capture.variables import (
    RepeatedVariables,
    VariablePlaces,
    VariableTracker,
    check_no_hijax,
    copy_variables,
    find_shared_variable,
    flag_nnx_params,
    identify_contents,
    list_variables,
    warn_of_shared_result,
    warn_of_write_back,
    write_back,
)

CALLER = "jdml.value_and_grad"


class PureLoss:
    """One call of a loss, as a function ``params -> (loss, (aux, changes to NNX variables))``.

    Attributes:
      params: For each differentiated argument, a pytree with the structure of its gradient.
    """

    def __init__(
        self,
        fun: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        selectors: Sequence[int | nnx.DiffState],
        has_aux: bool,
        mode: GraphMode,
    ) -> None:
        self._mode = mode
        self._fun = fun
        self._has_aux = has_aux
        self._keywords = list(kwargs)
        self._arguments = [*args, *kwargs.values()]
        self._param_positions = _resolve_positions(selectors, len(args))
        # Both are keyed by the position in `_arguments`.
        self._nodes: dict[int, list[Any]] = {}
        self._with_bare_variables: dict[int, PyTree] = {}
        for position, argument in enumerate(self._arguments):
            if _is_graph(argument, mode):
                self._nodes[position] = list_nodes(argument)
            elif list_variables(argument):
                self._with_bare_variables[position] = argument
        self.params = []
        selected_ids: set[int] = set()
        for position, selector in zip(self._param_positions, selectors, strict=True):
            nnx_filter = _get_filter(selector, mode) if position in self._nodes else None
            self.params.append(_select_params(args[position], nnx_filter, selected_ids))
            if position in self._nodes:
                check_no_hijax(CALLER, self.params[-1])
        self._warn_of_repeated_params(selected_ids)
        # `__call__` records these three for `finish`.
        self._new_structure: Any = None
        self._updated_places: VariablePlaces = {}
        self._shared_param: str | None = None

    def __call__(self, params: list[PyTree]) -> tuple[Any, tuple[Any, PyTree]]:
        # NNX lets only the trace that created a variable change it, so the loss gets copies.
        copies = nnx.clone(self._nodes, graph=True)
        arguments = self._make_arguments(copies, params)
        variables = nnx.state(copies, graph=True)
        before = copy_variables(variables)
        bare = {index: VariableTracker(arguments[index]) for index in self._with_bare_variables}
        tracker = NodeTracker(CALLER, copies if self._mode.updates_graphs else ())
        value, aux = self._call_user_loss(arguments)
        if self._mode.updates_graphs:
            # If aux shares a parameter with the model, it changes when the step updates the model,
            # so `finish` warns. Other variables, such as statistics, are already final.
            own_params = nnx.filter_state(variables, nnx.Param)
            self._shared_param = find_shared_variable({"aux": hide_nodes(aux, copies)}, own_params)
        self._new_structure, aux = tracker.finish(aux)
        after = nnx.state(copies, graph=True) if self._mode.updates_graphs else variables
        changed = self._find_changed_state(before, variables, after)
        return value, (aux, (changed, self._find_bare_updates(bare, aux)))

    def describe(self) -> tuple[Callable[..., Any], list[str]]:
        """Returns the user's loss and the paths of its parameters, for JAX's tracer errors."""
        paths = []
        for position, tree in zip(self._param_positions, self.params, strict=True):
            paths += [path for path, _ in leaves_with_paths({self._get_name(position): tree})]
        return self._fun, paths

    def pair_with_old_values(self, changes: PyTree) -> list[tuple[Any, Any]]:
        """Returns ``(old, new)`` for each leaf of the last call's changes to existing variables."""
        changed, bare_updates = changes
        pairs = []
        if new_leaves := leaves_with_paths(changed):
            old_leaves = dict(leaves_with_paths(nnx.state(self._nodes, graph=True)))
            pairs += [(old_leaves[path], new) for path, new in new_leaves if path in old_leaves]
        for position, update in zip(self._updated_places, bare_updates, strict=True):
            old_leaves = dict(leaves_with_paths(self._arguments[position]))
            pairs += [(old_leaves.get(path), new) for path, new in leaves_with_paths(update)]
        return pairs

    def find_non_params(self) -> list[int]:
        """Returns the indices of the leaves of ``params`` that only NNX's tree mode puts there."""
        if self._mode.updates_graphs or self._mode.is_explicit:
            return []
        is_non_param = []
        for position, tree in zip(self._param_positions, self.params, strict=True):
            parts = jax.tree.leaves(self._arguments[position], is_leaf=_is_model)
            structure: Any = jax.tree.structure(self._arguments[position], is_leaf=_is_model)
            for part, selected in zip(parts, structure.flatten_up_to(tree), strict=True):
                # Beside a module, as in (model, temperature), every array is a parameter.
                is_module = isinstance(part, nnx.Pytree)
                for is_param in flag_nnx_params(selected):
                    is_non_param.append(is_module and not is_param)
        return [index for index, is_other in enumerate(is_non_param) if is_other]

    def _get_name(self, position: int) -> str:
        names = dict(enumerate(parameter_positions(self._fun)))
        return names.get(position, f"args[{position}]")

    def finish(self, aux: PyTree, changes: PyTree, grads: list[PyTree]) -> tuple[Any, list[PyTree]]:
        """Applies the changes of the last call, and returns ``(aux, grads)`` for the user."""
        changed, bare_updates = changes
        self._update_nodes(changed)
        if self._shared_param is not None and not self._mode.is_explicit:
            warn_of_shared_result(CALLER, "the loss", self._shared_param, "pass graph=True")
        if self._updated_places:
            owned = nnx.state(self._nodes, graph=True)
            repeated = RepeatedVariables(self._with_bare_variables, owned)
            repeated.warn_if_updated(CALLER, self._updated_places)
            self._write_back(bare_updates)
        if self._nodes and not self._mode.updates_graphs:
            grads = self._as_modules(grads)
        return restore_leaves(aux, self._nodes if self._mode.updates_graphs else ()), grads

    def _write_back(self, updates: list[PyTree]) -> None:
        for (position, indices), update in zip(self._updated_places.items(), updates, strict=True):
            try:
                write_back(self._arguments, {position: indices}, [update])
            except TraceContextError:
                # NNX cannot change a variable of an outer trace, so this code is for jax.grad,
                # which discards the changes to a differentiated argument.
                if position not in self._param_positions:
                    raise
                continue
            argument = self._arguments[position]
            is_state = not is_node(argument) and not holds_modules(argument)
            if is_state and position in self._param_positions and not self._mode.is_explicit:
                warn_of_write_back(CALLER, "the loss", self._get_name(position), "pass graph=True")

    def _warn_of_repeated_params(self, selected_ids: set[int]) -> None:
        """Warns if a variable is passed twice in a way on which JAX and NNX disagree."""
        for position in self._nodes.keys() - self._param_positions:
            variables = list_variables(nnx.state(self._nodes[position], graph=True))
            if not selected_ids.isdisjoint(map(id, variables)):
                warn_once_per_job(
                    f"{CALLER}: argument {position} is not differentiated, but shares parameters "
                    "with one that is, so the gradient flows through both. To hold it constant, "
                    "pass an nnx.clone; otherwise pass these parameters once.",
                    ResultWarning,
                )
        for position in self._with_bare_variables.keys() & self._param_positions:
            variables = list_variables(self._arguments[position])
            if len(set(map(id, variables))) < len(variables):
                warn_once_per_job(
                    f"{CALLER}: argument {position} holds a variable twice, and each place gets "
                    "its own gradient, as under jax.grad. For their sum, pass graph=True.",
                    ResultWarning,
                )

    def _as_modules(self, grads: list[PyTree]) -> list[PyTree]:
        """Returns the gradients of NNX objects in copies of those objects, instead of states."""
        arguments = self._make_arguments(nnx.clone(self._nodes, graph=True), grads)
        pairs = zip(self._param_positions, grads, strict=True)
        return [arguments[index] if index in self._nodes else tree for index, tree in pairs]

    def _find_bare_updates(self, trackers: dict[int, VariableTracker], aux: PyTree) -> list[PyTree]:
        """Returns the bare variables that must be written back, and records their places."""
        self._updated_places = {}
        updates = []
        for position, tracker in trackers.items():
            # jax.grad copies only the differentiated arguments, so the others always change.
            if changed := tracker.find_changed(aux if position in self._param_positions else ()):
                self._updated_places[position] = changed
                updates.append(tracker.select(changed))
        return updates

    def _find_changed_state(
        self, before: nnx.State, variables: nnx.State, after: nnx.State
    ) -> nnx.State:
        """Compares the objects' new state with a snapshot, ``before``, of their ``variables``."""
        if self._new_structure is None:
            return find_changed_variables(before, after)
        # The loss has changed the objects' structure, as `sow` does, so all variables are needed.
        # Unchanged weights must not become results of the loss, so their paths stand for them.
        unchanged_paths = _find_unchanged_variables(before, variables)
        return nnx.map_state(lambda _, variable: unchanged_paths.get(id(variable), variable), after)

    def _make_arguments(self, copies: dict[int, list[Any]], params: list[PyTree]) -> list[Any]:
        """Returns the arguments, with these copies of their NNX objects and these parameters."""
        arguments = list(self._arguments)
        for position, copied_nodes in copies.items():
            with_placeholders = hide_nodes(arguments[position], self._nodes[position])
            arguments[position] = restore_leaves(with_placeholders, copied_nodes)
        for position, tree in zip(self._param_positions, params, strict=True):
            arguments[position] = _insert_params(arguments[position], tree, position in copies)
        for position in self._with_bare_variables:
            arguments[position] = copy_variables(arguments[position])
        return arguments

    def _call_user_loss(self, arguments: list[Any]) -> tuple[Any, Any]:
        """Returns ``(loss, aux)``, where ``aux`` is None without ``has_aux``."""
        num_positional = len(arguments) - len(self._keywords)
        kwargs = dict(zip(self._keywords, arguments[num_positional:], strict=True))
        result = self._fun(*arguments[:num_positional], **kwargs)
        is_pair = isinstance(result, tuple | list) and len(result) == 2
        if self._has_aux != is_pair:
            expected = "a pair (loss, aux)" if self._has_aux else "only the loss"
            raise TypeError(
                f"{CALLER}: with has_aux={self._has_aux}, the function must return "
                f"{expected}. Change has_aux, or what it returns."
            )
        return tuple(result) if self._has_aux else (result, None)

    def _update_nodes(self, changed: nnx.State) -> None:
        """Applies the changes that the last call has made to its copies of the NNX objects."""
        if self._new_structure is None:
            update_objects(self._nodes, changed)
            return
        originals = dict(nnx.to_flat_state(nnx.state(self._nodes, graph=True)))

        def restore_unchanged(_: Any, entry: Any) -> Any:
            if is_static(entry):  # the path of an unchanged variable
                return originals[entry.value]
            return entry

        apply_structure(self._nodes, self._new_structure, nnx.map_state(restore_unchanged, changed))


def _resolve_positions(selectors: Sequence[int | nnx.DiffState], num_args: int) -> list[int]:
    """Returns the non-negative positions of the differentiated arguments."""
    positions = []
    for selector in selectors:
        positions.append(selector.argnum if isinstance(selector, nnx.DiffState) else selector)
    if not all(-num_args <= position < num_args for position in positions):
        raise TypeError(
            f"{CALLER}: argnums selects {positions}, but the loss was called with "
            f"{num_args} positional arguments; pass the differentiated ones by position."
        )
    return [position % num_args for position in positions]


def _find_unchanged_variables(before: nnx.State, variables: nnx.State) -> dict[int, StaticLeaf]:
    """Returns id → path for the variables with the arrays and metadata of their earlier copies."""
    earlier = dict(nnx.to_flat_state(before))
    unchanged = {}
    for path, variable in nnx.to_flat_state(variables):
        if identify_contents(variable) == identify_contents(earlier[path]):
            unchanged[id(variable)] = StaticLeaf(path)
    return unchanged


def _is_model(node: Any) -> bool:
    return is_node(node) or is_equinox_module(node)


def _is_graph(argument: PyTree, mode: GraphMode) -> bool:
    """Checks whether the variables in an argument keep their identity, instead of being bare."""
    if mode.shares_bare_variables:
        return bool(list_nodes(argument))
    return mode.is_graph and (is_node(argument) or holds_modules(argument))


def _get_filter(selector: int | nnx.DiffState, mode: GraphMode) -> Any:
    """Returns the NNX filter for the part of a module that gets a gradient."""
    if not mode.updates_graphs:
        return nnx.Everything()
    return nnx.All(getattr(selector, "filter", nnx.Param))


def _select_params(argument: PyTree, nnx_filter: Any, seen: set[int]) -> PyTree:
    """Replaces each NNX or Equinox module in an argument with the part that gets a gradient.

    ``seen`` collects the ids of the selected variables; a shared one belongs to its first module.
    Without a filter, NNX objects are plain pytrees.
    """

    def select(node: Any) -> PyTree:
        if is_equinox_module(node):
            equinox = sys.modules["equinox"]
            return equinox.filter(node, equinox.is_inexact_array)
        if nnx_filter is None or not is_node(node):
            return node
        if isinstance(node, nnx.Variable):
            is_repeated = id(node) in seen
            seen.add(id(node))
            return nnx.State({}) if is_repeated else node
        is_selected = nnx.All(nnx_filter, lambda _, variable: id(variable) not in seen)
        state = nnx.state(node, is_selected, graph=True)
        seen.update(map(id, list_nodes(state)))
        return state

    return jax.tree.map(select, argument, is_leaf=_is_model)


def _insert_params(argument: PyTree, params: PyTree, has_copied_nodes: bool) -> PyTree:
    """Reverses :func:`_select_params`. Copied NNX objects are updated in place."""

    def insert(node: Any, selected: PyTree) -> Any:
        if is_equinox_module(node):
            return sys.modules["equinox"].combine(selected, node)
        if has_copied_nodes and is_node(node):
            if jax.tree.leaves(selected):
                update_objects(node, selected)
            return node
        return selected

    return jax.tree.map(insert, argument, params, is_leaf=_is_model)
