"""Turns a user's step, which may update NNX objects in place, into a pure function of arrays.

``jit_step`` and ``jdml.jit`` trace this function instead of the user's. After the compiled call,
``assemble_result`` applies its results to the caller's objects. For bare
variables, see :mod:`.variables`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
from flax import nnx

from jdml._internals.errors import Failure, unbound_axis
from jdml._internals.graphs import apply_structure, update_objects
from jdml._internals.refs import set_array
from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.sharding.paths import leaves_with_paths
from jdml.step.capture.arguments import CallArguments, join_arguments
from jdml.step.capture.leaves import (
    NodeTracker,
    hide_nodes,
    is_static,
    list_nodes,
    restore_leaves,
    unwrap_static,
    wrap_static,
)
from jdml.step.capture.refs import call_with_refs, find_ref_values, find_refs, to_refs
from jdml.step.capture.variables import (
    RepeatedVariables,
    VariablePlaces,
    VariableTracker,
    find_shared_variable,
    list_variables,
    warn_of_shared_result,
    warn_of_write_back,
    write_back,
)


class PureStep:
    """A function ``(NNX variables, args) -> (new variables, tuple of outputs)``.

    The outputs end with one entry for each argument whose bare variables must be written back to
    the caller's. The values of the ``jax.Ref``s outside of NNX objects follow, as one more entry.

    Args:
      caller: The name that prefixes messages.
      function: The user's step.
      call: A call with the structure of the arguments. Its arrays are not retained.
      may_add_variables: Whether the step may give its NNX objects new variables. These follow the
        existing ones in the result, under the index after that of the last object.

    Attributes:
      written_back: Input index → result index, among the flattened arrays, for those variables
        and Refs.
      ref_leaves: The input indices of all Refs.
      kept: If a bare variable is written back, the input indices of all others. The caller of such
        a step keeps using its arguments, so these must survive donation, as under ``nnx.jit``.
      copied_arguments: The changed arguments that are not written back, because the step returns a
        new version of them, as under ``jax.jit``.
    """

    def __init__(
        self,
        caller: str,
        function: Callable[..., Any],
        call: CallArguments,
        may_add_variables: bool = False,
    ) -> None:
        self._caller, self._function = caller, function
        self._may_add_variables = may_add_variables
        self._graphdef, self._module_indices = call.graphdef, tuple(call.modules)
        self._names, self._keywords = call.names, call.keywords
        self._updates_graphs = call.updates_graphs
        self._plain_indices = [
            index
            for index, argument in enumerate(call.args)
            if index not in call.modules and not is_static(argument)
        ]
        plain = {index: call.originals[index] for index in self._plain_indices}
        self._repeated = RepeatedVariables(plain, call.variables)
        self._updated_places: VariablePlaces = {}
        self.written_back: dict[int, int] = {}
        self.kept: set[int] = set()
        self.copied_arguments: set[str] = set()
        # The objects' graph definition, if the step changes more than arrays, as `eval()` does.
        self._new_structure: Any = None
        self._returned_modules: dict[int, int] = {}
        self._shared_result: str | None = None
        self.ref_leaves = find_ref_values((call.variables, call.args))
        num_variables = len(jax.tree.leaves(call.variables))
        self._bare_refs = [index for index in self.ref_leaves if index >= num_variables]
        if len(set(map(id, call.refs.values()))) < len(call.refs):
            raise ValueError(f"{caller}: the arguments hold one jax.Ref twice. Pass it once.")

    def __call__(self, *arrays: PyTree) -> tuple[PyTree, Any]:
        if not self.ref_leaves:
            return self._call(*arrays)
        return call_with_refs(self._call_and_return_refs, *arrays)

    def _call_and_return_refs(self, *arrays: PyTree) -> tuple[PyTree, Any]:
        leaves = jax.tree.leaves(arrays)
        variables, outputs = self._call(*arrays)
        if find_refs(outputs):
            raise ValueError(f"{self._caller}: a step cannot return a jax.Ref. Return ref[...].")
        if self._new_structure is not None:
            raise ValueError(
                f"{self._caller}: a function with a jax.Ref among its arguments cannot change the "
                "attributes of NNX objects, as eval() does. Change them before the call."
            )
        num_results = len(jax.tree.leaves((variables, outputs)))
        for result, leaf in enumerate(self._bare_refs, start=num_results):
            self.written_back[leaf] = result
            self.kept.discard(leaf)
        return variables, (*outputs, [leaves[index] for index in self._bare_refs])

    def _call(self, *arrays: PyTree) -> tuple[PyTree, Any]:
        # Unwrapping also copies the containers, which a trace that fails may have changed.
        variables = unwrap_static(arrays[0])
        modules = nnx.merge(self._graphdef, variables) if self._graphdef is not None else ()
        by_index = dict(zip(self._module_indices, modules, strict=True))
        args = join_arguments(by_index, arrays[1])
        before = nnx.state(modules, graph=True)
        paths_before = {path for path, _ in leaves_with_paths(before)}
        bare = {index: VariableTracker(args[index]) for index in self._plain_indices}
        tracker = NodeTracker(self._caller, modules if self._updates_graphs else before)
        outputs = self._call_function(args)
        # A variable that is itself an argument is always returned as the caller's.
        self._shared_result = find_shared_variable({"result": hide_nodes(outputs, modules)}, before)
        self._has_single_output = type(outputs) is not tuple
        outputs = (outputs,) if self._has_single_output else outputs
        if self._updates_graphs:
            self._warn_of_replaced_nodes(by_index, args, outputs)
            outputs = self._hide_returned_modules(by_index, outputs)
            self._new_structure, outputs = tracker.finish(outputs)
            after = nnx.state(modules, graph=True)
        else:
            _, outputs = tracker.finish(outputs)
            after = before  # It holds the variables themselves, and so has their new values.
        added = None
        if self._may_add_variables and self._new_structure is not None:
            existing = set(nnx.to_flat_state(before).paths)
            after, added = nnx.split_state(after, lambda path, _: path in existing, ...)
        if changed := paths_before ^ {path for path, _ in leaves_with_paths(after)}:
            raise ValueError(
                f"{self._caller}: the function adds or removes variables of its arguments "
                f"({', '.join(sorted(changed)[:4])}); pop them before it returns, add them "
                "first, or apply nnx.capture inside the function"
            )
        if added:
            after[len(modules)] = added
        updates = self._find_updates(bare, outputs)
        results = after if modules else (), wrap_static((*outputs, *updates))
        if updates:
            self._index_bare_variables(arrays, results)
        return results

    @property
    def changes_structure(self) -> bool:
        """Whether the last trace has changed more of the NNX objects than their arrays."""
        return self._new_structure is not None

    def warn_of_shared_variables(self, way_to_keep: str) -> None:
        """Warns where the last trace follows ``nnx.jit``, and ``jax.jit`` gives another result.

        ``way_to_keep`` is the advice that ends the message, for a user who wants NNX's behavior.
        """
        for argument in self._updated_places:
            warn_of_write_back(self._caller, "the step", self._names[argument], way_to_keep)
        if self._shared_result is not None:
            warn_of_shared_result(self._caller, "the step", self._shared_result, way_to_keep)

    def _hide_returned_modules(
        self, by_index: dict[int, Any], outputs: tuple[Any, ...]
    ) -> tuple[Any, ...]:
        # As under nnx.jit, an argument that is returned is the caller's object, and not a copy.
        index_by_id = {id(x): index for index, x in by_index.items()}
        # This dict maps output positions to argument indices. Nested objects get slots instead.
        self._returned_modules = {
            position: index_by_id[id(x)]
            for position, x in enumerate(outputs)
            if id(x) in index_by_id
        }
        return tuple(None if id(x) in index_by_id else x for x in outputs)

    def _find_updates(self, trackers: dict[int, VariableTracker], outputs: PyTree) -> list[PyTree]:
        """Returns the bare variables that must be written back, and records their places."""
        self._updated_places = {}
        updates = []
        for argument, tracker in trackers.items():
            changed = tracker.find_changed(outputs)
            if changed and tracker.has_counterpart(outputs, trackers.values()):
                self.copied_arguments.add(self._names[argument])
            elif changed:
                self._updated_places[argument] = changed
                updates.append(tracker.select(changed))
        self._repeated.warn_if_updated(self._caller, self._updated_places)
        return updates

    def _index_bare_variables(self, arrays: PyTree, results: PyTree) -> None:
        """Sets ``written_back`` and ``kept``."""
        _, args = number_leaves(arrays)
        _, outputs = number_leaves(results)
        updates = outputs[-len(self._updated_places) :]
        pairs: dict[int, int] = {}
        for (argument, indices), update in zip(self._updated_places.items(), updates, strict=True):
            variables = list_variables(args[argument])
            for index, new in zip(indices, list_variables(update), strict=True):
                # A variable may hold any pytree, so its number of arrays can change.
                old_leaves = jax.tree.leaves(variables[index])
                pairs.update(zip(old_leaves, jax.tree.leaves(new), strict=False))
        self.written_back = pairs
        self.kept = set(jax.tree.leaves(list_variables(args))) - pairs.keys()

    def _update_modules(self, call: CallArguments, variables: PyTree) -> None:
        """Applies the step's changes to the caller's NNX objects."""
        if self.ref_leaves:
            variables = to_refs(variables, call.refs)
        if self._new_structure is None:
            call.update_modules(variables)
            return
        modules = tuple(call.modules.values())
        if added := variables.pop(len(modules), None):
            variables = nnx.merge_state(variables, added)
        apply_structure(modules, self._new_structure, variables)
        update_objects(modules, variables)  # for arrays in a plain container beside the objects

    def assemble_result(
        self, call: CallArguments, variables: PyTree, outputs: Sequence[Any]
    ) -> Any:
        """Updates the caller's NNX objects, and converts the outputs to the function's result."""
        if call.modules:
            self._update_modules(call, variables)
        if self.ref_leaves:
            *outputs, values = outputs
            for index, value in zip(self._bare_refs, values, strict=True):
                if index in call.refs:  # A call with shapes has none.
                    set_array(call.refs[index], value.value)
        nodes = tuple(call.modules.values()) if self._updates_graphs else call.variables
        return self.deliver_outputs(restore_leaves(outputs, nodes), call.modules, call.originals)

    def deliver_outputs(
        self, outputs: Sequence[Any], modules: Mapping[int, Any], originals: Sequence[Any]
    ) -> Any:
        """Like :meth:`assemble_result`, for outputs whose hidden leaves have been restored."""
        results = list(outputs)
        if num_updates := len(self._updated_places):
            write_back(originals, self._updated_places, results[-num_updates:])
            del results[-num_updates:]
        for position, index in self._returned_modules.items():
            results[position] = modules[index]
        return results[0] if self._has_single_output else tuple(results)

    def _call_function(self, args: list[Any]) -> Any:
        """Calls the user's function, and explains two common errors."""
        num_positional = len(args) - len(self._keywords)
        kwargs = dict(zip(self._keywords, args[num_positional:], strict=True))
        try:
            return self._function(*args[:num_positional], **kwargs)
        except NameError as error:
            if (axis := unbound_axis(error)) is None:
                raise
            raise ValueError(
                f"{self._caller}: the function has a collective over the axis {axis!r}, as under "
                "pmap, but here it gets the whole batch, so its means and sums are complete. "
                "Remove its pmean and psum, the axis_name of its layers, and pmap's device dim "
                "from the state (replicate), the batch (shard) and the keys."
            ) from error
        except ValueError as error:
            if not Failure.TRACED_STATIC_ARGUMENT.matches(error):
                raise
            raise ValueError(
                f"{self._caller}: the function has a jit with static arguments, but got them "
                f"traced. Pass its static_argnums or static_argnames to {self._caller} too."
            ) from error

    def _warn_of_replaced_nodes(
        self, by_index: dict[int, Any], args: list[Any], outputs: PyTree
    ) -> None:
        """Warns if an NNX object is put into a dict or list argument, which is only a copy."""
        for index, nodes in by_index.items():
            known = set(map(id, list_nodes((nodes, outputs))))
            if isinstance(nodes, dict | list) and set(map(id, list_nodes(args[index]))) - known:
                warn_once_per_job(
                    f"{self._caller}: the function puts a new NNX object into its copy of "
                    f"{self._names[index]!r}, so the change is lost, as under nnx.jit. Return that "
                    "argument, or pass an nnx.Dict or nnx.List.",
                    NoEffectWarning,
                )


def evaluate_shapes(caller: str, function: Callable[..., Any], call: CallArguments) -> Any:
    """Works like ``jax.eval_shape``, and leaves the NNX objects of the call unchanged."""
    pure = PureStep(caller, function, call, may_add_variables=True)
    variables, outputs = jax.eval_shape(pure, call.variables, call.args)
    copies = nnx.clone(call.modules, graph=True)
    state = nnx.state(tuple(copies.values()), graph=True)
    call = call._replace(modules=copies, variables=state, originals=call.args, refs={})
    return pure.assemble_result(call, variables, outputs)


def number_leaves(tree: PyTree) -> PyTree:
    """Replaces each leaf of a pytree with its index."""
    structure: Any = jax.tree.structure(tree)
    return structure.unflatten(range(structure.num_leaves))
