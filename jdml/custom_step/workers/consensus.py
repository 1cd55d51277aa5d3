"""Implements ``step.consensus``, which turns the workers' states into one, as for evaluation.

The workers' copies of the state are stacked along the worker dim, which is removed as follows:

- Floats are averaged. A method in the optimizer can replace a parameter with its own result, such
  as ADMM's consensus variable, or weight the workers, as push-sum does.
- Flax's metrics are merged, as if one metric had seen the values of all workers.
- The user's integer scalars are counts, and are averaged. Integer arrays come from worker 0,
  which is an error for a counter whose workers differ.
"""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import quoted
from jdml.custom_step.creation import PlannedState, flatten_state
from jdml.custom_step.options import CALLER
from jdml.custom_step.workers.counters import is_counter
from jdml.custom_step.workers.state_variation import get_state_array
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import ResultWarning
from jdml.sharding.mesh import WORKERS
from jdml.step.capture.leaves import list_nodes
from jdml.step.layout.offload import fetch_from_host
from jdml.train.saving.leaves import is_below
from jdml.train.saving.worker_states import WorkerMethod
from jdml.train.step.consensus import average_copies, rounded_mean
from jdml.train.step.last_round import finish_rounds


@dataclasses.dataclass
class _AveragingRule:
    """How the workers' copies of one array are combined. Indices refer to the state's arrays.

    Attributes:
      source_index: The array with the values: this one, or a method's result for it.
      weight_index: The workers' weights in the mean, if they are not equal.
      keeps_equal_values: Whether values on which all workers agree must not be rounded.
    """

    source_index: int
    weight_index: int | None = None
    keeps_equal_values: bool = False

    def average(self, arrays: list[jax.Array]) -> jax.Array:
        weights = None if self.weight_index is None else arrays[self.weight_index]
        return average_copies(arrays[self.source_index], weights, self.keeps_equal_values)


class _IntegerSummary(NamedTuple):
    """The workers' copies of an integer array. Only a scalar has a mean."""

    workers_differ: jax.Array
    float_mean: jax.Array | None


class WorkerConsensus:
    """A function that removes the worker dim from a state; see ``CustomStep.consensus``."""

    def __init__(self, planned: PlannedState) -> None:
        state, index_by_path = planned.describe_workers()
        self._state, self._index_by_path = state, index_by_path
        self._shapes = [leaf.shape for leaf in planned.abstract_leaves]
        self._shardings = [leaf.sharding for leaf in planned.abstract_leaves]
        self._arrays = list(map(get_state_array, planned.traced.types))
        self._argument_names = list(dict.fromkeys(path.partition("/")[0] for path in index_by_path))
        self._rules = [_AveragingRule(index) for index in range(len(self._shapes))]
        for method in state.methods:
            self._add_method_rules(method, index_by_path)

        self._metrics = _find_metrics(planned)
        metric_indices: set[int] = set()
        for fields in self._metrics:
            metric_indices.update(fields.values())
        method_paths = [method.path for method in state.methods if method.path]
        self._user_integer_paths: dict[int, str] = {}
        for path, index in index_by_path.items():
            if index in metric_indices or is_below(path, method_paths):
                continue
            # Unsigned integers may be random keys, which are meant to differ.
            if jnp.issubdtype(state.types[path].dtype, jnp.signedinteger):
                self._user_integer_paths[index] = path

        # The planner's mesh has the same devices as the user's, but jdml's own axis names.
        self._user_mesh = state.user_mesh
        replicated = NamedSharding(state.user_mesh.planner_mesh, P())
        shardings = (planned.get_unstacked_shardings(), replicated)
        self._jitted = jax.jit(self._combine, out_shardings=shardings)

    def _add_method_rules(self, method: WorkerMethod, index_by_path: dict[str, int]) -> None:
        def get_rule(path: str) -> _AveragingRule:
            return self._rules[index_by_path[path]]

        for param_path, result_path in method.find_results().items():
            get_rule(param_path).source_index = index_by_path[result_path]
            get_rule(param_path).keeps_equal_values = True
        # The step changes these parameters after the method, so their own values are used.
        for param_path in method.find_overridden():
            get_rule(param_path).keeps_equal_values = True
        weight_field = method.description.model_weight
        for weight_path in method.to_saved().field_paths(weight_field):
            for param_path in filter(None, method.param_paths):  # None if it is not in the state
                get_rule(param_path).weight_index = index_by_path[weight_path]

    def __call__(self, state: Any) -> Any:
        if type(state) is not tuple:  # a single argument, which may be a NamedTuple
            return self((state,))[0]
        arrays, rebuild = flatten_state(state)
        if list(map(np.shape, arrays)) != self._shapes:
            raise ValueError(
                f"{CALLER}: consensus got {len(arrays)} arrays that are not the "
                f"{len(self._shapes)} from init. Pass the whole state with its worker dim, as in "
                f"consensus(({', '.join(self._argument_names)}))."
            )
        combined, summaries = self._jitted(self._user_mesh.to_planner(arrays))
        from_first_worker = []
        for index, path in self._user_integer_paths.items():
            summary = summaries[index]
            # A count becomes a float only if the workers differ, which is unknown inside a trace.
            if isinstance(summary.workers_differ, jax.core.Tracer) or not summary.workers_differ:
                continue
            if summary.float_mean is not None:
                combined[index] = summary.float_mean
            elif is_counter(self._arrays[index]):
                raise ValueError(
                    f"{CALLER}: each worker has counted only its own examples in {path!r}. To get "
                    f'the total, add jax.lax.psum(increment, "{WORKERS}") in the step; to get the '
                    "workers' mean, store the counts as floats."
                )
            else:
                from_first_worker.append(path)
        if from_first_worker:
            warn_once_per_job(
                f"{CALLER}: the integer arrays {quoted(from_first_worker)} differ between workers, "
                "and consensus returns those of worker 0.",
                ResultWarning,
            )
        return rebuild(self._user_mesh.to_user(combined))

    def _combine(
        self, arrays: list[jax.Array]
    ) -> tuple[list[jax.Array], dict[int, _IntegerSummary]]:
        """Returns the combined arrays in their own dtypes, and summaries of the user's integers."""
        arrays = fetch_from_host(arrays, self._shardings)
        by_path = {path: arrays[index] for path, index in self._index_by_path.items()}
        for path, finished in finish_rounds(self._state, by_path).items():
            arrays[self._index_by_path[path]] = finished
        combined = [rule.average(arrays) for rule in self._rules]
        for fields in self._metrics:
            merged = _merge_metric({name: arrays[index] for name, index in fields.items()})
            for name, index in fields.items():
                combined[index] = merged[name]
        for index, stacked in enumerate(arrays):
            if combined[index].dtype != stacked.dtype:
                combined[index] = combined[index].astype(stacked.dtype)
        summaries = {}
        for index in self._user_integer_paths:
            stacked = arrays[index]
            workers_differ = (stacked != stacked[0]).any()
            float_mean = None
            if stacked.ndim == 1:  # one scalar per worker
                combined[index] = rounded_mean(stacked)
                float_mean = stacked.mean()
            summaries[index] = _IntegerSummary(workers_differ, float_mean)
        return combined, summaries


def _find_metrics(planned: PlannedState) -> list[dict[str, int]]:
    """Returns field name → array index, for each of Flax's metrics in the state."""
    types = planned.traced.types
    index_by_id = {id(leaf): index for index, leaf in enumerate(types)}
    metrics = []
    for _, node in nnx.iter_graph(list_nodes(planned.traced.rebuild(types)), graph=True):
        if not isinstance(node, nnx.metrics.Average | nnx.metrics.Welford):
            continue
        value_ids = {}
        for name, attribute in vars(node).items():
            if isinstance(attribute, nnx.Variable):
                value_ids[name] = id(attribute.get_value())
        # A subclass may divide further totals by the count, so then all are averaged alike.
        if value_ids.keys() in ({"count", "total"}, {"count", "mean", "m2"}):
            metrics.append({name: index_by_id[value_id] for name, value_id in value_ids.items()})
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
