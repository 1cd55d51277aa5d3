"""Compiles a forward-only function of the model, for evaluation and prediction.

The function gets the same treatment as the training step: mixed precision, fused attention and
sharding constraints on activations. ``compile_step`` searches for a ``MemoryPolicy`` (micro-batches
and chunks) with which it fits in the memory that training leaves free. If the program fails with
jdml's XLA options and kernels, it *falls back* to one without them.
"""

import dataclasses
import functools
import math
import operator
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import jax
from jax.sharding import PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.drivers.activations import ActivationSharder
from jdml.compiler.drivers.forward import (
    ForwardPasses,
    list_micro_batch_counts,
    run_in_micro_batches,
)
from jdml.compiler.drivers.loss import get_option_settings
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.planning.loop.forward import ForwardRefusal
from jdml.compiler.planning.loop.single import needs_trial
from jdml.compiler.step_plan import MemoryPolicy
from jdml.compiler.task import LossTask
from jdml.runtime.optimizing import without_optimizations
from jdml.sharding.batches.samples import describe_examples
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.compile import CompiledProgram, compile_step
from jdml.step.options import CompileOptions
from jdml.step.roles import ForwardRoles
from jdml.train.batch_program import BatchProgram
from jdml.train.held_out import HeldOutBatch
from jdml.trainer.inference.context import ForwardContext
from jdml.trainer.inference.streams import RandomStreams

_get_shape_and_dtype = operator.attrgetter("shape", "dtype")


@dataclasses.dataclass(frozen=True, eq=False)
class _ForwardStep:
    """A forward program for the shapes of one batch, in the form that ``compile_step`` takes."""

    lower_with: Callable[[MemoryPolicy], jax.stages.Lowered]
    policy: MemoryPolicy = MemoryPolicy()  # noqa: RUF009
    xla_options: None = None

    def with_policy(self, policy: MemoryPolicy) -> _ForwardStep:
        return dataclasses.replace(self, policy=policy)

    def lower(self) -> jax.stages.Lowered:
        return self.lower_with(self.policy)

    def get_split_report(self, task: LossTask) -> CutReport | None:
        return None


class ForwardProgram(BatchProgram):
    """A program that runs a function of the model on a series of batches.

    The function maps ``(params, batch, model_state, streams, step, *extra)`` to ``(outputs,
    streams)``, where ``streams`` are the model's RNG keys and counters. It gets the moving average
    of the weights if there is one.

    The base class places the batches and jits ``_trace_batch``. Its ``params`` are ``((weights,
    streams), *extra)`` here, and its static argument ``variant`` is a ``MemoryPolicy``, chosen per
    batch shape: ``accumulate`` is the number of micro-batches, and ``num_chunks`` that of chunks.

    Attributes:
      streams: The model's random streams after the last batch.
    """

    streams: RandomStreams
    _converts_batches = False  # `context.read` has done that.

    def __init__(
        self, caller: str, forward: Callable[..., Any], context: ForwardContext, sample_dims: PyTree
    ) -> None:
        options = context.task.options
        host_batch = options.host_batch
        rules = None if options.rules is None else options.rules.with_fsdp_codec(None)
        mesh = context.plan.mesh.value
        settings = get_option_settings(options)
        may_store_scores = context.plan.may_store_scores
        self._passes = ForwardPasses(settings, context.plan.attention.value, mesh, may_store_scores)
        super().__init__(caller, forward, mesh, rules, context.batch_axes, host_batch, sample_dims)
        self._caller, self._context = caller, context
        # The cache logs each message only once.
        self._log_message = functools.cache(lambda line: context.log(f"{caller}: {line}"))
        self._policies: dict[Hashable, MemoryPolicy] = {}
        self._fallback_reason = ""
        constrains = options.constrain_activations
        self._activations = ActivationSharder(
            mesh, self._batch_axes, rules, constrains, quantizes=False
        )

    def run(
        self, params: PyTree, batches: Iterable[PyTree]
    ) -> Iterator[tuple[PyTree, HeldOutBatch]]:
        (weights, self.streams), *extra = params
        return super().run((weights, *extra), batches)

    def _run_batch(self, params: PyTree, placed: HeldOutBatch) -> PyTree:
        weights, *extra = params
        arrays = (weights, self.streams), *extra
        key = self._get_key(placed)

        def run(step: _ForwardStep) -> PyTree:
            self._policies[key] = step.policy
            return self._run_variant(arrays, placed, step.policy)

        policy = MemoryPolicy() if key is None else self._policies.get(key)
        if policy is not None:
            results, self.streams = self._run_variant(arrays, placed, policy)
            return results
        compiled = self._compile(arrays, placed)  # It holds the weights, so it is not kept.
        results, self.streams = compiled.call_first(run)  # Falls back if the program fails to load.
        self._fallback_reason = compiled.fallback_reason
        return results

    # Tracing

    def _trace_batch(
        self, params: PyTree, batch: PyTree, specs: Sequence[PartitionSpec], variant: Any
    ) -> PyTree:
        context, dims = self._context, self._placer.get_sample_dims(batch)
        forward: Callable[..., Any] = self._passes.apply(self._function, variant)

        def function(arrays: PyTree, batch: PyTree) -> PyTree:
            (weights, streams), *extra = arrays
            trained, model_state = weights.unflatten()
            loss = context.task.model_loss
            final_params, state = loss.evaluation_weights(trained, model_state)
            return forward(final_params, batch, state, streams, loss.get_step(model_state), *extra)

        with without_optimizations(not variant.is_optimized):
            return run_in_micro_batches(
                function, (params, batch), variant.accumulate, self._activations, specs, dims
            )

    # Choosing the memory policy

    def _get_key(self, placed: HeldOutBatch) -> Hashable:
        """Returns what the policy for a batch depends on, or None if there is nothing to choose."""
        options = self._context.task.options
        # Without a memory limit, the only choice left is whether to fall back.
        if not options.limits_memory and not needs_trial(options, self._mesh):
            return None
        leaves, structure = jax.tree.flatten(placed.batch)
        shapes = structure, placed.samples, *map(_get_shape_and_dtype, leaves)
        # The policy is chosen again once the plan is final, because the budget then shrinks.
        return self._context.planner.is_final, shapes

    def _choose_variant(self, params: PyTree, placed: HeldOutBatch) -> MemoryPolicy:
        key = self._get_key(placed)
        if key is None:
            return MemoryPolicy()
        if key not in self._policies:
            self._policies[key] = self._compile(params, placed).step.policy
        return self._policies[key]

    def _compile(self, params: PyTree, placed: HeldOutBatch) -> CompiledProgram[_ForwardStep]:
        """Searches for a policy that fits. The actual call reuses its compiled program."""
        context = self._context
        given = context.task.options
        batch_size = math.gcd(*(x.size for x in placed.samples if x)) or 1
        lower = functools.partial(self._check_and_call, self._jitted.lower, params, placed)
        options = CompileOptions(
            given,
            context.budget() if given.limits_memory else None,
            # What has failed in training is not tried again here.
            fallback_reason=self._fallback_reason or context.plan.is_optimized.reason,
        )
        roles = self._declare_roles(placed, batch_size)
        compiled = compile_step(_ForwardStep(lower), roles, options)
        self._fallback_reason = compiled.fallback_reason
        if (count := compiled.step.policy.accumulate) > 1:
            context.log(f"{self._caller} takes {batch_size} examples in {count} micro-batches")
        return compiled

    def _declare_roles(self, placed: HeldOutBatch, batch_size: int) -> ForwardRoles:
        """Tells ``compile_step`` how the program may save memory, and what to say if it cannot."""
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
        whose_memory = "that training leaves on a device"
        return ForwardRoles(
            mesh=context.plan.mesh,
            subject=self._caller,
            micro_batch_counts=counts,
            could_use_tiles=lambda step: self._passes.could_use_tiles(),
            refusal=ForwardRefusal(f"{self._caller}:", batch_size, whose_memory, remedy),
            starts_chunked=context.plan.num_chunks.value > 1,
        )
