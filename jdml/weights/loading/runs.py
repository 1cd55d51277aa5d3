"""Reads the trained model from a training run's checkpoint, for ``load``.

The result is what ``Trainer.export`` would have written at that step. A checkpoint holds the raw
training state, so this module averages the copies of different workers (data-parallel replicas),
substitutes the exponential moving average (EMA) or a schedule-free optimizer's evaluation weights,
and adds the separately saved frozen weights. A checkpoint's *record* is its JSON metadata.

A custom loop saves a tree of any structure, whose arrays are offered under their paths.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from jdml.compiler.gradient_passes.frozen import FrozenSplit
from jdml.sharding.mesh import WORKERS
from jdml.train.privacy.guarantee import is_privacy_void
from jdml.train.saving import folder as folders
from jdml.train.saving.inputs import get_per_worker_paths
from jdml.train.saving.method_records import read_saved_methods
from jdml.train.saving.reading import newest_record
from jdml.train.saving.trained_model import TrainedModel, find_results, has_custom_workers
from jdml.train.step.moving_average import MovingAverage
from jdml.train.step.step_number import STEP
from jdml.weights.loading import frozen
from jdml.weights.loading.frozen import OpenedCheckpoint
from jdml.weights.loading.loop_names import LoopNames
from jdml.weights.loading.on_devices import convert_on_devices, get_stored_sharding
from jdml.weights.loading.source import TensorInfo, TensorRequest, WeightSource, group_requests
from jdml.weights.loading.training_state import find_training_state
from jdml.weights.names import NamedLeaf
from jdml.weights.translation import TensorTranslation

StepChoice = int | Literal["best", "last"] | None

_EMA_STEPS_PATH = "model_state/steps"  # the step counter of an EMA with warmup


class _WeightPaths(NamedTuple):
    """The checkpoint paths of a weight and, if it is to be used, of its moving average."""

    value: str
    average: str | None = None


class CheckpointSource(WeightSource):
    """The trained model of a checkpoint, as ``step.consensus`` gives it, and the frozen weights.

    Args:
      saved: The checkpoint.
      ema: Whether to take the moving average; by default if there is one.
      model_leaves: The model's arrays, which translate paths in a checkpoint to weight names.
      translation: The user's options for names, if any.
    """

    def __init__(
        self,
        saved: OpenedCheckpoint,
        ema: bool | None,
        model_leaves: Sequence[NamedLeaf],
        translation: TensorTranslation | None,
    ) -> None:
        names = {leaf.path: leaf.name for leaf in model_leaves}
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
        results = find_results(record)
        _check_worker_weights(saved)
        self._model = TrainedModel(record | {"leaves": self._leaf_types}, self._per_worker)
        values = {
            name: results.get(path, path) for name, path in self._get_paths_under("params").items()
        }
        averages = self._get_paths_under("model_state/average")
        if averages and averages.keys() <= values.keys():
            values |= self._get_paths_under("model_state/model")
            averages |= self._get_paths_under("model_state/statistics")
        elif ema:
            raise ValueError(
                f"load: {self.description} has no moving average of a Trainer; leave out ema=, "
                "and select your own with rename=."
            )
        else:
            # If the loss takes `step`, the model's state is nested next to the step number.
            state = "model_state/model" if f"model_state/{STEP}" in leaves else "model_state"
            values, averages = values | self._get_paths_under(state), {}
        inputs = run_record.get("inputs", {})
        # Only these parts tell a run's checkpoint from a tree that a custom loop has saved.
        has_run_parts = "frozen" in inputs or self._get_paths_under("model_state")
        if translation and not (has_run_parts and self._get_paths_under("params")):
            values = self._choose_loop_paths(LoopNames(model_leaves, translation), values, results)
        if ema is False:
            averages = {}
        if averages:
            lag = (
                "" if self._decay else " of the step before, as the run has not recorded its decay"
            )
            self.notes = [
                f"these are the moving averages{lag}; ema=False gives the trained weights"
            ]
        if averages:  # They continue from the training weights.
            self._model.schedule_free = {}
        self.notes = [*self.notes, *_get_notes(saved), *filter(None, [self._model.obstacle])]
        self._paths = {
            name: _WeightPaths(path, averages.get(name)) for name, path in values.items()
        }

        # List frozen weights by digest first; those with stored values are overwritten below.
        self.tensors = {}
        for path, (shape, _) in inputs.get("frozen_sums", {}).items():
            digest = inputs["frozen"][path]
            self.tensors[self._get_name(path, "params")] = TensorInfo(tuple(shape), None, digest)
        self.tensors |= self._describe(values)

    def _choose_loop_paths(
        self, names: LoopNames, params: dict[str, str], results: Mapping[str, str]
    ) -> dict[str, str]:
        """Returns ``{weight name: checkpoint path}`` for the whole tree, or else ``params``."""
        paths = self._get_weight_paths()
        whole_tree = {path: results.get(path, path) for path in paths}
        for path in paths:
            if (name := names.get_name(path)) not in whole_tree:
                whole_tree[name] = whole_tree.pop(path)
        training_state = find_training_state(self._describe(whole_tree))
        weights = whole_tree.keys() - training_state.keys()
        if self._get_paths_under("params") and not names.needs_whole_tree(weights, params):
            return params
        self.training_state = training_state
        return whole_tree

    def _describe(self, paths: Mapping[str, str]) -> dict[str, TensorInfo]:
        """Returns the types, without a worker dim, for ``{weight name: checkpoint path}``."""
        tensors = {}
        for name, path in paths.items():
            shape = self._leaf_types[path]["shape"]
            dtype = jnp.dtype(self._leaf_types[path]["dtype"])
            num_worker_dims = 1 if path in self._per_worker else 0
            tensors[name] = TensorInfo(tuple(shape[num_worker_dims:]), dtype)
        return tensors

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
            for path in filter(None, paths):
                wanted |= self._model.get_inputs(path, sharding)
            if paths.average and _EMA_STEPS_PATH in self._leaf_types:
                replicated = sharding.update(spec=PartitionSpec())
                wanted |= self._model.get_inputs(_EMA_STEPS_PATH, replicated)
        for saved in filter(None, (self._saved, self._frozen)):
            if available := {
                path: x for path, x in wanted.items() if path in saved.record["leaves"]
            }:
                arrays |= saved.read(available)
        results, overflowed = convert_on_devices(requests, arrays, self._compute_weight)
        self.overflowed |= overflowed
        return results

    def _compute_weight(self, arrays: Mapping[str, jax.Array], name: str) -> jax.Array:
        get = functools.partial(self._model.compute, arrays)
        value, average = self._paths[name]
        if average and self._decay:
            has_count = _EMA_STEPS_PATH in arrays
            steps = get(_EMA_STEPS_PATH) if has_count else jnp.asarray(self._saved.record["step"])
            return _update_average(get(average), get(value), self._decay, steps)
        return get(average or value)


def _get_notes(saved: OpenedCheckpoint) -> list[str]:
    """Returns messages for a user who may expect other weights than this checkpoint gives."""
    notes = []
    folder = folders.absolute(saved.folder)
    if folder.name == "checkpoints" and "best" not in saved.record:
        best = folders.complete_steps(folder.parent / "best")
        if len(best) == 1 and saved.record["step"] not in best:
            notes.append(f"step='best' gives the run's best model, of step {best[0]}")
    if has_custom_workers(saved.record):
        for method in read_saved_methods(saved.record):
            if method.path is None and method.exchanges != "gradients":
                notes.append(
                    f"the checkpoint lacks the state of {method.name}, so these weights are the "
                    "workers' plain mean, which may differ from step.consensus"
                )
    return notes


def _check_worker_weights(saved: OpenedCheckpoint) -> None:
    """Raises if the record does not say which parameters of a custom step have weighted workers."""
    methods = read_saved_methods(saved.record)
    is_weighted = any(x.field_paths(x.model_weight) for x in methods)
    if has_custom_workers(saved.record) and is_weighted and len(methods) > 1:
        raise ValueError(
            f"load: {saved.folder} has several methods, of which one weights its workers; use "
            "step.restore and step.consensus to get the model."
        )


def _find_per_worker_paths(saved: OpenedCheckpoint) -> frozenset[str]:
    """Returns the paths of the leaves with a leading dim of workers; a best model has none."""
    record = saved.record
    may_have_workers = "step" in record["leaves"] or has_custom_workers(record)
    paths = get_per_worker_paths(record) if may_have_workers else frozenset()
    if not paths or "per_worker" in record.get("inputs", {}):
        return paths
    # A record that does not list them leaves only the saved shardings to go by.
    from jdml.train.saving import orbax  # Orbax takes half a second to import.

    axes = orbax.find_per_worker_candidates(
        folders.arrays_path(folders.absolute(saved.folder), record["step"])
    )
    return frozenset(path for path in paths if WORKERS in axes.get(path, ()))


def _update_average(average: jax.Array, x: jax.Array, decay: float, steps: jax.Array) -> jax.Array:
    """Adds the saved step's weights to the saved average, which lags one step behind."""
    single_leaf = FrozenSplit(jax.tree.structure(x), (False,))
    no_leaves = FrozenSplit(jax.tree.structure(()), ())
    state = {"model": (), "average": average, "statistics": (), "steps": steps}
    return MovingAverage(decay, single_leaf, no_leaves).current_average(x, state)[0]
