"""Restores a user's tree if the run that saved it, or the current one, has ``jdml.jit(workers=)``.

The number of workers and the settings of the distributed training *methods* may have changed. The
conversions are those of ``changes``, but leaves are matched only by their paths.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.aggregate.description import MethodInit, Resume
from jdml.communicate import Wire
from jdml.sharding.paths import drop_paths, leaves_with_paths
from jdml.step.workers.region import WorkerRegion, find_per_worker_leaves
from jdml.train.saving import change_messages, leaves
from jdml.train.saving.changes import Arrays, run_converter
from jdml.train.saving.conversion import RestorePlan
from jdml.train.saving.inputs import get_per_worker_paths
from jdml.train.saving.method_records import read_saved_methods
from jdml.train.saving.methods import MethodPair, fields_below
from jdml.train.saving.record import Json
from jdml.train.saving.worker_layouts import LeafSource, WorkerDistribution, infer_layout, is_below
from jdml.train.saving.worker_states import WorkerMethod, WorkerState, join_paths


def has_worker_state(metadata: Json) -> bool:
    """Checks whether a checkpoint has a state of ``jdml.jit(workers=)``."""
    return "params" in metadata.get("methods", {})


class WorkerChanges:
    """The differences in workers and methods between a checkpoint and a tree.

    Args:
      metadata: The checkpoint's metadata record.
      wanted: The abstract leaves of the tree, by path.
      state: The description of the tree, or None if it has no workers.
      residuals: The paths of the tree's error feedback residuals.
      plan_tree: Returns the plan for a record whose workers are those of the tree.

    Attributes:
      conversion: The plan for all leaves.

    Raises:
      CheckpointMismatch: the checkpoint belongs to another model or optimizer.
    """

    def __init__(
        self,
        metadata: Json,
        wanted: Mapping[str, Any],
        state: WorkerState | None,
        residuals: Collection[str],
        plan_tree: Callable[[Json], RestorePlan],
    ) -> None:
        self._saved, self._wanted, self._state = metadata["leaves"], wanted, state
        entry = metadata.get("methods", {})
        self._params: dict[str, str] = entry.get("params", {})
        self._saved_per_worker = get_per_worker_paths(metadata) if entry else frozenset()
        self._counts = entry.get("workers", 1), state.num_workers if state else 1
        self._methods = state.methods if state else []
        saved_methods = read_saved_methods(metadata)
        self._slices = [path for x in saved_methods for path in x.field_paths(*x.sliced)]
        self._unpaired = list(saved_methods)
        self._pairs = list(map(self._pair, self._methods))

        sources = {path: x for path in wanted if (x := self._find_source(path))}
        # Which residuals exist depends on the number of workers. New ones start from zero.
        optional: set[str] = set()
        if state and entry and self._counts[0] != self._counts[1]:
            differing = self._saved.keys() ^ wanted.keys()
            optional = differing & {*residuals, *metadata["residuals"]}
        converted = {path: x for path, x in wanted.items() if path in sources or path in optional}
        infos = drop_paths(self._saved, optional) | leaves.get_leaf_infos(converted)
        plan = plan_tree(metadata | {"leaves": infos})
        weights = (path for x in saved_methods for path in x.field_paths(x.model_weight))
        self.conversion = dataclasses.replace(
            plan,
            saved=self._saved,
            sources={p: sources.get(p, x) for p, x in drop_paths(plan.sources, optional).items()},
            residuals=set(residuals) - self._params.keys(),
            model_weight=next(weights, None),
            params=self._params.keys() or plan.params,
        )

    def apply(self, arrays: Arrays, name: str, log: Callable[[str], None]) -> Arrays:
        """Runs each method's ``convert`` on the arrays, and logs all changes in one line."""
        del name
        messages = list(change_messages.describe_worker_changes(self.conversion, *self._counts))
        if any(path != x.path for path, x in self.conversion.sources.items()):
            messages = ["the parameters start from the result of the former method"]
        if self._state:
            messages += [f"the run resumes without {x.name}" for x in self._unpaired]
        for method, pair in zip(self._methods, self._pairs, strict=True):
            if changes := ", ".join(change_messages.describe_settings(pair)):
                messages.append(f"{pair.current.name} resumes with changes: {changes}")
            if self._state and method.path and method.init.description.convert:
                with jax.set_mesh(None):
                    on_planner_mesh = self._state.user_mesh.to_planner(arrays)
                    changed = self._convert(method, pair, messages.append, on_planner_mesh)
                shardings = {path: self._wanted[path].sharding for path in changed}
                arrays = arrays | jax.device_put(changed, shardings)
        if messages:
            log("; ".join(messages))
        return arrays

    def _pair(self, method: WorkerMethod) -> MethodPair:
        """Pairs a method with the first saved one of its name that is still unpaired."""
        current = method.to_saved()
        saved = next((x for x in self._unpaired if x.name == current.name), None)
        if saved:
            self._unpaired.remove(saved)
        return MethodPair(method.placed, current, saved)

    def _find_source(self, path: str) -> LeafSource | None:
        """Returns the source of a leaf that differs from the saved one only by its workers."""
        info, like = self._saved.get(path), self._wanted[path]
        if info is None or info["dtype"] != str(like.dtype):
            return None
        target, shape = self._get_target_layout(path)
        saved = infer_layout(tuple(info["shape"]), shape, is_below(path, self._slices))
        if saved is None or bool(saved.workers) != (path in self._saved_per_worker):
            return None
        # A model without workers is the trained one, such as ADMM's consensus variable.
        result = self._params.get(path, path)
        is_replaced = not target.workers and result not in self._wanted
        return LeafSource(result if is_replaced else path, saved, target)

    def _get_target_layout(self, path: str) -> tuple[WorkerDistribution, tuple[int, ...]]:
        """Returns the layout and the logical shape of a leaf of the tree."""
        shape = tuple(self._wanted[path].shape)
        if self._state is None or path not in self._state.types:
            return WorkerDistribution(), shape
        for method, (_, current, _) in zip(self._methods, self._pairs, strict=True):
            if is_below(path, current.field_paths(*current.sliced)):
                params = dict(leaves_with_paths(method.init.params))
                names = [x for x in params if x == "<root>" or path.endswith(f"/{x}")]
                full_shape = params[max(names, key=len)].shape if names else shape[1:]
                layout = infer_layout(shape, full_shape, may_be_sliced=True)
                if layout and layout.workers:
                    return layout, full_shape
        return WorkerDistribution(shape[0]), shape[1:]

    def _convert(
        self, method: WorkerMethod, pair: MethodPair, log: Callable[[str], None], arrays: Arrays
    ) -> Arrays:
        """Calls a method's ``convert``, and returns the changed leaves with their worker dim."""
        assert self._state is not None
        assert method.path is not None
        init = method.init
        region = WorkerRegion(self._state.user_mesh.planner_mesh, self._state.axis)
        paths = [join_paths(method.path, x) for x, _ in leaves_with_paths(init.state)]
        flags = _find_varying_leaves(init, region)
        structure = jax.tree.structure((init.params, init.state))
        # `convert` expects a worker dim only on the arrays that differ between workers.
        by_path = list(zip([*method.params, *paths], flags, strict=True))
        shared = {path: arrays[path] for path, varies in by_path if path and not varies}
        values = arrays | _take_first_worker(shared)
        params, state = jax.tree.unflatten(structure, [x and values[x] for x, _ in by_path])
        saved_workers, num_workers = self._counts
        resume = Resume(
            saved_workers if pair.saved else num_workers,
            num_workers,
            pair.saved.settings if pair.saved else None,
            fields_below(pair.current.path, self._wanted.keys() - self._saved.keys()),
            params,
            log,
            fields_below(pair.current.path, self._saved.keys() - self._wanted.keys()),
            frozenset(pair.changed_settings),
        )
        changed = run_converter(init.description, state, resume)
        changed = {join_paths(method.path, path): x for path, x in changed.items()}
        return {
            path: _broadcast(x, arrays[path].shape, arrays[path].sharding)
            for path, x in changed.items()
        }


@jax.jit
def _take_first_worker(arrays: Arrays) -> Arrays:
    return {path: x[0] for path, x in arrays.items()}


@functools.partial(jax.jit, static_argnums=(1, 2))
def _broadcast(x: jax.Array, shape: tuple[int, ...], sharding: Any) -> jax.Array:
    return jax.lax.with_sharding_constraint(jnp.broadcast_to(x, shape), sharding)


def _find_varying_leaves(init: MethodInit, region: WorkerRegion) -> list[bool]:
    """Flags the leaves of a method's ``(params, state)`` that it lets differ between workers."""

    def update(gradients: PyTree, params: PyTree, state: PyTree) -> tuple[PyTree, PyTree]:
        extra = {"wire": Wire(jax.random.key(0), model_paths=()), "value": jnp.zeros(())}
        updates, state = init.method.update(gradients, state, params, **extra)
        return optax.apply_updates(params, updates), state

    try:
        found = find_per_worker_leaves(region, init.method.init, update, init.params, init.params)
    except TypeError:  # An inner optimizer needs arguments that only the user's step can pass.
        return [x.ndim > 0 for x in jax.tree.leaves((init.params, init.state))]
    return jax.tree.leaves(found[1:])
