"""Builds the cost models that estimate a task's step time and memory without compiling.

The searches for a mesh and for a memory policy rank their candidates with a ``TracedCostModel``.
Computing large arrays in chunks changes the loss's jaxpr, so each number of chunks has its own
model.
"""

import copy
import functools
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import jax

from jdml._typing import Remat
from jdml.compiler.costs.algorithm import Algorithm
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.traced.case import TracedRun
from jdml.compiler.costs.traced.costs import TracedCostModel
from jdml.compiler.costs.traced.unknown_memory import find_unknown_operation
from jdml.compiler.gradient_passes.frozen import filter_trainable
from jdml.compiler.planning.chunking import FASTEST_CHUNK_COUNT, ChunkChoices
from jdml.compiler.task import LossTask


class TaskCosts:
    """The cost models of a task on given devices, traced on first use and cached.

    Attributes:
      activation_scale: The factor on all estimated activations. A search for a mesh sets it, to
        follow a measurement, or to see how the result depends on the estimate.
    """

    def __init__(self, task: LossTask, devices: Sequence[Any], remat: Remat) -> None:
        self.task = task
        self.devices = devices
        self.activation_scale = 1.0
        self._remat = remat
        self.chunk_choices = ChunkChoices(task)
        self._unscaled_models = functools.cache(self._make_model)
        self._models = self._unscaled_models
        self._count_optimizer_bytes = functools.cache(task.count_optimizer_bytes)

    def with_activation_scale(self, scale: float) -> TaskCosts:
        """Returns the cost models with another :attr:`activation_scale`, and the same traces."""
        if scale == self.activation_scale:
            return self
        costs = copy.copy(self)
        costs.activation_scale = scale
        costs._models = functools.cache(
            lambda num_chunks: self._unscaled_models(num_chunks).with_activation_scale(scale)
        )
        return costs

    @property
    def model(self) -> TracedCostModel:
        """The cost model of the loss without chunking."""
        return self.chunked_model(1)

    def chunked_model(self, num_chunks: int) -> TracedCostModel:
        """Returns the cost model of the loss with its largest array in ``num_chunks`` chunks."""
        return self._models(num_chunks)

    def chunk_counts(self) -> Iterator[int]:
        """Returns the numbers of chunks to try, in ascending order.

        Chunking recomputes values in the backward pass, so ``remat="none"`` disables it.
        """
        return iter(() if self._remat == "none" else self.chunk_choices)

    def can_use_chunks(self, num_chunks: int) -> bool:
        """Checks that this number of chunks changes the loss, and is one that may be tried."""
        # This count is tried for its speed, and is not among those that are tried for memory.
        if num_chunks == FASTEST_CHUNK_COUNT and self._remat != "none":
            return self.chunk_choices.has_chunks(num_chunks)
        return num_chunks in itertools.takewhile(lambda x: x <= num_chunks, self.chunk_counts())

    def _make_model(self, num_chunks: int) -> TracedCostModel:
        task = self.task
        loss = task.loss if num_chunks == 1 else self.chunk_choices.get_chunked(num_chunks).loss
        run = TracedRun(
            loss,
            task.params,
            task.batch,
            task.options.topology(self.devices),  # `get_run` sets its memory.
            algorithm=_get_algorithm(task),
            accumulate=task.accumulate,
            model_state=task.model_state,
            sample_dims=task.sample_dims,
            frozen=task.options.frozen,
            remat=self._remat,
            # The mesh may have `seq` only if jdml is the one that shards the activations.
            more_axes=("seq",) if task.auto_shards_activations else (),
            # Whether micro-batches should give the unsplit batch's result, instead of an average.
            whole_batch=not task.options.loss_per_part,
            has_workers=task.has_workers,
            has_given_specs=task.options.rules is not None or task.options.specs is not None,
            pads_examples=True,
            min_size_for_seq=task.min_size_for_seq,
            is_lower_bound=False,  # Predict the expected time, not the roofline's.
        )
        return TracedCostModel(
            run, task.loss_per_worker, task.may_accumulate, self._optimizer_bytes
        )

    def _optimizer_bytes(self, layout: Layout) -> float:
        """Returns the bytes of optimizer state of one data-parallel replica."""
        if self.task.has_workers:
            return self._count_optimizer_bytes(layout.data)
        # Without a distributed method there is one optimizer state, which ZeRO shards over `data`.
        num_shards = layout.data if self.task.options.zero else 1
        return self._count_optimizer_bytes(1) / num_shards


def find_unestimated_operation(task: LossTask) -> str:
    """Returns the name and source line of an operation without a memory estimate, or ``""``."""
    if not task.checks_memory:  # There is no memory limit, or the user runs a pipeline.
        return ""
    structure: Any = jax.tree.structure(task.params)
    trained_or_none = structure.flatten_up_to(filter_trainable(task.trained))
    is_trained = [param is not None for param in trained_or_none]
    return find_unknown_operation(task.jaxpr, is_trained, task.loss_axes)


def _get_algorithm(task: LossTask) -> Algorithm:
    if not task.prices_codec or task.data_codec is None:
        return Algorithm("exact")
    # The task counts the residual of error feedback among the optimizer's bytes.
    return Algorithm("codec", codec=task.data_codec, keeps_errors=False)
