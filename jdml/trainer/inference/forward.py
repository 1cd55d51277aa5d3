"""Compiles a forward-only function of the model, for evaluation and prediction.

The function gets the same treatment as the training step: mixed precision, fused attention and
sharding constraints on activations. The planner's loop makes it fit in the memory
that training leaves free.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import jax
from jax.sharding import PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.compiler.drivers.activations import ActivationSharder
from jdml.compiler.drivers.forward import (
    ForwardPasses,
    list_micro_batch_counts,
    run_in_micro_batches,
)
from jdml.compiler.drivers.loss import get_option_settings
from jdml.compiler.fallback import retry_without_optimizations
from jdml.compiler.planning.loop.forward import ForwardRefusal, ForwardSpace
from jdml.compiler.planning.loop.measure import Compilable
from jdml.compiler.planning.loop.run import StepSpace, find_fastest_step
from jdml.compiler.planning.loop.single import SingleStepSpace, needs_trial
from jdml.compiler.step_plan import MemoryPolicy, StepPlan
from jdml.runtime.optimizing import without_optimizations
from jdml.sharding.batches.samples import describe_examples
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.state.offload import HOST
from jdml.train.evaluate import BatchProgram
from jdml.train.held_out import HeldOutBatch
from jdml.trainer.inference.streams import RandomStreams
from jdml.trainer.planning.planner import StepPlanner
from jdml.trainer.task.loss import Weights
from jdml.trainer.task.task import Task


@dataclasses.dataclass(frozen=True)
class ForwardContext:
    """The settings that all forward programs of a ``Trainer`` share.

    Attributes:
      planner: The planner of the training step. Once its plan is final, forward programs start from
        the same memory savings.
      batch_axes: The mesh axes that shard the batch; None for the default.
      log: Logs a message.
    """

    planner: StepPlanner
    batch_axes: Sequence[str] | None
    log: Callable[[str], None]

    @property
    def task(self) -> Task:
        """The program that is trained."""
        return self.planner.task

    @property
    def plan(self) -> StepPlan:
        """The plan of the step."""
        return self.planner.current.plan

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
            reserved = count_device_bytes([x for x in held if x.sharding.memory_kind != HOST])
        return MemoryBudget(*(max(x - reserved, 0) for x in total))


class ForwardProgram(BatchProgram):
    """A program that runs a function of the model on a series of batches.

    The function maps ``(params, batch, model_state, streams, step, extra)`` to ``(outputs,
    streams)``, and the program's ``params`` are ``((weights, streams), extra)``. It gets the moving
    average if there is one. A *variant* of the program is a ``MemoryPolicy``, chosen per batch
    shape: ``accumulate`` is its number of micro-batches, and ``num_chunks`` its number of chunks.

    Attributes:
      streams: The model's random streams after the last batch.
    """

    streams: RandomStreams

    def __init__(
        self, caller: str, forward: Callable[..., Any], context: ForwardContext, sample_dims: PyTree
    ) -> None:
        options = context.task.options
        host_batch = options.host_batch
        rules = None if options.rules is None else options.rules.with_fsdp_codec(None)
        mesh = context.plan.mesh.value
        settings = get_option_settings(options)
        shards_rows = context.plan.sequence.value == "rows"
        self._passes = ForwardPasses(settings, context.plan.attention.value, mesh, shards_rows)
        super().__init__(caller, forward, mesh, rules, context.batch_axes, host_batch, sample_dims)
        self._caller, self._context = caller, context
        # The cache logs each message only once.
        self._log_message = functools.cache(lambda line: context.log(f"{caller}: {line}"))
        self._policies: dict[Hashable, MemoryPolicy] = {}
        self._fallback_reason = ""
        self._has_run = False
        constrains = options.constrain_activations
        self._activations = ActivationSharder(
            mesh, self._batch_axes, rules, constrains, quantizes=False
        )

    def run(
        self, params: PyTree, batches: Iterable[PyTree]
    ) -> Iterator[tuple[PyTree, HeldOutBatch]]:
        (weights, self.streams), extra = params
        return super().run((weights, extra), batches)

    def _run_batch(self, params: tuple[Weights, PyTree], placed: HeldOutBatch) -> PyTree:
        weights, extra = params
        run = functools.partial(super()._run_batch, ((weights, self.streams), extra), placed)
        # Only the first call can show that a program does not load.
        results, self.streams = run() if self._has_run else self._run_first(run)
        self._has_run = True
        return results

    def _run_first(self, run: Callable[[], PyTree]) -> PyTree:
        def retry(reason: str) -> PyTree:
            self._fallback_reason = reason
            self._policies.clear()
            return run()

        try:
            return run()
        except jax.errors.JaxRuntimeError as error:
            # Without a policy, the error is from the planner's loop, which has already retried.
            if not any(policy.is_optimized for policy in self._policies.values()):
                raise
            return retry_without_optimizations(
                error, "Trainer", self._mesh, retry, (), self._caller
            )

    # Tracing

    def _trace_batch(
        self, params: PyTree, batch: PyTree, specs: Sequence[PartitionSpec], variant: Any
    ) -> PyTree:
        context, dims = self._context, self._placer.get_sample_dims(batch)
        forward: Callable[..., Any] = self._passes.apply(self._function, variant)

        def function(arrays: PyTree, batch: PyTree) -> PyTree:
            ((trained, model_state), streams), extra = arrays
            loss = context.task.model_loss
            final_params, state = loss.evaluation_weights(trained, model_state)
            return forward(final_params, batch, state, streams, loss.get_step(model_state), extra)

        with without_optimizations(not variant.is_optimized):
            return run_in_micro_batches(
                function, (params, batch), variant.accumulate, self._activations, specs, dims
            )

    # Choosing the memory policy

    def _choose_variant(self, params: PyTree, placed: HeldOutBatch) -> MemoryPolicy:
        options = self._context.task.options
        if not options.limits_memory and not needs_trial(options, self._mesh):
            return MemoryPolicy()
        leaves, structure = jax.tree.flatten(placed.batch)
        shapes = structure, placed.samples, *((x.shape, x.dtype) for x in leaves)
        # The policy is chosen again once the plan is final, because the budget then shrinks.
        key = self._context.planner.is_final, shapes
        if key not in self._policies:
            self._policies[key] = self._choose_policy(params, placed)
        return self._policies[key]

    def _choose_policy(self, params: PyTree, placed: HeldOutBatch) -> MemoryPolicy:
        """Searches for a policy that fits. The actual call reuses its compiled program."""
        context = self._context
        options = context.task.options

        def build(policy: MemoryPolicy) -> Compilable:
            lower = functools.partial(
                self._check_and_call, self._jitted.lower, params, placed, policy
            )
            return Compilable(lower)

        space: StepSpace = SingleStepSpace(build, self._mesh, options, MemoryPolicy())
        batch_size = math.gcd(*(x.size for x in placed.samples if x)) or 1
        if options.limits_memory:
            space = self._make_space(build, placed, batch_size)
        space.subject = self._caller
        # What has failed in training is not tried again here.
        reason = self._fallback_reason or context.plan.is_optimized.reason
        choice = find_fastest_step(space, lambda line: None, fallback_reason=reason)
        self._fallback_reason = choice.fallback_reason
        policy = choice.candidate.policy
        if policy.accumulate > 1:
            line = f"takes {batch_size} examples in {policy.accumulate} micro-batches"
            context.log(f"{self._caller} {line}")
        return policy

    def _make_space(
        self, build: Callable[[MemoryPolicy], Compilable], placed: HeldOutBatch, batch_size: int
    ) -> ForwardSpace:
        context = self._context
        # The micro-batches are no larger than those of the training step.
        min_count = batch_size / (context.micro_batch_size or batch_size)
        num_shards = count_shards(self._batch_axes, self._mesh)
        counts = list_micro_batch_counts(batch_size, num_shards, min_count)
        dims = self._placer.get_sample_dims(placed.batch)
        sample_dims = jax.tree.unflatten(jax.tree.structure(placed.batch), dims)
        remedy = (
            "Pass smaller batches or shorter samples, or shard large images over the axis 'seq'; "
            "if the devices have more memory, give it as memory=. "
            f"Here {describe_examples(placed.batch, sample_dims)}"
        )
        return ForwardSpace(
            build,
            self._mesh,
            context.task.options,
            context.budget(),
            counts,
            lambda policy: self._passes.could_use_tiles(),
            ForwardRefusal(
                f"{self._caller}:", batch_size, "that training leaves on a device", remedy
            ),
            starts_chunked=context.plan.num_chunks.value > 1,
        )
