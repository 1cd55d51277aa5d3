"""Splits the arguments of a step's call into NNX objects, static values and arrays.

NNX objects change in place, and JAX cannot trace static values, so only the arrays and the objects'
variables are passed to the compiled program.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from flax import nnx

from jdml._internals.graphs import update_objects
from jdml._typing import PyTree
from jdml.sharding.paths import as_pytree, holds_modules
from jdml.sharding.specs import is_node
from jdml.step.call import donation
from jdml.step.capture.leaves import StaticLeaf, restore_leaves, split_off_nodes, wrap_static
from jdml.step.capture.parameters import read_parameters
from jdml.step.capture.refs import find_refs, to_ref_values
from jdml.tracing.signature import is_key_like


class CallArguments(NamedTuple):
    """The arguments of one call, with the NNX objects split off.

    Attributes:
      modules: Argument index → NNX object.
      graphdef: The graph definition from ``nnx.split`` of these objects; None if there are none.
      variables: The state from the same ``nnx.split``.
      args: Positional and then keyword argument values, with None in place of NNX objects.
      names: A name for each entry of ``args``.
      keywords: The names of the arguments that were passed by keyword.
      originals: The user's value for each entry of ``args``.
      updates_graphs: Whether changes to the objects' attributes reach the user, as with NNX's
        ``graph_updates=True``. Otherwise only changes to their variables do.
      refs: Leaf index → ``jax.Ref``. In ``(variables, args)``, a ``RefValue`` stands for each.
    """

    modules: dict[int, Any]
    graphdef: Any
    variables: PyTree
    args: tuple[Any, ...]
    names: tuple[str, ...]
    keywords: tuple[str, ...]
    originals: tuple[Any, ...]
    updates_graphs: bool
    refs: Mapping[int, jax.Ref]

    @classmethod
    def from_call(
        cls,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        parameters: dict[str, int],
        static: Collection[int | str],
        *,
        updates_graphs: bool = True,
        holds_nodes: Callable[[PyTree], Any] = holds_modules,
    ) -> CallArguments:
        """Splits off the NNX objects and wraps the static values of a call.

        ``parameters`` comes from :func:`parameter_positions`. ``static`` holds the positions and
        names of the static arguments. The other leaves of a container of NNX objects, such as
        ``(model, key)``, stay in ``args`` instead of becoming part of the graph.
        ``holds_nodes`` recognizes such a container. ``CallReader`` must accept only calls that this
        method would give an equal structure.
        """
        unnamed = (f"args[{i}]" for i in range(len(parameters), len(args)))
        names = (*list(parameters)[: len(args)], *unnamed, *kwargs)
        modules, others = {}, []  # A "node" below is an NNX object or variable.
        originals = (*args, *kwargs.values())
        for i, (name, x) in enumerate(zip(names, originals, strict=True)):
            if _is_selected(static, i, name, len(args), parameters):
                x = StaticLeaf(x)
            elif is_node(x):
                modules[i], x = x, None
            elif holds_nodes(x):
                modules[i], x = split_off_nodes(x)
            others.append(wrap_static(x))
        nodes = tuple(modules.values())
        graphdef, variables = nnx.split(nodes, graph=True) if nodes else (None, ())
        arrays = variables, tuple(others)
        refs = find_refs(arrays)
        if refs:
            arrays = to_ref_values(arrays)
        keywords = tuple(kwargs)
        return cls(modules, graphdef, *arrays, names, keywords, originals, updates_graphs, refs)

    def select_indices(
        self, selectors: Collection[int | str], parameters: dict[str, int]
    ) -> list[int]:
        """Returns the indices of the arguments whose position or name is in ``selectors``."""
        num_positional = len(self.args) - len(self.keywords)
        return [
            i
            for i, name in enumerate(self.names)
            if _is_selected(selectors, i, name, num_positional, parameters)
        ]

    def select_by_name(self, indices: Collection[int]) -> dict[str, PyTree]:
        """Returns name → arrays for these arguments, in the order of the call."""
        variables = {i: self.variables.get(n) for n, i in enumerate(self.modules)}
        return {self.names[i]: variables.get(i, self.args[i]) for i in sorted(indices)}

    def update_modules(self, variables: PyTree) -> None:
        """Works like ``nnx.update`` on the NNX objects, but usually without traversing them again.

        It relies on ``nnx.split`` returning the objects' own variables, and not copies.
        """
        own = nnx.state(tuple(self.modules.values()), graph=True) if self.refs else self.variables
        pending = [(own.raw_mapping, variables.raw_mapping)]
        while pending:
            old, new = pending.pop()
            if isinstance(old, dict) and old.keys() == new.keys():
                pending += [(x, new[key]) for key, x in old.items()]
            elif isinstance(old, nnx.Variable) and type(new) is type(old):
                old.update_from_state(new)
            elif not (old is new and isinstance(old, jax.Ref)):
                # An array outside of a variable can only be replaced through its module.
                update_objects(tuple(self.modules.values()), variables)
                return

    def check_not_deleted(self, caller: str) -> None:
        """Raises ``ValueError`` if an earlier call has donated one of the arrays."""
        arguments = zip(self.names, join_arguments(self.modules, self.args), strict=True)
        arrays = {name: as_pytree(argument) for name, argument in arguments}
        options = "donate=False and no" if caller == "jit_step" else "no"
        donation.check_not_deleted(caller, arrays, f"Or pass {options} donate_argnums.")


def join_arguments(modules: Mapping[int, Any], args: Sequence[PyTree]) -> list[Any]:
    """Rebuilds the user's arguments from these two fields of :class:`CallArguments`."""
    return [
        modules.get(i) if x is None else restore_leaves(x, modules.get(i))
        for i, x in enumerate(args)
    ]


def _is_selected(
    selectors: Collection[int | str],
    index: int,
    name: str,
    num_positional: int,
    parameters: dict[str, int],
) -> bool:
    """Checks whether ``selectors`` has an argument's name or its (possibly negative) position."""
    is_positional = index < num_positional
    positions = (index, index - num_positional) if is_positional else (parameters.get(name),)
    return any(selector in selectors for selector in (name, *positions))


def parameter_positions(function: Callable[..., Any]) -> dict[str, int]:
    """Returns name → position for the parameters that can be passed positionally."""
    parameters = read_parameters(function).values()
    return {x.name: i for i, x in enumerate(parameters) if x.kind < x.VAR_POSITIONAL}


def is_unbatched(x: Any) -> bool:
    """Checks whether a leaf has no batch dim: a scalar or a PRNG key, including legacy keys."""
    return not x.shape or is_key_like(x)
