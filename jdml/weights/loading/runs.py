"""Reads the trained model from a training run's checkpoint, for ``load``.

The result is what ``Trainer.export`` would have written at that step. A checkpoint holds the raw
training state, so this module averages the copies of different workers (data-parallel replicas),
substitutes the exponential moving average (EMA) if there is one, and adds the separately saved
frozen weights. A checkpoint's *record* is its JSON metadata.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jdml.runtime.messages import all_gather
from jdml.train.privacy.guarantee import is_privacy_void
from jdml.train.saving import folder as folders
from jdml.train.saving import orbax
from jdml.train.saving.inputs import get_per_worker_paths
from jdml.train.saving.reading import agreed_steps, newest_record
from jdml.train.step.assembly import WORKERS
from jdml.train.step.consensus import mean_keeping_equal_values, mean_over_dim_0
from jdml.train.step.frozen import FrozenSplit
from jdml.train.step.loss.step_number import STEP
from jdml.train.step.method_results import find_saved_result_paths
from jdml.train.step.moving_average import MovingAverage
from jdml.weights.loading import frozen
from jdml.weights.loading.frozen import SavedStep
from jdml.weights.loading.on_devices import convert_on_devices, get_stored_sharding
from jdml.weights.loading.source import (
    TensorInfo,
    TensorRequest,
    WeightSource,
    group_requests,
)

StepChoice = int | Literal["best", "last"] | None

_EMA_STEPS_PATH = "model_state/steps"  # the step counter of an EMA with warmup


def find_checkpoint(path: Path, step: StepChoice) -> SavedStep | None:
    """Returns the requested checkpoint, or None if ``path`` contains no checkpoints.

    ``path`` may be a run's folder, its ``best`` or ``checkpoints`` subfolder, or a step's folder.

    Raises:
      FileNotFoundError: the path has checkpoints, but not this one.
    """
    # The hosts' paths may have different names, and all hosts must list equally many folders.
    is_step = path.name.isdecimal() and folders.is_complete(path.parent, int(path.name))
    if all(all_gather(is_step, "listing checkpoints")):
        available = [(path.parent, int(path.name))]
    else:
        candidates = (path / "best", path / "checkpoints", path)
        available = [(x, n) for x in candidates for n in agreed_steps(x)]
    if not available:
        return None
    if step == "best":
        matching = [(folder, n) for folder, n in available if folder.name == "best"]
    else:
        matching = [(folder, n) for folder, n in available if step in (None, "last", n)]
    if not matching:
        what = "best model, which fit(best=) keeps" if step == "best" else f"step {step}"
        steps = sorted({n for _, n in available})
        raise FileNotFoundError(f"load: {path} has no {what}; its steps are {steps}.")
    return SavedStep.open(*matching[-1])


class _WeightPaths(NamedTuple):
    """The checkpoint paths of a weight and, if it is to be used, of its moving average."""

    value: str
    average: str | None = None


class CheckpointSource(WeightSource):
    """The trained model of a checkpoint, as ``step.consensus`` gives it, and the frozen weights.

    Args:
      saved: The checkpoint.
      ema: Whether to take the moving average; by default if there is one.
      names: Maps paths in a checkpoint to the weight names that exports use.
    """

    def __init__(self, saved: SavedStep, ema: bool | None, names: Mapping[str, str]) -> None:
        run, record = folders.absolute(saved.folder).parent, saved.record
        leaves = record["leaves"]
        self.description = self.chosen_step = f"step {record['step']} in {saved.folder}"
        # A checkpoint in best/ holds only the model, so use the newest full checkpoint's record.
        run_record = record if "step" in leaves else newest_record(run / "checkpoints")
        self._saved, self._frozen, self._names = saved, frozen.find(run, run_record), names
        self._leaf_types = leaves | (self._frozen.record["leaves"] if self._frozen else {})
        self._per_worker = _find_per_worker_paths(saved)
        self._decay = (run_record | record).get("ema")

        self.overflowed = set()
        self.adapters = record.get("adapters", {})
        self.is_privacy_void = is_privacy_void(record)
        self.stage_layers = record.get("stage_layers", ())
        # `values` and `averages` map weight names to checkpoint paths. If a distributed method
        # keeps the trained model in its optimizer state, that copy replaces the parameters.
        results = find_saved_result_paths(record)
        # All workers hold the same result, and the same frozen weights, which must keep their bits.
        self._exact = {*results.values(), *record.get("inputs", {}).get("overridden", ())}
        values = {
            name: results.get(path, path) for name, path in self._get_paths_under("params").items()
        }
        averages = self._get_paths_under("model_state/average")
        if averages and averages.keys() <= values.keys():
            values |= self._get_paths_under("model_state/model")
            averages |= self._get_paths_under("model_state/statistics")
        elif ema:
            raise ValueError(f"load: {self.description} has no moving average; leave out ema=.")
        else:
            # If the loss takes `step`, the model's state is nested next to the step number.
            state = "model_state/model" if f"model_state/{STEP}" in leaves else "model_state"
            values, averages = values | self._get_paths_under(state), {}
        # A tree that the user has saved with a Checkpointer may have no "params". Use all of it.
        if not self._get_paths_under("params"):
            values = {names.get(path, path): path for path in self._get_weight_paths()}
        if ema is False:
            averages = {}
        if averages:
            lag = (
                "" if self._decay else " of the step before, as the run has not recorded its decay"
            )
            self.notes = [
                f"these are the moving averages{lag}; ema=False gives the trained weights"
            ]
        if (best := folders.complete_steps(run / "best")) and record["step"] not in best:
            self.notes = [
                *self.notes,
                f"step='best' gives the run's best model, of step {best[-1]}",
            ]
        self._paths = {
            name: _WeightPaths(path, averages.get(name)) for name, path in values.items()
        }

        # List frozen weights by digest first; those with stored values are overwritten below.
        inputs = run_record.get("inputs", {})
        self.tensors = {}
        for path, (shape, _) in inputs.get("frozen_sums", {}).items():
            digest = inputs["frozen"][path]
            self.tensors[self._get_name(path, "params")] = TensorInfo(tuple(shape), None, digest)
        for name, path in values.items():
            shape = self._leaf_types[path]["shape"]
            dtype = jnp.dtype(self._leaf_types[path]["dtype"])
            num_worker_dims = 1 if path in self._per_worker else 0
            self.tensors[name] = TensorInfo(tuple(shape[num_worker_dims:]), dtype)

    def _get_weight_paths(self) -> list[str]:
        """Returns the paths of all arrays except random keys."""
        return [
            path for path, kind in self._leaf_types.items() if not kind["dtype"].startswith("key<")
        ]

    def _get_paths_under(self, top: str) -> dict[str, str]:
        """Returns ``{weight name: checkpoint path}`` for the arrays under the prefix ``top``."""
        return {
            self._get_name(x, top): x
            for x in self._get_weight_paths()
            if f"{x}/".startswith(f"{top}/")
        }

    def _get_name(self, path: str, top: str) -> str:
        inner = path[len(top) + 1 :] or "<root>"
        return self._names.get(inner, inner)

    def read(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        return [x for group in group_requests(requests) for x in self._read_group(group)]

    def _read_group(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        wanted: dict[str, jax.ShapeDtypeStruct] = {}
        arrays: dict[str, jax.Array] = {}
        for request in requests:
            paths, sharding = self._paths[request.stored.name], get_stored_sharding(request)
            wanted |= {path: self._make_abstract_leaf(path, sharding) for path in paths if path}
            if paths.average and _EMA_STEPS_PATH in self._leaf_types:
                wanted[_EMA_STEPS_PATH] = self._make_abstract_leaf(
                    _EMA_STEPS_PATH, sharding.update(spec=PartitionSpec())
                )
        for saved in filter(None, (self._saved, self._frozen)):
            if available := {
                path: x for path, x in wanted.items() if path in saved.record["leaves"]
            }:
                arrays |= saved.read(available)
        results, overflowed = convert_on_devices(requests, arrays, self._compute_weight)
        self.overflowed |= overflowed
        return results

    def _make_abstract_leaf(self, path: str, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
        if path in self._per_worker:
            sharding = sharding.update(spec=PartitionSpec(None, *sharding.spec))
        info = self._leaf_types[path]
        return jax.ShapeDtypeStruct(info["shape"], jnp.dtype(info["dtype"]), sharding=sharding)

    def _compute_weight(self, arrays: Mapping[str, jax.Array], name: str) -> jax.Array:
        def get(path: str) -> jax.Array:
            mean = mean_keeping_equal_values if path in self._exact else mean_over_dim_0
            return mean(arrays[path]) if path in self._per_worker else arrays[path]

        value, average = self._paths[name]
        if average and self._decay:
            steps = get(_EMA_STEPS_PATH) if _EMA_STEPS_PATH in arrays else None
            return _update_average(get(average), get(value), self._decay, steps)
        return get(average or value)


def _find_per_worker_paths(saved: SavedStep) -> frozenset[str]:
    """Returns the paths of the leaves with a leading dim of workers; a best model has none."""
    record = saved.record
    paths = get_per_worker_paths(record) if "step" in record["leaves"] else frozenset()
    if not paths or "per_worker" in record.get("inputs", {}):
        return paths
    # For checkpoints of jdml 0.4 and earlier, infer this from the saved shardings.
    axes = orbax.find_per_worker_candidates(
        folders.arrays_path(folders.absolute(saved.folder), record["step"])
    )
    return frozenset(path for path in paths if WORKERS in axes.get(path, ()))


def _update_average(
    average: jax.Array, x: jax.Array, decay: float, steps: jax.Array | None
) -> jax.Array:
    """Adds the saved step's weights to the saved average, which lags one step behind."""
    single_leaf = FrozenSplit(jax.tree.structure(x), (False,))
    no_leaves = FrozenSplit(jax.tree.structure(()), ())
    state = {"model": (), "average": average, "statistics": (), "steps": steps}
    return MovingAverage(decay, single_leaf, no_leaves, warms_up=steps is not None).current_average(
        x, state
    )[0]
