"""Evaluates and predicts with a model in evaluation mode, on one batch or on many."""

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, PartitionSpec

from jdml._typing import PyTree
from jdml.rewrite import LayerPipeline, fuse_attention
from jdml.sharding import optimizer_specs, shard
from jdml.sharding.auto.step import ActivationPass
from jdml.sharding.explicit import spec_of, with_auto_axes
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.platforms import first_device
from jdml.sharding.samples import resolve_sample_dims
from jdml.train import make_evaluate, make_predict
from jdml.train.evaluate import Carried, WithValue
from jdml.train.loaders import as_arrays
from jdml.trainer import finite
from jdml.trainer.loss import ModelLoss, Weights
from jdml.trainer.loss_call import rules_or_none
from jdml.trainer.sequence import splits_positions
from jdml.trainer.streams import Streams, call_with_streams, first_streams
from jdml.trainer.task import WORKERS, Task

Function = Callable[[Any, PyTree], PyTree]

_Specs = tuple[PartitionSpec, ...] | None
"""The spec of each weight if the positions are split, which is when a program has to know them."""


class Inference:
    """The programs of ``Trainer.evaluate`` and ``Trainer.predict``, each compiled once.

    They run no pipeline: its stages share the samples and every layer, as with FSDP.
    """

    def __init__(
        self, loss: ModelLoss, task: Task, mesh: Mesh, pipeline: LayerPipeline | None
    ) -> None:
        self._pipeline = pipeline
        self._loss = loss
        self._example = task.batch
        self._structure: Any = jax.tree.structure(task.batch)
        self._settings: dict[str, Any] = {
            "mesh": mesh,
            "rules": task.options.get("rules"),
            "host_batch": task.options.get("host_batch", "auto"),
        }
        self._sample_dims = task.sample_dims
        self._splits_positions = splits_positions(task, mesh)
        if self._splits_positions:  # by default the samples might get the axis of the positions
            self._settings["batch_axes"] = [x for x in (WORKERS, "fsdp") if x in mesh.shape]
        elif pipeline is not None and task.options.get("rules") is None:
            self._settings["batch_axes"] = [x for x in mesh.shape if x != "model"]
        self._evaluator = functools.cache(self._make_evaluator)
        self._predictor = functools.lru_cache(maxsize=4)(self._make_predictor)
        # The model's streams at the last prediction, and where that has left them.
        self._predicted: tuple[Streams, Streams] | None = None

    def evaluate(self, weights: Weights, batches: Any) -> dict[str, float]:
        """The means of the loss and its metrics over all rows."""
        batches = finite.watched("evaluate", self._as_batches("evaluate", batches))
        return self._evaluate(weights, batches)

    def validation(self, batches: Any) -> Callable[..., dict[str, float]]:
        """The argument ``evaluate`` of ``run``."""
        caller = "fit(validation=...)"
        batches = self._as_batches(caller, batches)
        if isinstance(batches, Iterator):  # it would serve only the first evaluation
            batches = finite.kept(caller, batches)

        def validate(params: PyTree, model_state: PyTree = ()) -> dict[str, float]:
            each = finite.watched(caller, batches, finite.MOST_FOR_VALIDATION)
            metrics = self._evaluate((params, model_state), each)
            return {f"val_{name}": x for name, x in metrics.items()}

        return validate

    def predict(self, weights: Weights, batches: Any, function: Function | None) -> PyTree:
        """The outputs of ``function(model, batch)``, or of ``model(batch)``, for all rows."""
        first = first_streams(self._loss, weights)
        carried = Carried(self._spread(weights), first)
        if self._predicted and all(map(np.array_equal, self._predicted[0].bits, first.bits)):
            carried.value = self._predicted[1]
        if not self._is_list_of_inputs(batches, function, carried):
            batches = self._as_batches("predict", batches)
        batches = finite.watched("predict", batches)
        head = [as_arrays(batch) for batch in itertools.islice(batches, 1)]
        dims, structure = jax.tree.flatten(self._dims_of(*head) if head else self._sample_dims)
        predict = self._predictor(function, self._specs_of(carried), structure, tuple(dims))
        outputs = predict(carried, itertools.chain(head, batches))
        self._predicted = first, carried.value
        return outputs

    def _evaluate(self, weights: Weights, batches: Iterable[PyTree]) -> dict[str, float]:
        """Each evaluation of a state draws the same numbers, so that they can be compared."""
        carried = Carried(self._spread(weights), first_streams(self._loss, weights))
        return self._evaluator(self._specs_of(carried))(carried, batches)

    def _spread(self, weights: Weights) -> Weights:
        """XLA would gather all layers of a scan at once, if they stayed on their stages."""
        if self._pipeline is None:
            return weights
        (params, model_state), specs = weights, self._pipeline.spread_specs
        of_state = optimizer_specs(model_state, params, specs)
        return shard(weights, self._pipeline.mesh, (specs, of_state))

    def _make_evaluator(self, specs: _Specs) -> Callable[..., dict[str, float]]:
        def loss_fn(arrays: tuple[Weights, Streams], batch: PyTree, _: None) -> Any:
            def of_model(model: Any, key: jax.Array) -> tuple[PyTree, Any]:
                results = self._loss.call(model, batch, key, False)
                return (results.loss, results.metrics), results.model

            return WithValue(*call_with_streams(of_model, self._loss, *arrays))

        split = self._on_positions(loss_fn, specs, self._sample_dims)
        return make_evaluate(split, prefix="", sample_dims=self._sample_dims, **self._settings)

    def _make_predictor(
        self, function: Function | None, specs: _Specs, structure: Any, dims: tuple[int, ...]
    ) -> Callable[[Carried, Iterable[PyTree]], PyTree]:
        sample_dims = jax.tree.unflatten(structure, dims)
        split = self._on_positions(functools.partial(self._outputs, function), specs, sample_dims)
        return make_predict(split, sample_dims=sample_dims, **self._settings)

    def _outputs(
        self, function: Function | None, arrays: tuple[Weights, Streams], batch: PyTree
    ) -> WithValue:
        def of_model(model: Any, _: jax.Array) -> tuple[PyTree, None]:
            if function is None and not callable(model):
                raise ValueError(
                    f"predict: the model, a {type(model).__name__}, cannot be called; pass a "
                    "function (model, batch), such as a Linen module's apply."
                )
            with rules_or_none():
                return model(batch) if function is None else function(model, batch), None

        return WithValue(*call_with_streams(of_model, self._loss, *arrays))

    def _is_list_of_inputs(self, given: Any, function: Function | None, carried: Carried) -> bool:
        """Whether a list of arrays like the example ``[inputs, labels]`` holds several batches.

        It does if its arrays are alike, and the model cannot take them together.
        """
        if not isinstance(given, list) or self._structure != jax.tree.structure(given):
            return False
        kinds = {(getattr(x, "ndim", None), getattr(x, "dtype", None)) for x in given}
        if len(kinds) > 1 or (None, None) in kinds:
            return False
        outputs, batch = functools.partial(self._outputs, function), as_arrays(given)
        try:
            shapes = jax.eval_shape(outputs, (carried.params, carried.value), batch).results
        except Exception:  # if the fault is another one, the single arrays show it again
            return True
        # A layer may also stack a list, and return a row for each of its arrays.
        dims = resolve_sample_dims("predict", batch, self._sample_dims)
        rows = {(x.shape[dim],) for x, dim in zip(batch, dims, strict=True) if dim is not None}
        return any(x.shape[:1] not in rows for x in jax.tree.leaves(shapes))

    def _dims_of(self, batch: PyTree) -> PyTree:
        """``sample_dims`` for a batch that may hold only a part of the example, as its inputs."""
        if isinstance(self._sample_dims, int):
            return self._sample_dims
        dims = resolve_sample_dims("predict", self._example, self._sample_dims)
        known = list(zip(leaves_with_paths(self._example), dims, strict=True))

        def dim_of(path: str, x: Any) -> int | None:
            named = {dim for (other, _), dim in known if other == path}
            found = named or {dim for (_, other), dim in known if other.ndim == x.ndim}
            if len(found) != 1:
                raise ValueError(
                    f"predict: sample_dims does not say where the samples of {path!r}, of shape "
                    f"{x.shape}, lie. Pass it under the name that it has in the example batch."
                )
            return found.pop()

        flat = [dim_of(path, x) for path, x in leaves_with_paths(batch)]
        return jax.tree.unflatten(jax.tree.structure(batch), flat)

    def _specs_of(self, carried: Carried) -> _Specs:
        arrays = jax.tree.leaves((carried.params, carried.value))
        return tuple(map(spec_of, arrays)) if self._splits_positions else None

    def _on_positions(
        self, function: Callable[..., Any], specs: _Specs, sample_dims: PyTree
    ) -> Callable[..., Any]:
        """``function(weights, batch, ...)`` with its positions split, if the step splits them."""
        if specs is None:
            return function
        mesh = with_auto_axes(self._settings["mesh"])
        fused = fuse_attention(function, device=first_device(mesh))
        activations = ActivationPass(mesh, self._settings["batch_axes"], only_for_positions=True)

        def split(weights: Weights, batch: PyTree, *others: Any) -> Any:
            dims = resolve_sample_dims("Trainer", batch, sample_dims)
            return activations.call(fused, weights, batch, *others, specs=specs, sample_dims=dims)

        return split

    def _as_batches(self, caller: str, batches: Any) -> Iterable[PyTree]:
        """An iterable of batches, from one, or from a single batch.

        An array, a mapping and a tuple of arrays are single batches, and so is whatever has the
        structure of the example.
        """
        if batches is None or isinstance(batches, str) or callable(batches):
            raise ValueError(
                f"{caller}: got a {type(batches).__name__}; expected a batch, or a list or a "
                "loader of batches."
            )
        is_single = (
            hasattr(batches, "dtype")
            or isinstance(batches, Mapping)
            or not isinstance(batches, Iterable)
            or (isinstance(batches, tuple) and all(hasattr(x, "dtype") for x in batches))
            or (
                isinstance(batches, list | tuple) and self._structure == jax.tree.structure(batches)
            )
        )
        if is_single:
            return [batches]
        finite.check_finite(caller, batches)
        return batches
