"""Splits a model of NNX, Linen or Equinox, or a plain pytree, into parameters and state.

| model | parameters | state |
|---|---|---|
| NNX | every ``nnx.Param`` | all other variables and arrays |
| a mapping with ``"params"``, as Linen's variables are | that entry | the other entries |
| any other pytree | its arrays | those inside an ``equinox.nn.State`` |

An NNX variable with ``ref=True`` holds a ``jax.Ref``. Inside jdml it holds that Ref's array, which
the model reads and writes with the same code.
"""

import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from flax import linen, nnx

from jdml._typing import PyTree
from jdml.sharding.paths import holds_modules, path_str
from jdml.step.capture.leaves import is_equinox_module
from jdml.step.capture.model_structure import ModelStructure
from jdml.step.capture.variables import is_variable


def split_model(model: Any) -> tuple[ModelStructure, PyTree, PyTree]:
    """Returns ``(structure, params, state)``; both trees hold only arrays or their shapes."""
    if holds_modules(model):
        graphdef, *states = nnx.split(model, nnx.Param, ..., graph=True)
        ref_paths = _find_ref_paths(states)
        states = _set_refs(states, ref_paths, ref=False)
        params, state = jax.tree.map(_number_as_array, states)
        shared = [["/".join(map(str, x)) for x in paths] for paths in nnx.find_duplicates(model)]
        return _NnxStructure(graphdef, shared, _find_adapters(model), ref_paths), params, state
    if isinstance(model, Mapping) and "params" in model:
        structure, params, _ = _split_tree({"params": model["params"]})
        state = {name: x for name, x in model.items() if name != "params"}
        return (
            _LinenStructure(type(model), structure),
            params,
            jax.tree.map(_number_as_array, state),
        )
    return _split_tree(model)


def find_unflipped_kernels(model: Any) -> set[str]:
    """Returns the kernels of NNX's ``ConvTranspose`` layers with ``transpose_kernel=False``."""
    return {
        "/".join(map(str, (*path, "kernel")))
        for path, node in (nnx.iter_graph(model, graph=True) if holds_modules(model) else ())
        if isinstance(node, nnx.ConvTranspose) and not node.transpose_kernel
    }


def create_model(create: Callable[[], Any]) -> tuple[Any, set[str]]:
    """Returns a new model, and its unflipped Linen kernels, which its variables do not show."""
    kernels = set[str]()

    def record(method: Any, args: Any, kwargs: Any, context: Any) -> Any:
        layer = context.module
        if isinstance(layer, linen.ConvTranspose) and layer.scope and not layer.transpose_kernel:
            path = "/".join((*layer.path, "kernel"))
            kernels.update((path, f"params/{path}"))
        return method(*args, **kwargs)

    with linen.intercept_methods(record):
        return create(), kernels


def _find_adapters(model: nnx.Module) -> dict[str, dict[str, float]]:
    if "jdml.models.adapters" not in sys.modules:  # then no model has an adapter
        return {}
    from jdml.models.adapters.own_model import settings_of

    return settings_of(model)


def _find_ref_paths(states: list[nnx.State]) -> set[jax.tree_util.KeyPath]:
    nodes = jax.tree.leaves_with_path(states, is_leaf=is_variable)
    return {path for path, node in nodes if is_variable(node) and node.ref}


def _set_refs(states: list[nnx.State], paths: Collection[jax.tree_util.KeyPath], ref: bool) -> Any:
    """Replaces the variables at these paths by copies that hold a Ref, or else its array."""
    if not paths:
        return states
    return jax.tree.map_with_path(
        lambda path, node: node.copy(ref=ref) if path in paths else node,
        states,
        is_leaf=is_variable,
    )


class _NnxStructure(ModelStructure):
    def __init__(
        self,
        graphdef: Any,
        shared: Sequence[Sequence[str]],
        adapters: Any,
        ref_paths: set[jax.tree_util.KeyPath],
    ) -> None:
        self._graphdef = graphdef
        self.shared = shared
        self.adapters = adapters
        self.ref_paths = ref_paths

    def merge(self, params: PyTree, state: PyTree) -> Any:
        with nnx.use_eager_sharding(False):
            return nnx.merge(self._graphdef, params, state, copy=True)

    def merge_for_user(self, params: PyTree, state: PyTree) -> Any:
        return self.merge(*_set_refs([params, state], self.ref_paths, ref=True))

    def in_evaluation_mode(self, model: Any) -> Any:
        for node in jax.tree.leaves(model, is_leaf=lambda x: isinstance(x, nnx.Module)):
            if isinstance(node, nnx.Module):
                node.eval()
        return model

    def with_short_paths(self, params: PyTree) -> tuple[Any, PyTree]:
        return None, nnx.as_pure(params)


class _LinenStructure(ModelStructure):
    def __init__(self, mapping_type: Any, params_structure: ModelStructure) -> None:
        self._mapping_type = mapping_type
        self._params_structure = params_structure

    def merge(self, params: PyTree, state: PyTree) -> Any:
        state = jax.tree.map(lambda x: x, state)  # new containers, which the loss may change
        return self._mapping_type({**self._params_structure.merge(params, ()), **state})

    def with_short_paths(self, params: PyTree) -> tuple[Any, PyTree]:
        if isinstance(params["params"], Mapping):
            return jax.tree_util.DictKey("params"), params["params"]
        return None, params


class _PytreeStructure(ModelStructure):
    """A pytree or Equinox model. ``roles`` labels each leaf "params", "state" or "constant"."""

    def __init__(self, structure: Any, roles: list[str], constants: list[Any]) -> None:
        self._structure = structure
        self._roles = roles
        self._constants = constants

    def merge(self, params: PyTree, state: PyTree) -> Any:
        leaves = {
            "params": iter(jax.tree.leaves(params)),
            "state": iter(jax.tree.leaves(state)),
            "constant": iter(self._constants),
        }
        return self._structure.unflatten(next(leaves[role]) for role in self._roles)

    def in_evaluation_mode(self, model: Any) -> Any:
        def to_inference_mode(node: Any) -> Any:
            return _equinox().nn.inference_mode(node) if is_equinox_module(node) else node

        return jax.tree.map(to_inference_mode, model, is_leaf=is_equinox_module)

    def with_short_paths(self, params: PyTree) -> tuple[Any, PyTree]:
        match params:
            case (module, state) if is_equinox_module(module) and _is_equinox_state(state):
                return jax.tree_util.SequenceKey(0), module
        return None, params


def _split_tree(model: Any) -> tuple[ModelStructure, PyTree, PyTree]:
    def get_roles(path: Any, node: Any) -> list[str]:
        if _is_equinox_state(node):
            return ["state"] * len(jax.tree.leaves(node))
        if not is_array(node) and hasattr(node, "shape"):
            raise ValueError(
                f"the model's leaf {path_str(path)!r} is a {type(node).__name__}; convert "
                "it to an array of NumPy or JAX."
            )
        return ["params" if is_array(node) else "constant"]

    # A Python float is trained, except in an Equinox module, where it is a setting.
    model = jax.tree.map(_float_as_array, model, is_leaf=is_equinox_module)
    nodes = jax.tree_util.tree_leaves_with_path(model, is_leaf=_is_equinox_state)
    roles = [role for path, node in nodes for role in get_roles(path, node)]
    leaves, structure = jax.tree.flatten(model)

    def select(wanted: str) -> PyTree:
        pairs = zip(leaves, roles, strict=True)
        return jax.tree.unflatten(structure, [x if role == wanted else None for x, role in pairs])

    constants = [x for x, role in zip(leaves, roles, strict=True) if role == "constant"]
    return _PytreeStructure(structure, roles, constants), select("params"), select("state")


def is_array(x: Any) -> bool:
    """Checks whether ``x`` is a JAX or NumPy array, or a ``ShapeDtypeStruct``."""
    return isinstance(x, jax.Array | np.ndarray | np.generic | jax.ShapeDtypeStruct)


def _number_as_array(x: Any) -> Any:
    return np.asarray(x) if isinstance(x, int | float) else x


def _float_as_array(x: Any) -> Any:
    return np.asarray(x) if isinstance(x, float) else x


def _equinox() -> Any:
    """Returns the ``equinox`` module if it is imported, or None; jdml does not depend on it."""
    return sys.modules.get("equinox")


def _is_equinox_state(x: Any) -> bool:
    return _equinox() is not None and isinstance(x, _equinox().nn.State)
