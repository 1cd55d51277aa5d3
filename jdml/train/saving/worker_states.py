"""Describes the workers and the distributed training methods of a state, by the paths of leaves.

A training step knows the :class:`WorkerState` of its own state; see :func:`describe_step`. That of
``jdml.jit(workers=)`` must be recognized in the tree that a user saves or restores.

That state consists of the user's own objects, with a worker dim on every array, so it cannot carry
a description. The step therefore registers a :class:`WorkerState`, and a ``Checkpointer`` looks for
its parts by their mesh, paths and types. The user may put the parts into other containers, add
entries, or leave some out.

Descriptions hold no arrays, and are kept until the process ends, because a state may be saved after
its step has been garbage-collected.
"""

import dataclasses
import functools
import itertools
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import jax
import optax
from flax import nnx
from jax.sharding import Mesh, NamedSharding

from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, PlacedMethod, result_trees
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.sharding.user_mesh.explicit import with_auto_axes
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.train.saving import method_records
from jdml.train.saving.inputs import CheckpointedStep
from jdml.train.saving.leaves import is_below
from jdml.train.saving.record import Json
from jdml.train.state import TrainState


@dataclasses.dataclass(frozen=True)
class WorkerMethod:
    """A distributed training method in the state.

    Attributes:
      description: Its metadata.
      path: The path of its state, or None if the tree lacks it.
      state: The types of its state.
      params: The types of the parameters on one worker.
      param_paths: The path of each leaf of ``params``, or None if the tree lacks it.
      overridden: For each of these leaves, whether the step overrides the method's result for it.
      transformation: The method itself, if even the arrays that workers share have a worker dim.
    """

    description: MethodDescription
    path: str | None
    state: PyTree
    params: PyTree
    param_paths: list[str | None]
    overridden: list[bool]
    transformation: optax.GradientTransformationExtraArgs | None = None

    @property
    def placed(self) -> PlacedMethod:
        """The method's description, with the path of its state."""
        return PlacedMethod(self.description, self.path)

    @functools.cached_property
    def state_paths(self) -> list[str]:
        """The paths of the leaves of its state."""
        return list_paths(self.path, self.state) if self.path else []

    @functools.cached_property
    def param_shapes(self) -> dict[str, tuple[int, ...]]:
        """The shape of each parameter, by its *name*, which is its path in ``params``."""
        return {name: tuple(leaf.shape) for name, leaf in leaves_with_paths(self.params)}

    def split_param_name(self, path: str) -> tuple[str, str | None]:
        """Splits a path into a prefix and the longest suffix that names a parameter.

        For example, ``inner/0/mu/w`` gives ``("inner/0/mu", "w")``. The result is ``(path, None)``
        if no suffix names a parameter.
        """
        names = path.split("/")
        for index in range(1, len(names) + 1):
            if (name := join_paths(*names[index:])) in self.param_shapes:
                return "/".join(names[:index]), name
        return path, None

    def get_own_state(self) -> tuple[str | None, PyTree]:
        """Returns the path and the types of its state or, if that is a chain, of the first one."""
        path, state = self.path, self.state
        while type(state) is tuple and state:
            path, state = path and f"{path}/0", state[0]
        return path, state

    def to_saved(self) -> method_records.SavedMethod:
        """Returns the method in the form that checkpoints store."""
        x, path = self.description, self.get_own_state()[0]
        settings, sliced = dict(x.settings), list(x.sliced)
        return method_records.SavedMethod(
            x.name, path, settings, x.exchanges, sliced, x.model_weight
        )

    def find_results(self) -> dict[str, str]:
        """Maps each parameter's path to that of its trained value, if the method stores one."""
        params = zip(self.param_paths, self.param_shapes, self.overridden, strict=True)
        names = {path: name for path, name, is_overridden in params if path and not is_overridden}
        stored = set(self.state_paths)  # Under an Optax mask, a method covers only some weights.
        return {
            path: join_paths(tree, name)
            for tree in result_trees([self.placed])
            for path, name in names.items()
            if join_paths(tree, name) in stored
        }

    def find_overridden(self) -> list[str]:
        """Returns the paths of the parameters whose trained value is not the method's result."""
        return [path for path in itertools.compress(self.param_paths, self.overridden) if path]


@dataclasses.dataclass(frozen=True)
class WorkerState:
    """The description of a state's workers and methods.

    Attributes:
      user_mesh: The mesh of its arrays, and that on which the methods run.
      axis: The planner's name for the axis of the workers, or for their axes.
      types: The type of each array that has a worker dim, by path.
      methods: The methods in its optimizers.
      tied: The paths of each NNX variable that the tree holds several times.
    """

    user_mesh: UserMesh
    axis: str | tuple[str, ...]
    types: Mapping[str, jax.ShapeDtypeStruct]
    methods: list[WorkerMethod]
    tied: tuple[list[str], ...] = ()

    @property
    def num_workers(self) -> int:
        """The size of the worker dim."""
        return count_shards(self.axis, self.user_mesh.planner_mesh)

    def accepts(self, path: str, x: Any) -> bool:
        """Checks whether ``x`` has the mesh and the type of the array at ``path``."""
        sharding, like = getattr(x, "sharding", None), self.types[path]
        return (
            isinstance(sharding, NamedSharding)
            and (x.shape, x.dtype) == (like.shape, like.dtype)
            and isinstance(sharding.mesh, Mesh)
            and with_auto_axes(sharding.mesh) == with_auto_axes(self.user_mesh.mesh)
            and sharding.shard_shape(x.shape)[0] == 1
        )

    def move(self, prefixes: Mapping[str, str]) -> WorkerState:
        """Returns the description of only these subtrees, each at its new path."""

        def rename(path: str | None) -> str | None:
            if path is None:
                return None
            old = next((x for x in prefixes if is_below(path, [x])), None)
            return None if old is None else join_paths(prefixes[old], path[len(old) + 1 :])

        types = {new: x for path, x in self.types.items() if (new := rename(path))}
        methods = [
            dataclasses.replace(x, path=rename(x.path), param_paths=[*map(rename, x.param_paths)])
            for x in self.methods
        ]
        return WorkerState(self.user_mesh, self.axis, types, methods)

    def find_results(self) -> dict[str, str]:
        """Maps each parameter's path to that of its trained value, if a method stores one."""
        return {path: result for x in self.methods for path, result in x.find_results().items()}

    def describe_methods(self) -> Json:
        """Returns the entry ``methods`` of a checkpoint's record; see ``method_records``."""
        described = [method.to_saved()._asdict() for method in self.methods]
        return {
            "format": method_records.FORMAT,
            "workers": self.num_workers,
            "described": described,
        }

    def as_json(self) -> Json:
        """Returns the entries ``inputs`` and ``methods`` of the record for a user's own tree."""
        params = {path: path for x in self.methods for path in x.param_paths if path}
        params |= self.find_results()
        for paths in self.tied:  # A method knows only one path of a tied variable.
            for known in params.keys() & paths:
                params |= dict.fromkeys(paths, params[known])
        overridden = [path for x in self.methods for path in x.find_overridden()]
        return {
            "inputs": {
                "per_worker": list(self.types),
                "results": result_trees(x.placed for x in self.methods),
                **({"overridden": overridden} if overridden else {}),
            },
            "methods": self.describe_methods() | {"params": params},
        }


def describe_step(step: CheckpointedStep) -> WorkerState:
    """Returns the description of a training step's state."""
    abstract = step.abstract_state
    flags = dict(leaves_with_paths(step.per_worker))
    types = {path: leaf for path, leaf in leaves_with_paths(abstract) if flags[path]}
    params = jax.tree.map(
        lambda x, flag: jax.ShapeDtypeStruct(x.shape[int(flag) :], x.dtype),
        abstract.params,
        step.per_worker.params,
    )
    paths: list[str | None] = [*list_paths("params", params)]
    overridden = [path in step.overridden_results for path in paths]
    methods = []
    for description, path in step.methods:
        state = _get_subtree(path, abstract) if path else None
        methods.append(WorkerMethod(description, path, state, params, paths, overridden))
    return WorkerState(UserMesh(step.mesh, step.mesh), step.workers, types, methods)


def _get_subtree(path: str, state: TrainState) -> PyTree:
    current, node = "opt_state", state.opt_state
    while current != path:
        # Flatten one level only, and descend into the child whose path is a prefix of `path`.
        children = leaves_with_paths(node, lambda x, parent=node: x is not parent)
        candidates = ((join_paths(current, key), x) for key, x in children)
        current, node = next((p, x) for p, x in candidates if is_below(path, [p]))
    return node


class _Registration(NamedTuple):
    """A description, and weak references to the arrays that the user has received for it.

    Attributes:
      state: The description. Its paths start with the names of the state's parts.
      initial: The first leaf at each path.
      arrays: The later arrays of the state that still exist, by their ids.
    """

    state: WorkerState
    initial: dict[str, Callable[[], Any]]
    arrays: weakref.WeakValueDictionary[int, jax.Array]

    def has_any_of(self, ids: set[int]) -> bool:
        """Checks whether a leaf of the state has one of these ids."""
        return not ids.isdisjoint(self.arrays) or any(id(x()) in ids for x in self.initial.values())


_registry: list[_Registration] = []


def register_worker_state(state: WorkerState, leaves: Mapping[str, Any]) -> None:
    """Makes a state known to :func:`find_worker_state`; ``leaves`` has its leaves by path."""

    def refer_to(x: Any) -> Callable[[], Any]:
        return weakref.ref(x) if isinstance(x, jax.Array) else lambda: x

    initial = {path: refer_to(x) for path, x in leaves.items()}
    _registry.append(_Registration(state, initial, weakref.WeakValueDictionary()))


def follow_worker_state(old: Iterable[Any], new: Iterable[Any]) -> None:
    """Records that the arrays ``new`` belong to the same state as the leaves ``old``."""
    ids = set(map(id, old))
    for registration in reversed(_registry):
        if registration.has_any_of(ids):
            registration.arrays.update({id(x): x for x in new if isinstance(x, jax.Array)})
            return


def find_worker_state(tree: PyTree, previous: WorkerState | None) -> WorkerState | None:
    """Returns the description of the registered state in ``tree``, with the paths of that tree.

    Several steps may have states of equal types. The step that has returned these very leaves is
    preferred, then the caller's ``previous`` result, and then the newest step.
    """
    if not _registry or isinstance(tree, TrainState):
        return None
    named = dict(leaves_with_paths(tree))
    ids = set(map(id, named.values()))
    known = _registry[::-1]
    sources = [x for x in known if x.has_any_of(ids)]
    found = [x.state.move(_locate_parts(x, named)) for x in sources or known]
    if previous and not sources and all(previous.accepts(x, named.get(x)) for x in previous.types):
        found.insert(0, previous)
    state = max((x for x in found if x.types), key=lambda x: len(x.types), default=None)
    return state and dataclasses.replace(state, tied=_find_tied_paths(tree))


def _find_tied_paths(tree: PyTree) -> tuple[list[str], ...]:
    paths_by_id: dict[int, list[str]] = {}
    for path, node in leaves_with_paths(tree, lambda node: isinstance(node, nnx.Variable)):
        if isinstance(node, nnx.Variable):
            paths_by_id.setdefault(id(node), []).append(path)
    return tuple(paths for paths in paths_by_id.values() if len(paths) > 1)


def has_worker_dim(x: Any) -> bool:
    """Checks whether an array of any dtype has the shape and the worker dim of a registered one."""
    sharding = getattr(x, "sharding", None)
    if not isinstance(sharding, NamedSharding) or not isinstance(sharding.mesh, Mesh):
        return False
    first_axes = entry_to_axes(sharding.spec[0]) if sharding.spec else ()
    for state, _, _ in _registry:
        if with_auto_axes(sharding.mesh) != with_auto_axes(state.user_mesh.mesh):
            continue
        # JAX may leave an axis of size 1 out of a spec.
        is_split = state.num_workers == 1 or state.user_mesh.user_names[WORKERS] in first_axes
        if is_split and any(like.shape == x.shape for like in state.types.values()):
            return True
    return False


def join_paths(*paths: str) -> str:
    """Joins paths, of which any may be that of a tree's root."""
    return "/".join(x for x in paths if x not in ("", "<root>")) or "<root>"


def list_paths(prefix: str, tree: PyTree) -> list[str]:
    """Returns the paths of the leaves of a subtree at ``prefix``."""
    return [join_paths(prefix, path) for path, _ in leaves_with_paths(tree)]


def _locate_parts(registration: _Registration, named: Mapping[str, Any]) -> dict[str, str]:
    """Maps each part of a state, or else each of its fields, to its path among these leaves."""
    state, available = registration.state, dict(named)
    prefixes: dict[str, str] = {}

    def locate(part: str, paths: list[str]) -> None:
        suffixes = {path: path[len(part) + 1 :] for path in paths}
        first = suffixes[paths[0]]
        candidates = [
            prefix
            for prefix in (x.removesuffix(first).rstrip("/") for x in available)
            if all(
                state.accepts(path, available.get(join_paths(prefix, suffix)))
                for path, suffix in suffixes.items()
            )
        ]

        def rank(prefix: str) -> tuple[bool, bool, int]:
            """Tells apart subtrees of equal types, such as a model and its moving average."""
            is_other = named[join_paths(prefix, first)] is not registration.initial[paths[0]]()
            return is_other, prefix.split("/")[-1] != part.split("/")[-1], prefix.count("/")

        if candidates:
            prefixes[part] = min(candidates, key=rank)
            for suffix in suffixes.values():
                del available[join_paths(prefixes[part], suffix)]

    for depth in (1, 2):
        parts: dict[str, list[str]] = {}
        for path in (x for x in state.types if not is_below(x, prefixes)):
            parts.setdefault("/".join(path.split("/")[:depth]), []).append(path)
        # An optimizer's state comes first, because it has subtrees that look like the model.
        for part in sorted(parts, key=lambda x: -len(parts[x])):
            locate(part, parts[part])
    return prefixes
