"""Classifies the arguments of a function that is compiled by ``jit_step``.

``jit_step`` accepts any signature, so it has to guess how to shard and donate each argument. The
heuristics here use pytree structures and shapes to distinguish:

- NNX objects, which the function updates in place;
- *state*: arguments for which the function returns a new value, such as parameters;
- read-only weights, such as a teacher model;
- data, which is sharded along its batch dimension;
- static values, which JAX cannot trace.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from jax.sharding import Mesh

from jdml._internals.graphs import update_objects
from jdml._typing import PyTree
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.multihost.arrays import is_deleted, is_on_mesh
from jdml.sharding.paths import as_pytree, holds_modules, leaves_with_paths
from jdml.sharding.specs import holds_optimizer
from jdml.sharding.trees.divisibility import get_leaf_shape
from jdml.step.calls.leaves import (
    StaticLeaf,
    is_node,
    restore_leaves,
    split_off_nodes,
    wrap_static,
)
from jdml.step.calls.parameters import read_parameters
from jdml.step.state.refs import find_refs, to_ref_values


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
        by_node: bool = False,
        *,
        updates_graphs: bool = True,
        holds_nodes: Callable[[PyTree], Any] = holds_modules,
    ) -> "CallArguments":
        """Splits off the NNX objects and wraps the static values of a call.

        ``parameters`` comes from :func:`parameter_positions`. ``static`` holds the positions and
        names of the static arguments. With ``by_node``, the other leaves of a container of NNX
        objects, such as ``(model, key)``, stay in ``args`` instead of becoming part of the graph.
        ``holds_nodes`` recognizes such a container. ``CallReader`` must accept only calls that this
        method would give an equal structure.
        """
        unnamed = (f"args[{i}]" for i in range(len(parameters), len(args)))
        names = (*list(parameters)[: len(args)], *unnamed, *kwargs)
        modules, others = {}, []
        originals = (*args, *kwargs.values())
        for i, (name, x) in enumerate(zip(names, originals, strict=True)):
            if _is_selected(static, i, name, len(args), parameters):
                x = StaticLeaf(x)
            elif is_node(x) or (not by_node and holds_nodes(x)):
                modules[i], x = x, None
            elif by_node and holds_nodes(x):
                modules[i], x = split_off_nodes(x)
            others.append(wrap_static(x))
        nodes = tuple(modules.values())
        graphdef, variables = nnx.split(nodes, graph=True) if nodes else (None, ())
        arrays = variables, tuple(others)
        refs = find_refs(arrays) if by_node else {}
        if refs:
            arrays = to_ref_values(arrays)
        keywords = tuple(kwargs)
        return cls(modules, graphdef, *arrays, names, keywords, originals, updates_graphs, refs)

    def cache_key(self) -> tuple[Any, ...]:
        """Returns a key that is equal for calls that can share a compiled program."""
        leaves, treedef = jax.tree.flatten(self.args)
        return (
            self.graphdef,
            *self.modules,
            self.keywords,
            treedef,
            tuple(map(get_leaf_shape, leaves)),
        )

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

    def with_shapes(self, mesh: Mesh) -> "CallArguments":
        """Replaces the arrays that are not on ``mesh`` with their shapes, so that none is moved."""

        def to_shape(x: Any) -> Any:
            if is_on_mesh(x, mesh):
                return x
            aval = jax.typeof(x)
            return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)

        variables, args = jax.tree.map(to_shape, (self.variables, self.args))
        return self._replace(variables=variables, args=args)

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

    def check_not_deleted(self, caller: str = "jit_step") -> None:
        """Raises ``ValueError`` if an array was donated; unlike JAX's error, it names the array."""
        if any(map(is_deleted, jax.tree.leaves((self.variables, self.args)))):
            args = zip(self.names, join_arguments(self.modules, self.args), strict=True)
            leaves = leaves_with_paths({name: as_pytree(x) for name, x in args})
            path = next(path for path, x in leaves if is_deleted(x))
            options = "donate=False and no" if caller == "jit_step" else "no"
            raise ValueError(
                f"{caller}: the array {path!r} was deleted, because an earlier step reused its "
                "memory. Pass the state that it returned, keep a copy (jax.tree.map(jnp.copy, "
                f"...)), or pass {options} donate_argnums."
            )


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


def find_stacked_weights(
    call: CallArguments, batches: Collection[str], is_first_state: bool
) -> list[int]:
    """Returns the indices of weights that look like a batch, because all have the same first dim.

    This applies to an ensemble, or to the layers of a scan. Such an argument has Flax's paths, or
    the paths and shapes of parameters in another argument. ``batches`` names known data, and
    ``is_first_state`` says whether the function returns a new value for its first argument.
    """
    arguments = list(call.select_by_name(range(len(call.args))).values())
    shapes = [
        {
            f"/{path}": get_leaf_shape(x)
            for path, x in leaves_with_paths(tree)
            if not is_unbatched(x)
        }
        for tree in arguments
    ]
    candidates = [
        i for i, x in enumerate(call.args) if x is not None and shapes[i] and could_be_batch(x)
    ]

    def is_copy(index: int, other: int) -> bool:
        """Checks whether each array of one argument matches a parameter or moment of another."""
        is_model = other in call.modules or holds_optimizer(arguments[other]) == "alone"
        if other == 0 and is_first_state:
            # The first argument holds parameters, unless the data shows that it has a batch dim.
            sizes = {x[0] for i in candidates if shapes[i] != shapes[0] for x in shapes[i].values()}
            is_model |= bool(sizes) and sizes.isdisjoint(x[0] for x in shapes[index].values())
        params = [x for x in shapes[other].items() if is_model or "params/" in x[0]]
        return all(
            any(
                shape == other_shape and other_path.endswith(path)
                for other_path, other_shape in params
            )
            for path, shape in shapes[index].items()
        )

    def is_weights(index: int) -> bool:
        paths = [path.split("/")[1:] for path in shapes[index]]
        if any(len(keys) > 1 and keys[-1] == "kernel" for keys in paths):
            return True
        # An array, or a tuple of arrays, has no names that could rule out a coincidence.
        if all(keys == ["<root>"] or (len(keys) == 1 and keys[0].isdigit()) for keys in paths):
            return False
        return any(is_copy(index, other) for other in range(len(arguments)) if other != index)

    return [i for i in candidates if call.names[i] not in batches and is_weights(i)]


def find_returned_state(
    args: tuple[Any, ...], outputs: tuple[Any, ...], stacked: Collection[int] = ()
) -> dict[int, int]:
    """Maps the index of each state argument to the index of the output with its new value.

    An argument is state if an output has the same structure, shapes and dtypes. ``stacked`` is the
    result of :func:`find_stacked_weights`.
    """
    positions: dict[int, int] = {}
    output_signatures = [_get_signature(x) for x in outputs]
    for index, x in enumerate(args):
        signature = _get_signature(x)
        matches = [
            p
            for p, other in enumerate(output_signatures)
            if other == signature and p not in positions.values()
        ]
        # A batch can match an output too, as in an autoencoder. So an argument that looks like a
        # batch only counts as state if it is the first of several (the parameters), or has the
        # structure of the first (their moving average).
        like_first = index == 0 or (
            signature == _get_signature(args[0]) and not hasattr(x, "shape")
        )
        has_leaves = bool(signature[1])
        is_weights = index in stacked or not could_be_batch(x)
        if has_leaves and matches and (is_weights or (like_first and len(args) > 1)):
            positions[index] = matches[0]
    return positions


def find_unsafe_to_donate(args: tuple[Any, ...], returned: Collection[int]) -> list[int]:
    """Returns the indices of state arguments that the caller may still need after the step.

    Such an argument could be a batch, or has the same structure as an argument that is not
    returned, such as a target network.
    """
    others = [_get_signature(x) for i, x in enumerate(args) if i not in returned]
    return [i for i in returned if could_be_batch(args[i]) or _get_signature(args[i]) in others]


def find_read_only_weights(
    args: tuple[Any, ...], returned: Collection[int], stacked: Collection[int] = ()
) -> list[int]:
    """Returns the indices of weights that are not returned, such as a teacher model."""
    states = [_get_signature(args[i]) for i in returned]

    def is_weights(x: PyTree) -> bool:
        # Different leading dims are not enough evidence, because a batch of graph nodes and edges
        # has them too.
        is_flax = any("params/" in path or "/kernel" in path for path, _ in leaves_with_paths(x))
        return is_flax or _get_signature(x) in states or holds_optimizer(x) is not None

    return [
        i
        for i, x in enumerate(args)
        if i not in returned and (i in stacked or (not could_be_batch(x) and is_weights(x)))
    ]


def guess_weight_arguments(call: CallArguments, batches: Collection[str]) -> list[int]:
    """Guesses the indices of state and weight arguments without tracing the step.

    ``batches`` names the arguments that are known to be data.
    """
    has_batch_later = not call.modules and len(call.args) > 1
    stacked = find_stacked_weights(call, batches, has_batch_later)
    return [
        i
        for i, (name, x) in enumerate(zip(call.names, call.args, strict=True))
        if name not in batches
        and (i in stacked or not could_be_batch(x) or (i == 0 and has_batch_later))
    ]


def get_argument_sample_dims(
    names: Sequence[str], data: Sequence[PyTree], given: Mapping[str, PyTree]
) -> list[list[int | None]]:
    """Returns the batch dim of each leaf of each data argument, or None for a leaf without one.

    ``given`` is the user's ``sample_dims`` option, keyed by argument name.
    """
    known = [name for name, x in zip(names, data, strict=True) if jax.tree.leaves(x)]
    if unknown := [name for name in given if name not in known]:
        raise ValueError(
            f"jit_step: sample_dims names {unknown[0]!r}, but the arguments of data are {known}. "
            "Its keys are names of arguments, as in {'batch': {'frames': 1, 'priors': None}}."
        )
    return [
        resolve_sample_dims("jit_step", x, given[name])
        if name in given
        else [None if is_unbatched(leaf) else 0 for leaf in jax.tree.leaves(x)]
        for name, x in zip(names, data, strict=True)
    ]


def could_be_batch(tree: PyTree) -> bool:
    """Checks whether all arrays have the same first dim, and none belongs to an optimizer."""
    sizes = {get_leaf_shape(x)[0] for x in jax.tree.leaves(tree) if not is_unbatched(x)}
    return len(sizes) <= 1 and not holds_optimizer(tree)


def _get_signature(tree: PyTree) -> tuple[Any, list[Any]]:
    leaves, treedef = jax.tree.flatten(tree)
    return treedef, [(get_leaf_shape(x), jnp.result_type(x)) for x in leaves]


def is_unbatched(x: Any) -> bool:
    """Checks whether a leaf has no batch dim: a scalar or a PRNG key, including legacy keys."""
    dtype, shape = jnp.result_type(x), get_leaf_shape(x)
    return (
        not shape
        or jnp.issubdtype(dtype, jax.dtypes.prng_key)
        or (dtype == jnp.uint32 and shape == (2,))
    )


def copy_aliased_arrays(state: PyTree, others: PyTree) -> PyTree:
    """Copies each array in ``state`` that is a duplicate or is in ``others``, for safe donation."""
    seen = {id(x) for x in jax.tree.leaves(others)}

    def copy_if_aliased(x: Any) -> Any:
        is_shared = id(x) in seen and isinstance(x, jax.Array)
        seen.add(id(x))
        return jnp.copy(x) if is_shared else x

    return jax.tree.map(copy_if_aliased, state)
