"""Combines the states of a custom step's workers into one, for evaluation and export."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import quoted
from jdml.custom_step.creation import PlannedState, flatten_state
from jdml.custom_step.options import CALLER
from jdml.runtime.warn import warn_once_per_job
from jdml.sharding.explicit import convert_axis_types
from jdml.sharding.jit_leaves import list_nodes
from jdml.train.saving.conversion import apply_worker_weights
from jdml.train.saving.worker_layouts import is_below
from jdml.train.step.consensus import mean_keeping_equal_values, mean_over_dim_0, rounded_mean


@dataclasses.dataclass
class _Leaf:
    """How the workers' copies of one array are combined. Indices refer to the state's arrays.

    Attributes:
      source: The index of the array with the values, such as ADMM's consensus for a parameter.
      weight: The index of the workers' weights in the mean, if they are not equal.
      is_shared: Whether the workers usually hold the same values, which must not be rounded.
    """

    source: int
    weight: int | None = None
    is_shared: bool = False

    def average(self, arrays: list[jax.Array]) -> jax.Array:
        values = arrays[self.source]
        if self.weight is not None:
            values = apply_worker_weights(values, arrays[self.weight])
        if self.is_shared:
            return mean_keeping_equal_values(values)
        return mean_over_dim_0(values)


class WorkerConsensus:
    """A function that removes the worker dim from a state; see ``CustomStep.consensus``."""

    def __init__(self, planned: PlannedState) -> None:
        state, indices = planned.describe_workers()
        self._shapes = [x.shape for x in planned.abstract_leaves]
        self._part_names = list(dict.fromkeys(path.partition("/")[0] for path in indices))
        self._leaves = [_Leaf(index) for index in range(len(self._shapes))]
        for method in state.methods:
            for path, result in method.find_results().items():
                self._leaves[indices[path]].source = indices[result]
            for path in (*method.find_results(), *method.find_overridden()):
                self._leaves[indices[path]].is_shared = True
            for weight in method.to_saved().field_paths(method.init.description.model_weight):
                for path in filter(None, method.params):
                    self._leaves[indices[path]].weight = indices[weight]

        self._metrics = _find_metrics(planned)
        in_metrics = {index for fields in self._metrics for index in fields.values()}
        method_paths = [method.path for method in state.methods if method.path]
        # Index → path, for the user's other integers. Unsigned ones may be random keys.
        self._integers: dict[int, str] = {}
        for path, index in indices.items():
            is_integer = jnp.issubdtype(state.types[path].dtype, jnp.signedinteger)
            if is_integer and index not in in_metrics and not is_below(path, method_paths):
                self._integers[index] = path

        replicated = NamedSharding(state.mesh, P())
        shardings = planned.get_unstacked_shardings(), replicated, replicated
        self._jitted = jax.jit(self._combine, out_shardings=shardings)

    def __call__(self, state: Any) -> Any:
        is_tuple = type(state) is tuple
        arrays, rebuild = flatten_state(state if is_tuple else (state,))
        if list(map(np.shape, arrays)) != self._shapes:
            raise ValueError(
                f"{CALLER}: consensus got {len(arrays)} arrays that are not the "
                f"{len(self._shapes)} from init. Pass the whole state with its worker dim, as in "
                f"consensus(({', '.join(self._part_names)}))."
            )
        combined, differs, mean_counts = self._jitted(convert_axis_types(arrays))
        from_first_worker = []
        for index, path in self._integers.items():
            # Inside a trace the values are unknown, so counts stay rounded.
            if isinstance(differs[index], jax.core.Tracer) or not differs[index]:
                continue
            if index in mean_counts:
                combined[index] = mean_counts[index]
            else:
                from_first_worker.append(path)
        if from_first_worker:
            warn_once_per_job(
                f"{CALLER}: the integer arrays {quoted(from_first_worker)} differ between workers, "
                "and consensus returns those of worker 0. To average counts, store them as floats."
            )
        rebuilt = rebuild(combined)
        return rebuilt if is_tuple else rebuilt[0]

    def _combine(
        self, arrays: list[jax.Array]
    ) -> tuple[list[jax.Array], dict[int, jax.Array], dict[int, jax.Array]]:
        """Returns the combined arrays, whether each integer differs, and the scalars' means."""
        combined = [leaf.average(arrays) for leaf in self._leaves]
        for fields in self._metrics:
            merged = _merge_metric({name: arrays[index] for name, index in fields.items()})
            for name, index in fields.items():
                combined[index] = merged[name]
        for index, stacked in enumerate(arrays):
            if combined[index].dtype != stacked.dtype:
                combined[index] = combined[index].astype(stacked.dtype)
        differs = {}
        mean_counts = {}
        for index in self._integers:
            differs[index] = (arrays[index] != arrays[index][0]).any()
            if arrays[index].ndim == 1:
                combined[index] = rounded_mean(arrays[index])
                mean_counts[index] = arrays[index].mean()
        return combined, differs, mean_counts


def _find_metrics(planned: PlannedState) -> list[dict[str, int]]:
    """Returns field name → array index, for each of Flax's metrics in the state."""
    types = planned.traced.types
    index_of = {id(x): index for index, x in enumerate(types)}
    metrics = []
    for _, node in nnx.iter_graph(list_nodes(planned.traced.rebuild(types))):
        if not isinstance(node, nnx.metrics.Average | nnx.metrics.Welford):
            continue
        variables = {name: x for name, x in vars(node).items() if isinstance(x, nnx.Variable)}
        # A subclass may divide further totals by the count, so then all are averaged alike.
        if variables.keys() in ({"count", "total"}, {"count", "mean", "m2"}):
            metrics.append({name: index_of[id(x.get_value())] for name, x in variables.items()})
    return metrics


def _merge_metric(fields: dict[str, jax.Array]) -> dict[str, jax.Array]:
    """Returns the fields of an ``Average`` or a ``Welford`` that has seen all workers' values."""
    counts = fields["count"]
    count = counts.sum(0)
    if "total" in fields:
        return {"count": count, "total": fields["total"].sum(0)}
    mean = (counts * fields["mean"]).sum(0) / jnp.maximum(count, 1)
    squared_deviations = fields["m2"] + counts * (fields["mean"] - mean) ** 2
    return {"count": count, "mean": mean, "m2": squared_deviations.sum(0)}
