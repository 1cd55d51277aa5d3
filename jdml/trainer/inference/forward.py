"""From a function of the model to a compiled program without gradients.

It goes the step's way: mixed precision, fused attention, huge arrays in pieces, micro-batches with
the whole batch's result, and constraints on the activations. It keeps to the step's budget too.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import jax
from jax.sharding import PartitionSpec

from jdml._typing import PyTree
from jdml.partition.accumulation.flow import BatchFlow
from jdml.partition.accumulation.loops import run_split_loss
from jdml.partition.accumulation.split import find_cheapest_split
from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.compiler.program import count_device_bytes, measure_memory
from jdml.plan.memory import MeasuredMemory
from jdml.plan.search.extrapolated import search_by_extrapolation
from jdml.plan.step_plan import MemoryPolicy, StepPlan
from jdml.rewrite import in_pieces
from jdml.runtime.wording import format_bytes
from jdml.sharding.auto.step import ActivationPass
from jdml.sharding.divisibility import count_shards
from jdml.sharding.explicit import is_explicit_mesh_set, with_auto_axes
from jdml.tracing.call import trace_call
from jdml.train.evaluate import BatchProgram
from jdml.train.held_out import HeldOutBatch
from jdml.train.step.offload import HOST
from jdml.trainer.compilation.rewrites import apply_forward_rewrites
from jdml.trainer.inference.streams import ModelFunction, RandomStreams, call_with_streams
from jdml.trainer.planning.planner import StepPlanner
from jdml.trainer.task.loss import Weights
from jdml.trainer.task.task import Task

_CHUNK_COUNTS = (16, 256)
"""The numbers of pieces that are tried, if micro-batches are not enough."""


@dataclasses.dataclass(frozen=True)
class ForwardContext:
    """What all forward programs of a ``Trainer`` share.

    Attributes:
      planner: Has the step. Once that is chosen, these programs save memory as it does.
      batch_axes: The axes that split the samples; None for the default.
      say: Shows a line.
    """

    planner: StepPlanner
    batch_axes: Sequence[str] | None
    log: Callable[[str], None]

    @property
    def task(self) -> Task:
        """What is trained."""
        return self.planner.task

    @property
    def plan(self) -> StepPlan:
        """The plan of the step."""
        return self.planner.current.plan

    @property
    def micro_batch_size(self) -> int | None:
        """The rows of a micro-batch of the step, if it has several."""
        count = self.plan.accumulate.value
        return self.task.batch_size // count if count > 1 else None

    def budget(self) -> MemoryBudget:
        """The memory of a device that training leaves; all processes ask."""
        whole, beside = self.task.options.budget(list(self.plan.mesh.value.devices.flat)), 0
        if self.planner.is_final:
            # These programs get a mean of the workers' models, or a pipeline's layers spread out.
            has_copy = self.task.loss_per_worker or self.plan.stages.value is not None
            state = self.planner.current.abstract
            held = jax.tree.leaves(state if has_copy else state.opt_state)
            beside = count_device_bytes([x for x in held if x.sharding.memory_kind != HOST])
        return MemoryBudget(*(max(x - beside, 0) for x in whole))


class _InexactSplitError(Exception):
    """Micro-batches would change the result; the message says why."""


class ForwardProgram(BatchProgram):
    """Runs ``function(model, batch, key, extras)`` on the final model, for ``(weights, streams)``.

    Attributes:
      streams: The model's random streams after the last batch.
    """

    streams: RandomStreams

    def __init__(
        self, caller: str, function: ModelFunction, context: ForwardContext, sample_dims: PyTree
    ) -> None:
        options = context.task.options
        host_batch = options.host_batch
        rules = None if options.rules is None else options.rules.with_fsdp_codec(None)
        task, mesh = context.task, context.plan.mesh.value
        forward = functools.partial(call_with_streams, function, task.model_loss.structure)
        forward = apply_forward_rewrites(forward, task, context.plan)
        super().__init__(caller, forward, mesh, rules, context.batch_axes, host_batch, sample_dims)
        self._caller, self._context = caller, context
        self._log_message = functools.cache(
            lambda line: context.log(f"{caller}: {line}")
        )  # each line once
        self._policies: dict[Hashable, MemoryPolicy] = {}
        constrains = options.constrain_activations
        self._activations = ActivationPass(
            with_auto_axes(mesh), self._batch_axes, rules, constrains, quantizes=False
        )

    def run(
        self, params: PyTree, batches: Iterable[PyTree]
    ) -> Iterator[tuple[PyTree, HeldOutBatch]]:
        weights, self.streams = params
        return super().run(weights, batches)

    def _run_batch(self, params: Weights, placed: HeldOutBatch) -> PyTree:
        results, self.streams = super()._run_batch((params, self.streams), placed)
        return results

    # While the program is traced

    def _trace_batch(
        self, params: PyTree, batch: PyTree, specs: Sequence[PartitionSpec], variant: Any
    ) -> PyTree:
        context, dims = self._context, self._placer.get_sample_dims(batch)
        forward: Callable[..., Any] = self._function
        if variant.pieces > 1:
            forward = in_pieces(forward, variant.pieces)

        def function(arrays: tuple[Weights, RandomStreams], batch: PyTree) -> PyTree:
            (trained, model_state), streams = arrays
            final_params, state = context.task.model_loss.evaluation_weights(trained, model_state)
            return forward(
                final_params, batch, state, streams, context.task.model_loss.get_step(model_state)
            )

        def laid_out(function: Any, weights: PyTree, samples: PyTree, dims: Any) -> Any:
            call: Any = self._guarded if is_explicit_mesh_set() else self._activations.call
            return call(function, weights, samples, specs=specs, sample_dims=dims)

        if variant.accumulate == 1:
            return laid_out(function, params, batch, dims)
        traced = trace_call(function, params, batch)
        cut = find_cheapest_split(BatchFlow(traced.jaxpr, len(specs), dims, variant.accumulate))
        if not cut.report.is_exact:
            raise _InexactSplitError(cut.report.reason)
        return traced.rebuild(run_split_loss(cut, traced.inputs, laid_out, laid_out))

    # Choosing how it saves memory

    def _choose_variant(self, params: PyTree, placed: HeldOutBatch) -> MemoryPolicy:
        if not self._context.task.options.limits_memory:
            return MemoryPolicy()
        leaves, structure = jax.tree.flatten(placed.batch)
        shapes = structure, placed.samples, *((x.shape, x.dtype) for x in leaves)
        key = self._context.planner.is_final, shapes
        if key not in self._policies:
            self._policies[key] = self._choose_policy(params, placed)
        return self._policies[key]

    def _choose_policy(self, params: PyTree, placed: HeldOutBatch) -> MemoryPolicy:
        """Compiles with ever more micro-batches, then pieces; the call reuses the last program."""
        context, rows = self._context, math.gcd(*(x.size for x in placed.samples if x)) or 1
        budget, obstacle = context.budget(), ""
        pieces = _CHUNK_COUNTS if context.plan.pieces.value > 1 else (1, *_CHUNK_COUNTS)

        @functools.cache
        def measure(policy: MemoryPolicy) -> MeasuredMemory:
            lower = functools.partial(
                self._check_and_call, self._jitted.lower, params, placed, policy
            )
            return measure_memory(lower, self._mesh, budget.limit, across_processes=True)

        try:
            found = search_by_extrapolation(self._micro_batch_counts(rows), pieces, budget, measure)
        except _InexactSplitError as error:
            obstacle = f"; micro-batches would change the result, because {error}"
            found = search_by_extrapolation([1], pieces, budget, measure)
        count = found.policy.accumulate
        if found.verdict == "too large":
            parts = f" in {count} micro-batches" if count > 1 else ""
            raise ValueError(
                f"{self._caller}: a batch of {rows} rows{parts} does not fit into the "
                f"{format_bytes(budget.limit)} that training leaves on a device: "
                f"{_describe_memory_need(measure(found.policy))}{obstacle}. Pass smaller batches or shorter "
                "samples; if the devices have more memory, give it as memory=."
            )
        if count > 1:
            context.log(f"{self._caller} takes {rows} rows in {count} micro-batches")
        return found.policy

    def _micro_batch_counts(self, batch_size: int) -> list[int]:
        """The numbers of micro-batches to try, of which none has more rows than the step's."""
        parts = count_shards(self._batch_axes, self._mesh)
        each = (
            batch_size if batch_size % parts else batch_size // parts
        )  # every device keeps a row, if it can
        least = min(batch_size / (self._context.micro_batch_size or batch_size), each)
        return [count for count in range(1, each + 1) if each % count == 0 and count >= least]


def _describe_memory_need(memory: MeasuredMemory) -> str:
    if memory.compiler_error:
        return f"the compiler refuses it: {memory.compiler_error}"
    size, fixed = format_bytes(memory.size), format_bytes(memory.fixed)
    return f"it needs {size}, {fixed} of it for weights, batch and results"
