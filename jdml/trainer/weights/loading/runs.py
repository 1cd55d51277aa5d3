"""Reads the trained model from a training run's checkpoint, for ``load``.

The result is what ``Trainer.export`` would have written at that step. A checkpoint holds the raw
training state, so this module averages the copies of different workers (data-parallel replicas),
substitutes the exponential moving average (EMA) if there is one, and adds the separately saved
frozen weights. A checkpoint's *record* is its JSON metadata.
"""

import functools
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jdml.sharding.rules import axes_to_entry, entry_to_axes
from jdml.train.privacy.guarantee import is_privacy_void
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
from jdml.weight_files.tensor_layout import sizes_of

StepChoice = int | Literal["best", "last"] | None

_EMA_STEPS_PATH = "model_state/steps"  # the step counter of an EMA with warmup
_MAX_READS, _MIN_READ_BYTES = 32, 64 * 2**20
"""A model is read in about ``_MAX_READS`` groups of at least ``_MIN_READ_BYTES`` each, to limit
memory use. The host holds an entire group, because stored chunks may cross shard boundaries, and a
device holds all workers' copies of its shards."""


def find_checkpoint(path: Path, step: StepChoice) -> SavedStep | None:
    """Returns the requested checkpoint, or None if ``path`` contains no checkpoints.

    ``path`` may be a run's folder, its ``best`` or ``checkpoints`` subfolder, or a step's folder.

    Raises:
      FileNotFoundError: the path has checkpoints, but not this one.
    """
    if path.name.isdecimal() and int(path.name) in folders.complete_steps(path.parent):
        available = [(path.parent, int(path.name))]
    else:
        candidates = (path / "best", path / "checkpoints", path)
        available = [(x, n) for x in candidates if x.is_dir() for n in folders.complete_steps(x)]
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
        self.description = f"step {record['step']} in {saved.folder}"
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
        return [x for group in _group_requests(requests) for x in self._read_group(group)]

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
            if available := {
                path: x for path, x in wanted.items() if path in saved.record["leaves"]
            }:
                arrays |= saved.read(available)
        shardings = [request.target.sharding for request in requests]
        replicated = NamedSharding(shardings[0].mesh, PartitionSpec())
        convert = functools.partial(self._convert, requests)
        results, overflows = jax.jit(convert, out_shardings=(shardings, replicated))(arrays)
        self.overflowed |= {name for name, flag in jax.device_get(overflows).items() if flag}
        return jax.block_until_ready(results)

    def _make_abstract_leaf(self, path: str, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
        if path in self._per_worker:
            sharding = sharding.update(spec=PartitionSpec(None, *sharding.spec))
        info = self._leaf_types[path]
        return jax.ShapeDtypeStruct(info["shape"], jnp.dtype(info["dtype"]), sharding=sharding)

    def _convert(
        self, requests: Sequence[TensorRequest], arrays: dict[str, jax.Array]
    ) -> tuple[list[jax.Array], dict[str, jax.Array]]:
        """Returns the requested arrays, and an overflow flag for each narrowing conversion."""
        arrays = {p: mean_over_dim_0(x) if p in self._per_worker else x for p, x in arrays.items()}
        results, overflows = [], {}
        for stored, target in requests:
            value, average = self._paths[stored.name]
            x = arrays[average or value]
            if average and self._decay:
                x = _update_average(x, arrays[value], self._decay, arrays.get(_EMA_STEPS_PATH))
            results.append(x.reshape(stored.split).transpose(stored.places).astype(target.dtype))
            if may_overflow(x.dtype, target.dtype):
                # XLA may skip a conversion whose result is widened again, so the input is tested.
                too_large = jnp.isfinite(x) & (abs(x) > float(jnp.finfo(target.dtype).max))
                overflows[f"{stored.name} ({target.dtype})"] = too_large.any()
        return results, overflows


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


def _get_stored_sharding(request: TensorRequest) -> NamedSharding:
    """Returns the requested sharding in terms of the stored dims, before reshape and transpose."""
    sharding: Any = request.target.sharding
    # One stored dim may merge several dims of the model's array, and then gets the axes of them
    # all. `places` gives each model dim's index among the unmerged stored dims.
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
    """Yields consecutive groups of requests, each of which is read at once."""
    sizes = [math.prod(x.target.shape) * x.target.dtype.itemsize for x in requests]
    group_bytes = max(_MIN_READ_BYTES, sum(sizes) // _MAX_READS)
    start, total = 0, 0
    for stop, size in enumerate(sizes, 1):
        total += size
        if total >= group_bytes or stop == len(sizes):
            yield requests[start:stop]
            start, total = stop, 0
