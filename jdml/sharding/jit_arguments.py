"""Sorts the arguments of a ``jit_step``: modules, state that comes back, batches, static values."""

import dataclasses
import inspect
import numbers
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from jdml._checks import refuse
from jdml._typing import PyTree
from jdml.sharding.divisibility import get_leaf_shape
from jdml.sharding.paths import as_pytree, holds_modules, leaves_with_paths
from jdml.sharding.samples import resolve_sample_dims
from jdml.sharding.specs import holds_optimizer


class CallArguments(NamedTuple):
    """The arguments of a call, with NNX objects separated and replaced by None in ``args``.

    ``args`` ends with the values of ``keywords``, and ``names`` has a name for each argument.
    """

    modules: dict[int, Any]
    graphdef: Any
    variables: PyTree
    args: tuple[Any, ...]
    names: tuple[str, ...]
    keywords: tuple[str, ...]

    @classmethod
    def from_call(
        cls,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        parameters: dict[str, int],
        static: Collection[int | str],
    ) -> "CallArguments":
        """``static`` has positions and names, which :func:`parameter_positions` connects."""
        unnamed = (f"args[{i}]" for i in range(len(parameters), len(args)))
        names = (*list(parameters)[: len(args)], *unnamed, *kwargs)
        modules, others = {}, []
        for i, (name, x) in enumerate(zip(names, (*args, *kwargs.values()), strict=True)):
            if _is_selected(static, i, name, len(args), parameters):
                x = _StaticLeaf(x)
            elif holds_modules(x) or isinstance(x, nnx.Variable):
                modules[i], x = x, None
            others.append(wrap_static(x))
        graphdef, variables = nnx.split(tuple(modules.values())) if modules else (None, ())
        return cls(modules, graphdef, variables, tuple(others), names, tuple(kwargs))

    def cache_key(self) -> tuple[Any, ...]:
        """What two calls share if one compiled program can serve both."""
        leaves, treedef = jax.tree.flatten(self.args)
        return (
            self.graphdef,
            *self.modules,
            self.keywords,
            treedef,
            tuple(map(get_leaf_shape, leaves)),
        )

    def select_indices(self, marks: Collection[int | str], parameters: dict[str, int]) -> list[int]:
        """The numbers of the arguments whose position or name is among ``marks``."""
        num_positional = len(self.args) - len(self.keywords)
        return [
            i
            for i, name in enumerate(self.names)
            if _is_selected(marks, i, name, num_positional, parameters)
        ]

    def check_not_deleted(self) -> None:
        """Names an array that was donated, which JAX's own error does not."""
        if any(map(is_deleted, jax.tree.leaves((self.variables, self.args)))):
            named = {name: self.modules.get(i, self.args[i]) for i, name in enumerate(self.names)}
            leaves = leaves_with_paths({name: as_pytree(x) for name, x in named.items()})
            path = next(path for path, x in leaves if is_deleted(x))
            raise ValueError(
                f"jit_step: the array {path!r} was deleted, because an earlier step reused its "
                "memory. Keep a copy (jax.tree.map(jnp.copy, ...)), or pass donate=False and no "
                "donate_argnums."
            )


def _is_selected(
    marks: Collection[int | str],
    number: int,
    name: str,
    num_positional: int,
    parameters: dict[str, int],
) -> bool:
    is_positional = number < num_positional
    positions = (number, number - num_positional) if is_positional else (parameters.get(name),)
    return any(mark in marks for mark in (name, *positions))


def check_donated(function: Callable[..., Any], marks: Collection[int | str]) -> None:
    """Refuses positions and names of arguments that the function does not have."""
    if not marks:
        return
    parameters = inspect.signature(function).parameters
    kinds = {x.kind for x in parameters.values()}
    count = len(parameter_positions(function))
    for mark in marks:
        if isinstance(mark, str):
            is_known = mark in parameters or inspect.Parameter.VAR_KEYWORD in kinds
        else:
            is_known = -count <= mark < count or inspect.Parameter.VAR_POSITIONAL in kinds
        if not is_known:
            option = "donate_argnames" if isinstance(mark, str) else "donate_argnums"
            refuse("jit_step", option, mark, f"one of the arguments ({', '.join(parameters)})")


def parameter_positions(function: Callable[..., Any]) -> dict[str, int]:
    """Name → position of the parameters that can be passed by position."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # a built-in function
        return {}
    return {x.name: i for i, x in enumerate(parameters) if x.kind < x.VAR_POSITIONAL}


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _StaticLeaf:
    """A leaf that JAX cannot trace, such as the activation function in an Equinox model."""

    value: Any


def wrap_static(tree: PyTree) -> PyTree:
    """Makes the leaves that are neither arrays nor numbers part of the tree's structure."""
    equinox_module = getattr(sys.modules.get("equinox"), "Module", ())

    def wrapped(x: Any) -> Any:
        # As in eqx.filter_jit: its numbers are settings, such as the rate of a dropout.
        if isinstance(x, equinox_module):
            return jax.tree.map(lambda leaf: leaf if _is_array(leaf) else _StaticLeaf(leaf), x)
        return x if _is_array(x) or isinstance(x, numbers.Number) else _StaticLeaf(x)

    return jax.tree.map(wrapped, tree, is_leaf=lambda x: isinstance(x, equinox_module))


def _is_array(x: Any) -> bool:
    return hasattr(x, "dtype") and not isinstance(x, type)  # jnp.float32 has a dtype too


def unwrap_static(tree: PyTree) -> PyTree:
    """The inverse of :func:`wrap_static`."""

    def is_static(x: Any) -> bool:
        return isinstance(x, _StaticLeaf)

    return jax.tree.map(lambda x: x.value if is_static(x) else x, tree, is_leaf=is_static)


def find_returned_state(args: tuple[Any, ...], outputs: tuple[Any, ...]) -> dict[int, int]:
    """Number of each state argument → its position among the outputs."""
    positions: dict[int, int] = {}
    kinds = [_get_signature(x) for x in outputs]
    for number, x in enumerate(args):
        kind = _get_signature(x)
        places = [
            p for p, other in enumerate(kinds) if other == kind and p not in positions.values()
        ]
        # An autoencoder returns the shapes of its batch. Parameters can have such shapes too, but
        # they come first, before a batch, and their moving average has their structure.
        like_first = number == 0 or (kind == _get_signature(args[0]) and not hasattr(x, "shape"))
        if kind[1] and places and (not could_be_batch(x) or (like_first and len(args) > 1)):
            positions[number] = places[0]
    return positions


def find_unsafe_to_donate(args: tuple[Any, ...], returned: Collection[int]) -> list[int]:
    """Those of the returned arguments that the caller may still need, and that are not donated.

    They could be a batch, or have a twin that does not come back, as a target network is.
    """
    others = [_get_signature(x) for i, x in enumerate(args) if i not in returned]
    return [i for i in returned if could_be_batch(args[i]) or _get_signature(args[i]) in others]


def find_read_only_weights(args: tuple[Any, ...], returned: Collection[int]) -> list[int]:
    """The arguments that do not come back, but are weights: a teacher, or a model to evaluate."""
    states = [_get_signature(args[i]) for i in returned]

    def is_weights(x: PyTree) -> bool:
        # A batch may have several first dims too, such as the nodes and edges of graphs.
        is_flax = any("params/" in path or "/kernel" in path for path, _ in leaves_with_paths(x))
        return is_flax or _get_signature(x) in states or holds_optimizer(x) is not None

    return [
        i
        for i, x in enumerate(args)
        if i not in returned and not could_be_batch(x) and is_weights(x)
    ]


def guess_weight_arguments(call: CallArguments, batches: Collection[str]) -> list[int]:
    """The arguments that are state or weights, as far as that shows without tracing the step."""
    has_batch_later = not call.modules and len(call.args) > 1
    return [
        i
        for i, (name, x) in enumerate(zip(call.names, call.args, strict=True))
        if name not in batches and (not could_be_batch(x) or (i == 0 and has_batch_later))
    ]


def get_argument_sample_dims(
    names: Sequence[str], data: Sequence[PyTree], given: Mapping[str, PyTree]
) -> list[list[int | None]]:
    """For each argument of data, the dim of the samples in each leaf; None for a shared leaf."""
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
    """Whether all arrays have the same first dim, and none belongs to an optimizer."""
    sizes = {get_leaf_shape(x)[0] for x in jax.tree.leaves(tree) if not is_unbatched(x)}
    return len(sizes) <= 1 and not holds_optimizer(tree)


def _get_signature(tree: PyTree) -> tuple[Any, list[Any]]:
    leaves, treedef = jax.tree.flatten(tree)
    return treedef, [(get_leaf_shape(x), jnp.result_type(x)) for x in leaves]


def is_unbatched(x: Any) -> bool:
    """Whether data has no batch dim: numbers and random keys, including keys of the old type."""
    dtype, shape = jnp.result_type(x), get_leaf_shape(x)
    return (
        not shape
        or jnp.issubdtype(dtype, jax.dtypes.prng_key)
        or (dtype == jnp.uint32 and shape == (2,))
    )


def copy_aliased_arrays(state: PyTree, others: PyTree) -> PyTree:
    """The state with a copy of each array that occurs in it again, or in ``others``."""
    seen = {id(x) for x in jax.tree.leaves(others)}

    def unshared(x: Any) -> Any:
        is_shared = id(x) in seen and isinstance(x, jax.Array)
        seen.add(id(x))
        return jnp.copy(x) if is_shared else x

    return jax.tree.map(unshared, state)


def is_deleted(x: Any) -> bool:
    """Whether ``x`` is an array that was donated."""
    return isinstance(x, jax.Array) and not isinstance(x, jax.core.Tracer) and x.is_deleted()
