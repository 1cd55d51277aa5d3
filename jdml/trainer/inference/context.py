"""What evaluation and prediction take from training: the model, its layout and the free memory.

They run on the training step's mesh, beside the training state. All of this is read from the
step's planner, whose plan holds each setting as a ``Decision``; hence ``.value``.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import NamedSharding

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.compiler.step_plan import StepPlan
from jdml.sharding import optimizer_specs, shard, to_host
from jdml.sharding.mesh import get_batch_axes
from jdml.trainer.inference.streams import (
    ModelFunction,
    RandomStreams,
    call_with_streams,
    get_initial_streams,
)
from jdml.trainer.planning.planner import StepPlanner
from jdml.trainer.task.model_state import Weights
from jdml.trainer.task.task import Task


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class FlatWeights:
    """The weights as a list. Flattening an NNX state for every batch would run Python code."""

    leaves: list[Any]
    structure: Any = dataclasses.field(metadata={"static": True})

    def unflatten(self) -> Weights:
        return jax.tree.unflatten(self.structure, self.leaves)


@dataclasses.dataclass(frozen=True)
class ForwardContext:
    """The settings that all forward programs of a ``Trainer`` share.

    Inference is not pipelined. A ``stage`` axis shards the batch and every layer, as FSDP does.

    Attributes:
      planner: The planner of the training step. Once its plan is final, forward programs start from
        the same memory savings.
      read: Converts one of the user's batches to arrays.
      log: Logs a message.
    """

    planner: StepPlanner
    read: Callable[[Any], PyTree]
    log: Callable[[str], None]

    @property
    def task(self) -> Task:
        """The user's loss, optimizer and options, with the shapes of the weights and the batch."""
        return self.planner.task

    @property
    def plan(self) -> StepPlan:
        """How the training step is distributed: its mesh, specs, pipeline and memory savings."""
        return self.planner.current.plan

    @property
    def batch_axes(self) -> Sequence[str] | None:
        """The mesh axes that shard the batch; None for the default."""
        mesh = self.plan.mesh.value
        # The default might include the sequence axis, and omit the expert axis.
        if self.plan.positions or "expert" in get_batch_axes(mesh):
            return get_batch_axes(mesh)
        if self.plan.stages.value is not None and self.task.options.rules is None:
            return [axis for axis in mesh.shape if axis != "model"]
        return None

    @property
    def micro_batch_size(self) -> int | None:
        """The micro-batch size of the training step, or None if it does not accumulate."""
        count = self.plan.accumulate.value
        return self.task.batch_size // count if count > 1 else None

    def budget(self) -> MemoryBudget:
        """Returns the memory per device that training leaves free. Every process must call this."""
        total = self.task.options.budget(list(self.plan.mesh.value.devices.flat))
        reserved = 0
        if self.planner.is_final:
            # With per-worker weights or a pipeline, inference uses an averaged or resharded copy of
            # the weights, so the training weights take memory in addition.
            has_copy = self.task.loss_per_worker or self.plan.stages.value is not None
            state = self.planner.current.abstract
            held = jax.tree.leaves(state if has_copy else state.opt_state)
            reserved = count_device_bytes(held)
        return MemoryBudget(*(max(x - reserved, 0) for x in total))

    def prepare_inputs(self, weights: Weights) -> tuple[FlatWeights, RandomStreams]:
        """Returns the weights laid out for inference, and the model's RNG keys and counters."""
        with jax.set_mesh(None):
            streams = to_host(get_initial_streams(self.task.model_loss, weights[1]))
        # XLA would gather all layers of a scan at once, if they stayed on their stages.
        if self.plan.stages.value is not None:
            weights = shard(weights, self.plan.mesh.value, self._weight_specs)
        return FlatWeights(*jax.tree.flatten(weights)), streams

    def make_abstract_inputs(self) -> tuple[FlatWeights, RandomStreams]:
        """Returns the shapes and shardings of the results of :meth:`prepare_inputs`."""
        mesh = self.plan.mesh.value
        weights = jax.tree.map(
            lambda x, spec: x.update(sharding=NamedSharding(mesh, spec)),
            (self.task.params, self.task.model_state),
            self._weight_specs,
        )
        return FlatWeights(*jax.tree.flatten(weights)), self._get_stream_shapes()

    def trace_outputs(self, function: ModelFunction, batch: PyTree) -> PyTree:
        """Returns the shapes of a function's outputs, without compiling it."""
        task = self.task
        loss = task.model_loss
        params, state = jax.eval_shape(loss.evaluation_weights, task.params, task.model_state)
        call = functools.partial(call_with_streams, function, loss)
        return jax.eval_shape(call, params, batch, state, self._get_stream_shapes(), np.int32(0))[0]

    def _get_stream_shapes(self) -> RandomStreams:
        get_streams = functools.partial(get_initial_streams, self.task.model_loss)
        return jax.eval_shape(get_streams, self.task.model_state)

    @functools.cached_property
    def _weight_specs(self) -> PyTree:
        pipeline = self.plan.stages.value
        specs = self.plan.specs.value if pipeline is None else pipeline.spread_specs
        return specs, optimizer_specs(self.task.model_state, self.task.params, specs)
