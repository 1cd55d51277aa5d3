"""Turns a user's step, which may update NNX objects in place, into a pure function of arrays.

``jit_step`` and ``jdml.jit`` trace this function instead of the user's.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Any

import jax
from flax import nnx

from jdml._internals.errors import Failure, unbound_axis
from jdml._internals.graphs import apply_structure
from jdml._typing import PyTree
from jdml.runtime.warn import log_once_per_job
from jdml.sharding.jit_arguments import CallArguments, join_arguments
from jdml.sharding.jit_leaves import NodeTracker, restore_leaves, unwrap_static, wrap_static
from jdml.sharding.paths import leaves_with_paths

_log = logging.getLogger("jdml.sharding")


class PureStep:
    """A function ``(NNX variables, args) -> (new variables, tuple of outputs)``.

    Args:
      caller: The name that prefixes messages.
      function: The user's step.
      call: A call with the structure of the arguments. Its arrays are not retained.
    """

    def __init__(self, caller: str, function: Callable[..., Any], call: CallArguments) -> None:
        self._caller, self._function = caller, function
        self._graphdef, self._module_indices = call.graphdef, tuple(call.modules)
        self._names, self._keywords = call.names, call.keywords
        self._was_traced = False
        # The objects' graph definition, if the step changes more than arrays, as `eval()` does.
        self._new_structure: Any = None

    def __call__(self, *arrays: PyTree) -> tuple[PyTree, Any]:
        # Unwrapping also copies the containers, which a trace that fails may have changed.
        variables = unwrap_static(arrays[0])
        modules = nnx.merge(self._graphdef, variables) if self._graphdef is not None else ()
        by_index = dict(zip(self._module_indices, modules, strict=True))
        args = join_arguments(by_index, arrays[1])
        # These are listed first, because Equinox forbids flattening a `State` that has been used.
        others = {name: args[i] for i, name in enumerate(self._names) if i not in by_index}
        bare_variables = _find_variables(others)
        before = {path for path, _ in leaves_with_paths(variables)}
        tracker = NodeTracker(self._caller, modules)
        outputs = self._call_function(args)
        self._has_single_output = type(outputs) is not tuple
        outputs = (outputs,) if self._has_single_output else outputs
        # As under nnx.jit, an argument that is returned is the caller's object, and not a copy.
        index_by_id = {id(x): index for index, x in by_index.items()}
        # This dict maps output positions to argument indices. Nested objects get slots instead.
        self._returned_modules = {
            position: index_by_id[id(x)]
            for position, x in enumerate(outputs)
            if id(x) in index_by_id
        }
        outputs = tuple(None if id(x) in index_by_id else x for x in outputs)
        self._new_structure, outputs = tracker.finish(outputs)
        outputs = wrap_static(outputs)
        if not self._was_traced:
            self._warn_of_lost_updates(arrays[1], bare_variables, (outputs, modules))
            self._was_traced = True
        if self._graphdef is None:
            return (), outputs
        after = nnx.state(modules)
        changed = before ^ {path for path, _ in leaves_with_paths(after)}
        if changed:
            raise ValueError(
                f"{self._caller}: the function adds or removes variables of its arguments "
                f"({', '.join(sorted(changed)[:4])}); pop them before it returns, or add them first"
            )
        return after, outputs

    def update_modules(self, call: CallArguments, variables: PyTree) -> None:
        """Applies the step's changes to the caller's NNX objects."""
        if self._new_structure is None:
            call.update_modules(variables)
            return
        modules = tuple(call.modules.values())
        apply_structure(modules, self._new_structure, variables)
        nnx.update(modules, variables)  # for arrays in a plain container beside the objects

    def assemble_result(self, call: CallArguments, outputs: Sequence[Any]) -> Any:
        """Converts the outputs to the function's result, after :meth:`update_modules`."""
        results = restore_leaves(list(outputs), tuple(call.modules.values()))
        for position, index in self._returned_modules.items():
            results[position] = call.modules[index]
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

    def _warn_of_lost_updates(
        self, old: PyTree, variables: dict[str, Any], results: PyTree
    ) -> None:
        """Warns if a bare NNX variable, as in an ``nnx.State``, is updated but not returned."""
        known = set(map(id, jax.tree.leaves((old, results))))
        for path, x in variables.items():
            if not known.issuperset(map(id, jax.tree.leaves(x))):
                log_once_per_job(
                    _log,
                    "%s: the function changes %r in place, and the change is lost. Return the "
                    "argument, or pass its module.",
                    self._caller,
                    path,
                )
                return


def _find_variables(tree: PyTree) -> dict[str, Any]:
    nodes = leaves_with_paths(tree, is_leaf=lambda x: isinstance(x, nnx.Variable))
    return {path: x for path, x in nodes if isinstance(x, nnx.Variable)}
