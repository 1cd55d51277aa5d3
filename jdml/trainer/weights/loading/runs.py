"""The model in a checkpoint of a run, as ``Trainer.export`` would have written it at that step."""

import functools
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jdml.models.stored import sizes_of
from jdml.sharding.rules import axes_to_entry, entry_to_axes
from jdml.train.privacy.guarantee import is_void
from jdml.train.saving import folder as folders
from jdml.train.saving import orbax
from jdml.train.saving.inputs import get_per_worker_paths
from jdml.train.saving.reading import newest_record
from jdml.train.step.assembly import WORKERS
from jdml.train.step.consensus import mean_over_dim_0
from jdml.train.step.frozen import FrozenSplit
from jdml.train.step.loss.step_number import STEP
from jdml.train.step.method_results import find_saved_result_paths
from jdml.trainer.task.moving_average import MovingAverage
from jdml.trainer.weights.conversion import may_overflow
from jdml.trainer.weights.loading import frozen
from jdml.trainer.weights.loading.frozen import SavedStep
from jdml.trainer.weights.loading.source import TensorInfo, TensorRequest, WeightSource

StepChoice = int | Literal["best", "last"] | None

_EMA_STEPS_PATH = "model_state/steps"  # of a moving average that warms up
_MAX_READS, _MIN_READ_BYTES = 32, 64 * 2**20
"""A model is read in about ``_MAX_READS`` parts of at least ``_MIN_READ`` bytes. The host holds a
whole part, because stored chunks may cross shards, and a device holds all workers' copies of it."""


def find_checkpoint(path: Path, step: StepChoice) -> SavedStep | None:
    """A checkpoint of a run, of its ``best`` or ``checkpoints``, or a step's own folder.

    Raises:
      FileNotFoundError: the path has checkpoints, but not this one.
    """
    if path.name.isdecimal() and int(path.name) in folders.complete_steps(path.parent):
        found = [(path.parent, int(path.name))]
    else:
        places = (path / "best", path / "checkpoints", path)
        found = [(x, n) for x in places if x.is_dir() for n in folders.complete_steps(x)]
    if not found:
        return None
    if step == "best":
        fitting = [(folder, n) for folder, n in found if folder.name == "best"]
    else:
        fitting = [(folder, n) for folder, n in found if step in (None, "last", n)]
    if not fitting:
        what = "best model, which fit(best=) keeps" if step == "best" else f"step {step}"
        steps = sorted({n for _, n in found})
        raise FileNotFoundError(f"load: {path} has no {what}; its steps are {steps}.")
    return SavedStep.open(*fitting[-1])


class _WeightPaths(NamedTuple):
    """Where a checkpoint has a weight, and its moving average if that is to be used."""

    value: str
    average: str | None = None


class CheckpointSource(WeightSource):
    """The trained model of a checkpoint, as ``step.consensus`` gives it, and the frozen weights.

    Args:
      saved: The checkpoint.
      ema: Whether to take the moving average; by default if there is one.
      names: For a path in a checkpoint, the name that an export has for it.
    """

    def __init__(self, saved: SavedStep, ema: bool | None, names: Mapping[str, str]) -> None:
        run, record = folders.absolute(saved.folder).parent, saved.record
        leaves = record["leaves"]
        self.description = f"step {record['step']} in {saved.folder}"
        # The record of a best model does not describe the run.
        of_run = record if "step" in leaves else newest_record(run / "checkpoints")
        self._saved, self._frozen, self._names = saved, frozen.find(run, of_run), names
        self._leaf_types = leaves | (self._frozen.record["leaves"] if self._frozen else {})
        self._per_worker, self._decay = _find_per_worker_paths(saved), (of_run | record).get("ema")

        self.overflowed = set()
        self.adapters = record.get("adapters", {})
        self.is_void = is_void(record)
        self.stage_layers = record.get("stage_layers", ())
        results = find_saved_result_paths(record)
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
            # With a loss that takes `step`, the number lies beside the state of the model.
            state = "model_state/model" if f"model_state/{STEP}" in leaves else "model_state"
            values, averages = values | self._get_paths_under(state), {}
        if not self._get_paths_under(
            "params"
        ):  # a state that the user has saved with a Checkpointer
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

        inputs, self.tensors = of_run.get("inputs", {}), {}
        for path, (shape, _) in inputs.get("frozen_sums", {}).items():
            digest = inputs["frozen"][path]
            self.tensors[self._get_name(path, "params")] = TensorInfo(tuple(shape), None, digest)
        for name, path in values.items():
            shape, dtype = (
                self._leaf_types[path]["shape"],
                jnp.dtype(self._leaf_types[path]["dtype"]),
            )
            self.tensors[name] = TensorInfo(tuple(shape[path in self._per_worker :]), dtype)

    def _get_weight_paths(self) -> list[str]:
        """The paths of all arrays but random keys."""
        return [
            path for path, kind in self._leaf_types.items() if not kind["dtype"].startswith("key<")
        ]

    def _get_paths_under(self, top: str) -> dict[str, str]:
        """The paths below ``top`` by their names."""
        return {
            self._get_name(x, top): x
            for x in self._get_weight_paths()
            if f"{x}/".startswith(f"{top}/")
        }

    def _get_name(self, path: str, top: str) -> str:
        inner = path[len(top) + 1 :] or "<root>"
        return self._names.get(inner, inner)

    def read(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        return [x for part in _group_requests(requests) for x in self._read_group(part)]

    def _read_group(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        wanted: dict[str, jax.ShapeDtypeStruct] = {}
        arrays: dict[str, jax.Array] = {}
        for request in requests:
            paths, sharding = self._paths[request.stored.name], _get_stored_sharding(request)
            wanted |= {path: self._make_abstract_leaf(path, sharding) for path in paths if path}
            if paths.average and _EMA_STEPS_PATH in self._leaf_types:
                wanted[_EMA_STEPS_PATH] = self._make_abstract_leaf(
                    _EMA_STEPS_PATH, sharding.update(spec=PartitionSpec())
                )
        for saved in filter(None, (self._saved, self._frozen)):
            if own := {path: x for path, x in wanted.items() if path in saved.record["leaves"]}:
                arrays |= saved.read(own)
        shardings = [request.target.sharding for request in requests]
        everywhere = NamedSharding(shardings[0].mesh, PartitionSpec())
        convert = functools.partial(self._convert, requests)
        results, overflows = jax.jit(convert, out_shardings=(shardings, everywhere))(arrays)
        self.overflowed |= {name for name, flag in jax.device_get(overflows).items() if flag}
        return jax.block_until_ready(results)

    def _make_abstract_leaf(self, path: str, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
        if path in self._per_worker:
            sharding = sharding.update(spec=PartitionSpec(None, *sharding.spec))
        kind = self._leaf_types[path]
        return jax.ShapeDtypeStruct(kind["shape"], jnp.dtype(kind["dtype"]), sharding=sharding)

    def _convert(
        self, requests: Sequence[TensorRequest], arrays: dict[str, jax.Array]
    ) -> tuple[list[jax.Array], dict[str, jax.Array]]:
        """The requested arrays, and for those that may overflow, whether they do."""
        arrays = {p: mean_over_dim_0(x) if p in self._per_worker else x for p, x in arrays.items()}
        results, overflows = [], {}
        for stored, like in requests:
            value, average = self._paths[stored.name]
            x = arrays[average or value]
            if average and self._decay:
                x = _update_average(x, arrays[value], self._decay, arrays.get(_EMA_STEPS_PATH))
            results.append(x.reshape(stored.split).transpose(stored.places).astype(like.dtype))
            if may_overflow(x.dtype, like.dtype):
                # XLA may skip a conversion whose result is widened again, so the input is tested.
                too_large = jnp.isfinite(x) & (abs(x) > float(jnp.finfo(like.dtype).max))
                overflows[f"{stored.name} ({like.dtype})"] = too_large.any()
        return results, overflows


def _find_per_worker_paths(saved: SavedStep) -> frozenset[str]:
    """The paths of the leaves that have a worker dim; a best model has none."""
    record = saved.record
    paths = get_per_worker_paths(record) if "step" in record["leaves"] else frozenset()
    if not paths or "per_worker" in record.get("inputs", {}):
        return paths
    # Up to 0.4 only the saved shardings tell.
    axes = orbax.find_per_worker_candidates(
        folders.arrays_path(folders.absolute(saved.folder), record["step"])
    )
    return frozenset(path for path in paths if WORKERS in axes.get(path, ()))


def _update_average(
    average: jax.Array, x: jax.Array, decay: float, steps: jax.Array | None
) -> jax.Array:
    """Adds the saved step's weights to the saved average, which lags one step behind."""
    one, none = (
        FrozenSplit(jax.tree.structure(x), (False,)),
        FrozenSplit(jax.tree.structure(()), ()),
    )
    state = {"model": (), "average": average, "statistics": (), "steps": steps}
    return MovingAverage(decay, one, none, warms_up=steps is not None).current_average(x, state)[0]


def _get_stored_sharding(request: TensorRequest) -> NamedSharding:
    """The request's sharding for the tensor, before its dims are split and transposed."""
    sharding: Any = request.target.sharding
    entries = dict(zip(request.stored.places, sharding.spec, strict=False))
    spec, start = [], 0
    for dim in request.stored.dims:
        stop = start + len(sizes_of(dim))
        spec.append(
            axes_to_entry(a for n in range(start, stop) for a in entry_to_axes(entries.get(n)))
        )
        start = stop
    return NamedSharding(sharding.mesh, PartitionSpec(*spec))


def _group_requests(requests: Sequence[TensorRequest]) -> Iterator[Sequence[TensorRequest]]:
    sizes = [math.prod(x.target.shape) * x.target.dtype.itemsize for x in requests]
    enough, start, total = max(_MIN_READ_BYTES, sum(sizes) // _MAX_READS), 0, 0
    for stop, size in enumerate(sizes, 1):
        total += size
        if total >= enough or stop == len(sizes):
            yield requests[start:stop]
            start, total = stop, 0
