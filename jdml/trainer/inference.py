"""Evaluates and predicts with a model in evaluation mode, on one batch or on many."""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import jax
from jax.sharding import Mesh, PartitionSpec

from jdml._typing import PyTree
from jdml.rewrite import LayerPipeline, fuse_attention
from jdml.sharding import optimizer_specs, shard
from jdml.sharding.auto.step import ActivationPass
from jdml.sharding.explicit import spec_of, with_auto_axes
from jdml.sharding.platforms import first_device
from jdml.sharding.samples import resolve_sample_dims
from jdml.train import make_evaluate, make_predict
from jdml.trainer import finite
from jdml.trainer.loss import ModelLoss, Weights, rules_or_none
from jdml.trainer.sequence import splits_positions
from jdml.trainer.task import WORKERS, Task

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

    def predict(
        self, weights: Weights, batches: Any, function: Callable[[Any, PyTree], PyTree] | None
    ) -> PyTree:
        """The outputs of ``function(model, batch)``, or of ``model(batch)``, for all rows."""
        batches = finite.watched("predict", self._as_batches("predict", batches))
        return self._predictor(function, self._specs_of(weights))(self._spread(weights), batches)

    def _evaluate(self, weights: Weights, batches: Iterable[PyTree]) -> dict[str, float]:
        return self._evaluator(self._specs_of(weights))(self._spread(weights), batches)

    def _spread(self, weights: Weights) -> Weights:
        """XLA would gather all layers of a scan at once, if they stayed on their stages."""
        if self._pipeline is None:
            return weights
        (params, model_state), specs = weights, self._pipeline.spread_specs
        of_state = optimizer_specs(model_state, params, specs)
        return shard(weights, self._pipeline.mesh, (specs, of_state))

    def _make_evaluator(self, specs: _Specs) -> Callable[..., dict[str, float]]:
        loss = self._on_positions(self._loss.evaluation, specs)
        return make_evaluate(loss, prefix="", sample_dims=self._sample_dims, **self._settings)

    def _make_predictor(
        self, function: Callable[[Any, PyTree], PyTree] | None, specs: _Specs
    ) -> Callable[[Weights, Iterable[PyTree]], PyTree]:
        def outputs(weights: Weights, batch: PyTree) -> PyTree:
            model = self._loss.for_inference(weights)
            if function is None and not callable(model):
                raise ValueError(
                    f"predict: the model, a {type(model).__name__}, cannot be called; pass a "
                    "function (model, batch), such as a Linen module's apply."
                )
            with rules_or_none():
                return model(batch) if function is None else function(model, batch)

        split = self._on_positions(outputs, specs)
        return make_predict(split, sample_dims=self._sample_dims, **self._settings)

    def _specs_of(self, weights: Weights) -> _Specs:
        return tuple(map(spec_of, jax.tree.leaves(weights))) if self._splits_positions else None

    def _on_positions(self, function: Callable[..., Any], specs: _Specs) -> Callable[..., Any]:
        """``function(weights, batch, ...)`` with its positions split, if the step splits them."""
        if specs is None:
            return function
        mesh = with_auto_axes(self._settings["mesh"])
        fused = fuse_attention(function, device=first_device(mesh))
        activations = ActivationPass(mesh, self._settings["batch_axes"], only_for_positions=True)

        def split(weights: Weights, batch: PyTree, *others: Any) -> Any:
            dims = resolve_sample_dims("Trainer", batch, self._sample_dims)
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
