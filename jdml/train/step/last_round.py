"""Includes the steps after a method's last round in its result, without changing the run.

ADMM's consensus and the center of elastic averaging only move in an exchange. Within a round, the
trained model is what one more exchange would give (``MethodDescription.finish``). That may need a
user's function, such as ADMM's ``prox``, so a checkpoint stores it beside the state.
"""

import functools
from collections.abc import Callable, Collection, Mapping

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.aggregate.description import result_trees
from jdml.sharding.programs.byte_counting import call_and_count_bytes
from jdml.sharding.user_mesh.explicit import convert_axis_types
from jdml.train.saving.method_records import read_saved_methods
from jdml.train.saving.record import Json
from jdml.train.saving.worker_states import WorkerState, join_paths, list_paths

_SAVED_PREFIX = "jdml_finished_1/"
"""With this versioned prefix, a checkpoint stores a finished result beside its leaves."""


def add_finished_results(
    workers: WorkerState | None, arrays: dict[str, jax.Array]
) -> dict[str, jax.Array]:
    """Returns the arrays to write for a state with these leaves."""
    if workers is None or not result_trees(method.placed for method in workers.methods):
        return arrays
    with jax.set_mesh(None):
        finished = finish_rounds(workers, convert_axis_types(arrays))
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


def finish_rounds(workers: WorkerState, arrays: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
    """Returns new values for the results of the methods that are within a round, by path.

    ``workers`` describes the state, and ``arrays`` has its leaves. Every process must call this.
    """
    mesh = workers.user_mesh.planner_mesh
    finished: dict[str, jax.Array] = {}
    for method in workers.methods:
        about, path = method.description, method.path
        if not (path and about.finish and about.period and about.result):
            continue
        result = getattr(method.state, about.result)
        path_by_name = dict(zip(method.param_shapes, method.param_paths, strict=True))
        paths = [*method.state_paths, *map(path_by_name.get, list_paths("", result))]
        if not set(paths) <= arrays.keys():
            continue
        steps = arrays[join_paths(path, "steps")] - (about.first_exchange or about.period)
        is_finished = jnp.all(steps % about.period == 0)
        if not isinstance(is_finished, jax.core.Tracer) and is_finished:
            continue
        structure = jax.tree.structure((method.state, result))
        given = jax.tree.unflatten(structure, [arrays[x] for x in paths if x])
        layout = workers.num_workers, tuple(x in workers.types for x in paths)
        new = call_and_count_bytes(
            _finish, mesh, about.finish, about.result, *layout, given, is_finished
        )
        result_paths = list_paths(join_paths(path, about.result), result)
        finished.update(zip(result_paths, jax.tree.leaves(new), strict=True))
    return finished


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
