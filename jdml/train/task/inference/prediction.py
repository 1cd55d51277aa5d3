"""Implements ``Trainer.predict``, which returns the model's outputs for one batch or for many.

``ForwardProgram`` compiles the call for the training mesh. The *random streams* are the model's RNG
keys and counters.
"""

import collections
import functools
import itertools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding.batches.samples import num_elements, resolve_sample_dims
from jdml.train.evaluate import run_predictions
from jdml.train.task.inference import finite_batches
from jdml.train.task.inference.context import ForwardContext, ForwardProgram
from jdml.train.task.inference.inputs import as_batches, infer_sample_dims
from jdml.train.task.inference.streams import RandomStreams, call_with_streams
from jdml.train.task.loss_call import allow_missing_rules
from jdml.train.task.model_state import Weights

Function = Callable[[Any, PyTree], PyTree]


class Prediction:
    """Calls functions of the model on batches. It keeps the programs of the last few functions."""

    def __init__(self, context: ForwardContext) -> None:
        self._context = context
        self._task = context.task
        self._get_program = functools.lru_cache(maxsize=4)(self._make_program)
        # The number of programs built per code object, to warn of a lambda defined in a loop.
        self._compilations = collections.Counter[Any]()
        # The model's random streams at the time of the last prediction, and the advanced streams
        # after it. The next prediction continues from the latter if the former are unchanged.
        self._streams: tuple[RandomStreams, RandomStreams] | None = None

    def __call__(self, weights: Weights, batches: Any, function: Function | None) -> PyTree:
        """Returns ``function(model, batch)``, or ``model(batch)``, for all examples."""
        flat_weights, initial = self._context.prepare_inputs(weights)
        streams = initial
        if self._streams and all(map(np.array_equal, self._streams[0].bits, initial.bits)):
            streams = self._streams[1]
        if not self._is_list_of_inputs(batches, function):
            batches = as_batches("predict", self._task, batches)
        batches = map(self._context.read, finite_batches.iterate_with_limit("predict", batches))
        # Per-leaf batch dims describe the example batch, but these batches may lack some leaves,
        # such as labels. Peek at the first batch to match them; it is chained back in below.
        peeked = []
        sample_dims = self._task.sample_dims
        if not isinstance(sample_dims, int) and (peeked := list(itertools.islice(batches, 1))):
            sample_dims = infer_sample_dims(self._task, peeked[0])
        # Flatten the dims, because the cache of programs needs hashable arguments.
        dims, structure = jax.tree.flatten(sample_dims)
        program = self._get_program(function, structure, tuple(dims))
        inputs = [(flat_weights, streams)]
        outputs = run_predictions(program, inputs, itertools.chain(peeked, batches))
        self._streams = initial, program.streams
        return outputs

    def _make_program(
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
        predict_batch = functools.partial(call_with_streams, call_model, self._task.model_loss)
        return ForwardProgram("predict", predict_batch, self._context, structure.unflatten(dims))

    def _is_list_of_inputs(self, given: Any, function: Function | None) -> bool:
        """Checks whether a list that looks like the example ``[inputs, labels]`` is many batches.

        It is if its arrays have the same rank and dtype, and the model cannot take them together.
        """
        structure: Any = jax.tree.structure(self._task.batch)
        if not isinstance(given, list) or structure != jax.tree.structure(given):
            return False
        kinds = {(getattr(x, "ndim", None), getattr(x, "dtype", None)) for x in given}
        if len(kinds) > 1 or (None, None) in kinds:
            return False
        batch = self._context.read(given)
        try:
            shapes = self._context.trace_outputs(functools.partial(_call_model, function), batch)
        except Exception:  # An unrelated error will recur for the individual arrays.
            return True
        # A layer may also stack a list, and return a row for each of its arrays.
        dims = resolve_sample_dims("predict", batch, self._task.sample_dims)
        batch_sizes = {
            (x.shape[dim],) for x, dim in zip(batch, dims, strict=True) if dim is not None
        }
        return any(x.shape[:1] not in batch_sizes for x in jax.tree.leaves(shapes))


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
