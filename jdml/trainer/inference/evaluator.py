"""Implements ``Trainer.evaluate``, ``Trainer.predict`` and the validation of ``Trainer.fit``.

This module interprets the user's input (one batch or many) by comparing it with the Trainer's
example batch, prepares the weights and random streams, and caches the programs. :mod:`.forward`
builds those programs.
"""

import collections
import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import NamedSharding

from jdml._typing import PyTree
from jdml.compiler.analysis.residuals import num_bytes
from jdml.compiler.analysis.totals.formulas import BatchResults, FedTotals, call_with_terms
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding import optimizer_specs, shard, to_host
from jdml.sharding.batches.counts import split_count
from jdml.sharding.batches.samples import num_elements, resolve_sample_dims
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.walk import walk_equations
from jdml.train.evaluate import Evaluator, run_predictions
from jdml.train.running.batch_arrays import is_table, is_text
from jdml.trainer.inference import finite_batches
from jdml.trainer.inference.forward import ForwardContext, ForwardProgram
from jdml.trainer.inference.streams import (
    ModelFunction,
    RandomStreams,
    call_with_streams,
    get_initial_streams,
)
from jdml.trainer.planning.planner import StepPlanner
from jdml.trainer.task.loss import Weights
from jdml.trainer.task.loss_call import LossExtras, allow_missing_rules

Function = Callable[[Any, PyTree], PyTree]

_VALIDATION = "fit(validation=...)"


class InferencePrograms:
    """The programs of ``Trainer.evaluate`` and ``Trainer.predict``, each compiled once.

    Inference is not pipelined. A ``stage`` axis shards the batch and every layer, as FSDP does.

    ``read`` converts one of the user's batches to arrays. In all methods, ``weights`` is the pair
    ``(params, model_state)``, and ``sample_dims`` gives the batch dim of each leaf of a batch.
    """

    def __init__(
        self,
        planner: StepPlanner,
        read: Callable[[Any], PyTree],
        log: Callable[[str], None],
    ) -> None:
        task, plan, mesh = planner.task, planner.current.plan, planner.current.mesh
        self._task, self._plan, self._loss, self.read = task, plan, task.model_loss, read
        # The number of predictors built per code object, to warn of a lambda defined in a loop.
        self._compilations = collections.Counter[Any]()
        self._example, self._sample_dims = task.batch, task.sample_dims
        self._structure: Any = jax.tree.structure(task.batch)
        axes: Sequence[str] | None = None
        # The default batch axes might include the sequence axis, and omit the expert axis.
        if plan.sequence.value or "expert" in get_batch_axes(mesh):
            axes = get_batch_axes(mesh)
        elif plan.stages.value is not None and task.options.rules is None:
            axes = [x for x in mesh.shape if x != "model"]
        self._context = ForwardContext(planner, axes, log)
        self._evaluation = ForwardProgram(
            "evaluate", self._evaluate_batch, self._context, task.sample_dims
        )
        self._predictor = functools.lru_cache(maxsize=4)(self._make_predictor)
        # The model's random streams at the time of the last prediction, and the advanced streams
        # after it. The next prediction continues from the latter if the former are unchanged.
        self._prediction_streams: tuple[RandomStreams, RandomStreams] | None = None

    def evaluate(self, weights: Weights, batches: Any) -> dict[str, float]:
        """Returns the loss and metrics of all examples of one batch or of many."""
        return self.run_evaluation("evaluate", weights, self._as_batches("evaluate", batches))

    def run_evaluation(
        self,
        caller: str,
        weights: Weights,
        batches: Iterable[PyTree],
        prefix: str = "",
        max_batches: float = math.inf,
    ) -> dict[str, float]:
        """Returns the metrics. The same state always draws the same random numbers."""

        def read(batches: Iterable[Any]) -> Iterator[PyTree]:
            return map(self.read, finite_batches.iterate_with_limit(caller, batches, max_batches))

        return Evaluator(self._evaluation, prefix, read)(self._prepare_inputs(weights), batches)

    def metric_names(self) -> list[str]:
        """Returns the keys of the result of :meth:`evaluate`, without compiling."""
        metrics, _ = split_count(self._output_shapes(self._compute_metrics, self._example))
        return [name for name, _ in leaves_with_paths(metrics)]

    def _output_shapes(self, function: ModelFunction, batch: PyTree) -> PyTree:
        task = self._task
        params, state = jax.eval_shape(self._loss.evaluation_weights, task.params, task.model_state)
        streams = jax.eval_shape(
            functools.partial(get_initial_streams, self._loss), task.model_state
        )
        call = functools.partial(call_with_streams, function, self._loss)
        return jax.eval_shape(call, params, batch, state, streams, np.int32(0))[0]

    def validation(self, batches: Any) -> "ValidationSet":
        """Prepares the batches of ``fit(validation=...)`` for repeated evaluation."""
        batches = self._as_batches(_VALIDATION, batches)
        if isinstance(batches, Iterator):  # The first evaluation would exhaust it.
            batches = finite_batches.cache_batches(_VALIDATION, batches, self.read)
        return ValidationSet(self, batches)

    def check_memory(self, batch: PyTree = None) -> None:
        """Raises ``ValueError`` if this batch, by default the example, is too large to evaluate."""
        batch, jaxpr = self._example if batch is None else batch, self._task.jaxpr
        total_bytes = sum(
            num_bytes(x)
            for equation in walk_equations(jaxpr)
            for x in (*equation.invars, *equation.outvars)
        )
        # The sum of all arrays is an upper bound, scaled quadratically to allow for attention. Only
        # if it exceeds the budget is the program lowered, which measures its memory.
        if (
            total_bytes * max(num_elements(batch) / num_elements(self._example), 1) ** 2
            > self._context.budget().usable
        ):
            self.lower(batch)

    def lower(self, batch: PyTree) -> jax.stages.Lowered:
        """Lowers the evaluation for a global batch or its shapes, without allocating weights."""
        task, mesh = self._task, self._plan.mesh.value
        weights = task.params, task.model_state
        placed = jax.tree.map(
            lambda x, spec: x.update(sharding=NamedSharding(mesh, spec)), weights, self._specs
        )
        streams = jax.eval_shape(
            functools.partial(get_initial_streams, self._loss), task.model_state
        )
        return self._evaluation.lower(((placed, streams), {}), batch)

    def predict(self, weights: Weights, batches: Any, function: Function | None) -> PyTree:
        """Returns ``function(model, batch)``, or ``model(batch)``, for all examples."""
        weights, initial = self._prepare_inputs(weights)
        streams = initial
        if self._prediction_streams and all(
            map(np.array_equal, self._prediction_streams[0].bits, initial.bits)
        ):
            streams = self._prediction_streams[1]
        if not self._is_list_of_inputs(batches, function):
            batches = self._as_batches("predict", batches)
        batches = map(self.read, finite_batches.iterate_with_limit("predict", batches))
        # Per-leaf batch dims describe the example batch, but these batches may lack some leaves,
        # such as labels. Peek at the first batch to match them; it is chained back in below.
        peeked, sample_dims = [], self._sample_dims
        if not isinstance(sample_dims, int) and (peeked := list(itertools.islice(batches, 1))):
            sample_dims = self._infer_sample_dims(peeked[0])
        # Flatten the dims, because the cache of predictors needs hashable arguments.
        dims, structure = jax.tree.flatten(sample_dims)
        program = self._predictor(function, structure, tuple(dims))
        inputs = (weights, streams), None
        outputs = run_predictions(program, inputs, itertools.chain(peeked, batches))
        self._prediction_streams = initial, program.streams
        return outputs

    def _prepare_inputs(self, weights: Weights) -> tuple[Weights, RandomStreams]:
        with jax.set_mesh(None):
            streams = to_host(get_initial_streams(self._loss, weights[1]))
        # XLA would gather all layers of a scan at once, if they stayed on their stages.
        if self._plan.stages.value is not None:
            weights = shard(weights, self._plan.mesh.value, self._specs)
        return weights, streams

    @functools.cached_property
    def _specs(self) -> PyTree:
        task, pipeline = self._task, self._plan.stages.value
        specs = self._plan.specs.value if pipeline is None else pipeline.spread_specs
        return specs, optimizer_specs(task.model_state, task.params, specs)

    def _compute_metrics(
        self, model: Any, batch: PyTree, key: jax.Array, extras: LossExtras
    ) -> tuple[PyTree, Any]:
        loss, metrics, returned = self._loss.call(model, batch, key, extras, False)
        return {"loss": loss, **metrics}, returned

    def _evaluate_batch(
        self,
        params: PyTree,
        batch: PyTree,
        state: PyTree,
        streams: RandomStreams,
        step: jax.Array | None,
        fed_totals: FedTotals,
    ) -> tuple[BatchResults, RandomStreams]:
        call_loss = functools.partial(call_with_streams, self._compute_metrics, self._loss)
        dims = resolve_sample_dims("evaluate", batch, self._sample_dims)
        return call_with_terms(
            call_loss, params, batch, state, streams, step, sample_dims=dims, fed_totals=fed_totals
        )

    def _make_predictor(
        self, function: Function | None, structure: Any, dims: tuple[int, ...]
    ) -> ForwardProgram:
        source = getattr(getattr(function, "func", function), "__code__", None)  # func of a partial
        self._compilations[source] += 1
        if source is not None and self._compilations[source] == 3:
            warn_once_per_job(
                "predict: the function is a new object in each call, so it is compiled each time. "
                "Define it once, outside the loop.",
                PerformanceWarning,
            )
        call_model = functools.partial(_call_model, function)

        def predict_batch(*arguments: PyTree) -> tuple[PyTree, RandomStreams]:
            *arguments_of_model, _ = arguments
            return call_with_streams(call_model, self._loss, *arguments_of_model)

        return ForwardProgram("predict", predict_batch, self._context, structure.unflatten(dims))

    def _is_list_of_inputs(self, given: Any, function: Function | None) -> bool:
        """Checks whether a list that looks like the example ``[inputs, labels]`` is many batches.

        It is if its arrays have the same rank and dtype, and the model cannot take them together.
        """
        if not isinstance(given, list) or self._structure != jax.tree.structure(given):
            return False
        kinds = {(getattr(x, "ndim", None), getattr(x, "dtype", None)) for x in given}
        if len(kinds) > 1 or (None, None) in kinds:
            return False
        batch = self.read(given)
        try:
            shapes = self._output_shapes(functools.partial(_call_model, function), batch)
        except Exception:  # An unrelated error will recur for the individual arrays.
            return True
        # A layer may also stack a list, and return a row for each of its arrays.
        dims = resolve_sample_dims("predict", batch, self._sample_dims)
        batch_sizes = {
            (x.shape[dim],) for x, dim in zip(batch, dims, strict=True) if dim is not None
        }
        return any(x.shape[:1] not in batch_sizes for x in jax.tree.leaves(shapes))

    def _infer_sample_dims(self, batch: PyTree) -> PyTree:
        """Infers ``sample_dims`` for a batch with only some of the example's arrays.

        Arrays are matched with the example batch by path, or else by rank.
        """
        dims = resolve_sample_dims("predict", self._example, self._sample_dims)
        known = list(zip(leaves_with_paths(self._example), dims, strict=True))

        def find_dim(path: str, x: Any) -> int | None:
            named = {dim for (other, _), dim in known if other == path}
            candidates = named or {dim for (_, other), dim in known if other.ndim == x.ndim}
            if self._task.has_static_fields and not named:  # The user's default still holds.
                return 0
            if len(candidates) != 1:
                raise ValueError(
                    f"predict: sample_dims does not say where the samples of {path!r}, of shape "
                    f"{x.shape}, are. Pass it under the name that it has in the example batch."
                )
            return candidates.pop()

        flat = [find_dim(path, x) for path, x in leaves_with_paths(batch)]
        return jax.tree.unflatten(jax.tree.structure(batch), flat)

    def _as_batches(self, caller: str, batches: Any) -> Iterable[PyTree]:
        """Returns an iterable of batches, wrapping a single batch in a list.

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
            or is_table(batches)
            or not isinstance(batches, Iterable)
            or (isinstance(batches, tuple) and all(hasattr(x, "dtype") for x in batches))
            or (isinstance(batches, list | tuple) and any(map(is_text, batches)))
            or (
                isinstance(batches, list | tuple) and self._structure == jax.tree.structure(batches)
            )
        )
        # Loaders give [inputs, labels] for (inputs, labels); predict may get a list of inputs.
        if isinstance(batches, list) and caller != "predict":
            is_single |= self._structure == jax.tree.structure(tuple(batches))
        if is_single:
            return [batches]
        finite_batches.check_finite(caller, batches)
        return batches


@dataclasses.dataclass(frozen=True, eq=False)
class ValidationSet:
    """The validation batches of a run. Calling it evaluates the given weights on them."""

    inference: InferencePrograms
    batches: Iterable[PyTree]

    def __call__(self, weights: Weights, prefix: str) -> dict[str, float]:
        limit = finite_batches.MAX_VALIDATION_BATCHES
        return self.inference.run_evaluation(_VALIDATION, weights, self.batches, prefix, limit)

    def check_memory(self) -> None:
        """Raises ``ValueError`` before the run starts if validation would not fit in memory."""
        # Reading a loader may change it, and processes may have different batches.
        is_known = isinstance(self.batches, list | tuple) and jax.process_count() == 1
        known = map(self.inference.read, self.batches) if is_known else ()
        self.inference.check_memory(max(known, key=num_elements, default=None))


def _call_model(
    function: Function | None, model: Any, batch: PyTree, *_: Any
) -> tuple[PyTree, None]:
    if function is None and not callable(model):
        raise ValueError(
            f"predict: the model, a {type(model).__name__}, cannot be called; pass a function "
            "(model, batch), such as a Linen module's apply."
        )
    with allow_missing_rules():
        if function is not None:
            return function(model, batch), None
        try:
            return model(batch), None
        except (TypeError, AttributeError, ValueError) as error:
            if hasattr(batch, "shape"):
                error.add_note(
                    f"predict called the model on a batch of shape {batch.shape}. A list counts as "
                    "several batches; np.stack makes one batch of single samples."
                )
                raise
            key = max(batch, key=lambda x: num_elements(batch[x])) if type(batch) is dict else 0
            raise ValueError(
                f"predict: model(batch) fails for this {type(batch).__name__}. Pass the inputs "
                f"alone, or also a function such as lambda model, batch: model(batch[{key!r}])."
            ) from error
