"""Calls a distributed training method's ``convert`` on its restored state.

``convert`` expects a worker dim only on the arrays that differ between workers. A state of
``jdml.jit(workers=)`` has that dim on all arrays, so it is removed for the call, and added again.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.aggregate.description import Resume
from jdml.communicate import Wire
from jdml.sharding.paths import leaves_with_paths
from jdml.step.build.workers.region import WorkerRegion, find_per_worker_leaves
from jdml.step.layout.offload import fetch_eagerly
from jdml.train.saving.worker_states import WorkerMethod, WorkerState

Arrays = dict[str, jax.Array]


def run_converter(
    workers: WorkerState, method: WorkerMethod, arrays: Arrays, resume: Resume
) -> Arrays:
    """Returns the leaves that ``convert`` changes, by path. It fills in ``resume.params``."""
    assert method.description.convert is not None
    paths = [*method.param_paths, *method.state_paths]
    has_changed = resume.saved_workers != resume.num_workers or any(
        (resume.new_fields, resume.lost_fields, resume.changed_settings)
    )
    with jax.set_mesh(None):
        shared = _find_shared_paths(workers, method)
        stacked = workers.user_mesh.to_planner({path: arrays[path] for path in paths if path})
        if has_changed:  # An offloaded state stays on the host unless there is work to do.
            stacked |= fetch_eagerly({path: stacked[path] for path in method.state_paths})
        values = stacked | (_take_first_worker({x: stacked[x] for x in shared}) if shared else {})
        structure = jax.tree.structure((method.params, method.state))
        params, before = jax.tree.unflatten(structure, [path and values[path] for path in paths])
        after = method.description.convert(before, resume._replace(params=params))
        _check_converted(method.description.name, before, after)
        changed = {}
        for path, new in zip(method.state_paths, jax.tree.leaves(after), strict=True):
            if new is values[path]:
                continue
            if path in shared:
                changed[path] = _broadcast(new, stacked[path].shape, stacked[path].sharding)
            else:  # Copied, because no two leaves of a donated state may share a buffer.
                changed[path] = jnp.copy(new)
    return changed


def _find_shared_paths(workers: WorkerState, method: WorkerMethod) -> set[str]:
    """Returns the leaves with a worker dim that a method keeps equal on all workers."""
    if (transformation := method.transformation) is None:
        return set()

    def update(gradients: PyTree, params: PyTree, state: PyTree) -> tuple[PyTree, PyTree]:
        extra = {"wire": Wire(jax.random.key(0), model_paths=()), "value": jnp.zeros(())}
        updates, state = transformation.update(gradients, state, params, **extra)
        return optax.apply_updates(params, updates), state

    region = WorkerRegion(workers.user_mesh.planner_mesh, workers.axis)
    params = method.params
    try:
        flags = find_per_worker_leaves(region, transformation.init, update, params, params)[1:]
    except TypeError:  # An inner optimizer needs arguments that only the user's step can pass.
        flags = jax.tree.map(lambda x: x.ndim > 0, (params, method.state))
    paths = [*method.param_paths, *method.state_paths]
    return {x for x, varies in zip(paths, jax.tree.leaves(flags), strict=True) if x and not varies}


@jax.jit
def _take_first_worker(arrays: Arrays) -> Arrays:
    return {path: x[0] for path, x in arrays.items()}


@functools.partial(jax.jit, static_argnums=(1, 2))
def _broadcast(x: jax.Array, shape: tuple[int, ...], sharding: Any) -> jax.Array:
    return jax.lax.with_sharding_constraint(jnp.broadcast_to(x, shape), sharding)


def _check_converted(name: str, before: PyTree, after: PyTree) -> None:
    old, new = (
        {path: f"{jax.typeof(x).dtype}{list(jnp.shape(x))}" for path, x in leaves_with_paths(tree)}
        for tree in (before, after)
    )
    for path in {**old, **new}:
        if old.get(path) != new.get(path):
            raise TypeError(
                f"{name}: its convert got {old.get(path)} as {path!r}, but returned "
                f"{new.get(path)}. It must return a state with the same leaves, shapes and dtypes."
            )
