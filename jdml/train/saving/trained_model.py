"""Computes the trained model from a checkpoint's arrays, as ``step.consensus`` does from a state.

The copies of the workers are averaged, unless a method stores its own result, as ADMM does. A
schedule-free optimizer gives its evaluation weights.
"""

import functools
from collections.abc import Container, Mapping

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jdml.migrations.checkpoints import infer_result_trees
from jdml.train.saving.method_records import find_worker_weights, read_saved_methods
from jdml.train.saving.record import Json
from jdml.train.step.consensus import average_copies, rounded_mean
from jdml.train.step.schedule_free import find_saved_weights, to_evaluation_weight


class TrainedModel:
    """The arrays that each weight of the trained model needs, and how it follows from them.

    Args:
      record: The checkpoint's JSON metadata.
      per_worker: The paths of the arrays with a leading dim of workers.

    Attributes:
      schedule_free: The paths of a schedule-free optimizer's state for each parameter.
      obstacle: A message if such an optimizer has no evaluation weights.
    """

    def __init__(self, record: Json, per_worker: Container[str]) -> None:
        self._record = record
        self._per_worker = per_worker
        self.schedule_free, self.obstacle = find_saved_weights(record)
        # All workers hold the same result, and the same frozen weights, which must keep their bits.
        overridden = record.get("inputs", {}).get("overridden", ())
        results = find_results(record)
        self._exact = {*results.values(), *overridden}
        params = [results.get(path, path) for path in find_params(record)]
        weight_path = find_worker_weights(read_saved_methods(record))
        is_weighted = weight_path in record["leaves"] and weight_path in per_worker
        self._weight_paths = dict.fromkeys(params, weight_path) if is_weighted else {}

    def get_inputs(self, path: str, sharding: NamedSharding) -> dict[str, jax.ShapeDtypeStruct]:
        """Returns the arrays to read for the one at ``path``, whose result has this sharding."""
        specs = {path: sharding.spec}
        if weight_path := self._weight_paths.get(path):
            specs[weight_path] = PartitionSpec()
        if fields := self.schedule_free.get(path):
            specs |= dict.fromkeys(fields, PartitionSpec()) | {fields.z: sharding.spec}
        inputs = {}
        for name, spec in specs.items():
            info = self._record["leaves"][name]
            spec = PartitionSpec(None, *spec) if name in self._per_worker else spec
            inputs[name] = jax.ShapeDtypeStruct(
                info["shape"], jnp.dtype(info["dtype"]), sharding=sharding.update(spec=spec)
            )
        return inputs

    def compute(self, arrays: Mapping[str, jax.Array], path: str) -> jax.Array:
        """Returns the value at ``path`` without a worker dim, given :meth:`get_inputs`' arrays."""
        average = functools.partial(self._average, arrays)
        if fields := self.schedule_free.get(path):
            return to_evaluation_weight(average(path), *map(average, fields))
        return average(path)

    def _average(self, arrays: Mapping[str, jax.Array], path: str) -> jax.Array:
        copies = arrays[path]
        if path not in self._per_worker:
            return copies
        is_count = copies.ndim == 1 and jnp.issubdtype(copies.dtype, jnp.signedinteger)
        if is_count and has_custom_workers(self._record):
            return rounded_mean(copies)
        weight_path = self._weight_paths.get(path)
        weights = arrays[weight_path] if weight_path else None
        return average_copies(copies, weights, path in self._exact)


def has_custom_workers(record: Json) -> bool:
    """Checks whether a checkpoint holds a state of ``jdml.jit(workers=)``."""
    return "params" in record.get("methods", {})


def find_params(record: Json) -> frozenset[str]:
    """Returns the paths of a checkpoint's parameters, as far as they are known."""
    if has_custom_workers(record) and record["methods"]["params"]:
        return frozenset(record["methods"]["params"])
    return frozenset(path for path in record["leaves"] if path.split("/")[0] == "params")


def find_results(record: Json) -> dict[str, str]:
    """Maps each parameter's path to that of its trained value, if a method stores one."""
    if has_custom_workers(record):
        return {
            path: result for path, result in record["methods"]["params"].items() if path != result
        }
    inputs = record.get("inputs", {})
    trees = inputs["results"] if "results" in inputs else infer_result_trees(record)
    results = {}
    for path in sorted(find_params(record).difference(inputs.get("overridden", ()))):
        for tree in trees:
            # Under an Optax mask, a method covers only some weights.
            if (result := tree + path.removeprefix("params")) in record["leaves"]:
                results[path] = result
    return results
