"""Includes the steps after a method's last round in its result, without changing the run.

ADMM's consensus and the center of elastic averaging only move in an exchange. Within a round, the
trained model is what one more exchange would give (``MethodDescription.finish``). That may need a
user's function, such as ADMM's ``prox``, so a checkpoint stores it beside the state.
"""

import functools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.aggregate.description import PlacedMethod, result_trees
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.programs.byte_counting import call_and_count_bytes
from jdml.sharding.trees.divisibility import count_shards
from jdml.sharding.user_mesh.explicit import convert_axis_types
from jdml.train.saving.inputs import PreparedStep
from jdml.train.saving.method_records import get_subtree, read_saved_methods
from jdml.train.saving.record import Json
from jdml.train.saving.worker_states import WorkerState, join_paths

_SAVED_PREFIX = "jdml_finished_1/"
"""With this versioned prefix, a checkpoint stores a finished result beside its leaves."""


def add_finished_results(
    owner: PreparedStep | WorkerState | None, arrays: dict[str, jax.Array]
) -> dict[str, jax.Array]:
    """Returns the arrays to write for a state with these leaves."""
    if owner is None or not result_trees(method for method, _, _ in _list_methods(owner)):
        return arrays
    with jax.set_mesh(None):
        finished = finish_rounds(owner, convert_axis_types(arrays))
    return arrays | {_SAVED_PREFIX + path: x for path, x in finished.items()}


def find_arrays_to_read(record: Json, paths: Collection[str]) -> dict[str, str]:
    """Maps leaves to a checkpoint's arrays. A result is finished, unless its method resumes."""
    saved = {path: path for path in paths}
    for path in paths:
        if _SAVED_PREFIX + path in record["digests"]:
            methods = [x for x in read_saved_methods(record) if path.startswith(f"{x.path}/")]
            if not any(f"{x.path}/steps" in paths for x in methods):
                saved[path] = _SAVED_PREFIX + path
    return saved


def finish_rounds(
    owner: PreparedStep | WorkerState, arrays: Mapping[str, jax.Array]
) -> dict[str, jax.Array]:
    """Returns new values for the results of the methods that are within a round, by path.

    ``owner`` describes the state, and ``arrays`` has its leaves. Every process must call this.
    """
    axis: str | tuple[str, ...]
    if isinstance(owner, WorkerState):
        mesh, axis, per_worker = owner.user_mesh.planner_mesh, owner.axis, set(owner.types)
    else:
        mesh, axis = owner.mesh, owner.workers
        per_worker = {path for path, flag in leaves_with_paths(owner.per_worker) if flag}
    finished: dict[str, jax.Array] = {}
    for (method, path), state, param_paths in _list_methods(owner):
        if path is None or None in param_paths:
            continue
        paths = [*_list_paths(path, state), *filter(None, param_paths)]
        if not (method.finish and method.period and method.result and set(paths) <= arrays.keys()):
            continue
        steps = arrays[join_paths(path, "steps")] - (method.first_exchange or method.period)
        is_finished = jnp.all(steps % method.period == 0)
        if not isinstance(is_finished, jax.core.Tracer) and is_finished:
            continue
        result = getattr(state, method.result)
        given = jax.tree.unflatten(jax.tree.structure((state, result)), map(arrays.get, paths))
        layout = count_shards(axis, mesh), tuple(x in per_worker for x in paths)
        new = call_and_count_bytes(
            _finish, mesh, method.finish, method.result, *layout, given, is_finished
        )
        result_paths = _list_paths(join_paths(path, method.result), result)
        finished.update(zip(result_paths, jax.tree.leaves(new), strict=True))
    return finished


def _list_methods(
    owner: PreparedStep | WorkerState,
) -> Iterator[tuple[PlacedMethod, PyTree, Sequence[str | None]]]:
    """Yields each method with a result, the types of its state, and the paths of its parameters."""
    if isinstance(owner, WorkerState):
        yield from ((x.placed, x.init.state, x.params) for x in owner.methods if x.path)
        return
    for method in owner.methods:
        if method.path and (field := method.description.result):
            state = get_subtree(method.path, owner.abstract_state.opt_state)
            yield method, state, _list_paths("params", getattr(state, field))


def _list_paths(prefix: str, tree: PyTree) -> list[str]:
    return [join_paths(prefix, path) for path, _ in leaves_with_paths(tree)]


@functools.partial(jax.jit, static_argnums=(0, 1, 2, 3))
def _finish(
    finish: Callable[[PyTree, PyTree], PyTree],
    field: str,
    num_workers: int,
    has_worker_dim: tuple[bool, ...],
    given: PyTree,
    is_finished: jax.Array,
) -> PyTree:
    """Returns the state's ``field`` after ``finish(*given)``, in the shapes that it has now."""
    given = jax.device_put(given, jax.memory.Space.Device)
    leaves, structure = jax.tree.flatten(given)
    stacked = [
        leaf if is_stacked else jax.lax.broadcast(leaf, (num_workers,))
        for leaf, is_stacked in zip(leaves, has_worker_dim, strict=True)
    ]
    new = finish(*jax.tree.unflatten(structure, stacked))
    return jax.tree.map(functools.partial(jnp.where, is_finished), getattr(given[0], field), new)
