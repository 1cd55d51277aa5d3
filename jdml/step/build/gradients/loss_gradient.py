"""Differentiates one loss, for ``jdml.jit``, the Trainer and ``make_step`` alike::

    grads = grad(loss)(weights, batch)                    # before

    for x in micro_batches(batch):                        # after
        partials += shard(grad(loss))(weights, x)
    grads = partials.sum(0)

``shard`` stands for the compiler's gradient passes, and a *partial* gradient is one device's term
of the sum over the examples. The configuration selects the kind of gradient:

- *Exact*, by default. The whole batch's gradient is traced, and its jaxpr is split into the loop.
- *Per part*, with ``loss_per_part``. Each micro-batch has a separate loss, and they are averaged.
- *Partial*, with ``partial_axes``. The last sum is left to the caller, which may compress it.
"""

import collections
import copy
import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.compiler import dumps
from jdml.compiler.analysis.graph import GraphArray
from jdml.compiler.drivers.activations import ActivationSharder, DeferredReductions
from jdml.compiler.gradient_passes.accumulation.loops import run_split_loss
from jdml.compiler.gradient_passes.accumulation.search import LossRewrite, trace_and_split
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.gradient_passes.differentiation import (
    DifferentiatedLoss,
    GradientFn,
    GradientResult,
    LossWeights,
    average_micro_batches,
)
from jdml.compiler.gradient_passes.partial_gradients.passes import (
    InputShardings,
    call_for_partial_gradients,
    call_with_deferred_reductions,
)
from jdml.compiler.stages.staged_loss import IntraStageShardings, StagedLoss
from jdml.sharding.batches.counts import split_count
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.constrain import call_in_mesh
from jdml.sharding.paths import leaves_with_paths
from jdml.step.build.gradients.batch import split_micro_batches
from jdml.step.build.gradients.config import GradientConfig
from jdml.step.build.gradients.interface import Gradient, GradientInputs, Gradients, WeightLayout
from jdml.step.build.gradients.loss_caller import LossCaller
from jdml.step.build.gradients.objective import SplitLossError

MAX_PARTIAL_METRIC_SIZE = 1024
"""Larger metrics are reduced separately, because a message holds every worker's partial sums."""


class InexactMicroBatchesError(ValueError):
    """The micro-batches that jdml has chosen would change the result."""

    def __init__(self, count: int, reason: str) -> None:
        super().__init__(
            f"Trainer: the step fits only with {count} micro-batches, which change its result, "
            f"because {reason}. Use fewer samples, or accept that with accumulate={count}, "
            "loss_per_part=True."
        )


class LossGradient(Gradient):
    """The gradient of a loss on the global batch, or on the batch of one worker.

    Args:
      config, layout: The loss, and its weights.

    Attributes:
      loss_fn: The loss. A pipeline has been given the step's shardings.
      call: Calls and checks the loss.
      specs: The spec of each leaf of the weights.
      activations: Constrains the activations, and can check the compiled step's communication.
      deferred: The reductions that wait for the end of the loop, or are left to the caller.
      split_report: How the last trace split the loss exactly, or why it could not.
      exact_gradients: The paths of the gradients that the last trace could not keep fully partial.
        They are summed exactly, wholly or in part, before any compression.
    """

    def __init__(self, config: GradientConfig, layout: WeightLayout) -> None:
        self.config = config
        self._layout = layout
        self.call = LossCaller(config, layout)
        self.specs = jax.tree.leaves(layout.specs)
        self.split_report: CutReport | None = None
        self.exact_gradients: tuple[str, ...] = ()
        self.deferred = self._choose_deferred_reductions()
        self.activations = ActivationSharder(
            config.mesh,
            config.batch_axes,
            config.rules,
            config.constrain_activations,
            deferred=self.deferred,
            is_plain=config.is_plain,
            overlaps_scans=config.overlaps_scans,
        )
        self.loss_fn: Callable[..., Any] = self.call.loss_fn
        if isinstance(config.loss_fn, StagedLoss):  # A pipeline constrains its activations itself.
            shardings = IntraStageShardings(
                layout.join(layout.specs.params, layout.specs.frozen),
                config.batch_axes,
                has_rules=config.rules is not None,
                constrains=config.constrain_activations,
                unreduced_axes=self.deferred.axes,
            )
            self.loss_fn = config.loss_fn.placed(shardings)

    def _choose_deferred_reductions(self) -> DeferredReductions:
        """Returns the mesh axes over which the backward pass does not sum the gradients yet."""
        config = self.config
        if config.partial_axes:
            axes = tuple(axis for axis in config.partial_axes if config.mesh.shape[axis] > 1)
            return DeferredReductions(axes, are_workers=True, micro_batches=config.accumulate)
        has_loop = config.accumulate > 1 or config.is_pipeline
        if has_loop and config.constrain_activations and self._layout.may_keep_partials:
            axes = InputShardings(self.specs, config.mesh, config.batch_axes).replica_axes
            return DeferredReductions(axes, micro_batches=config.accumulate)
        return DeferredReductions()

    def __call__(self, inputs: GradientInputs) -> Gradients:
        def accumulate(others: PyTree, batch: PyTree) -> GradientResult:
            weights, key, scale = others
            return self._accumulate(weights, batch, key, scale)

        others = inputs.weights, inputs.key, inputs.scale
        if not self.deferred.axes:  # Each backward pass sums its gradients over all devices.
            result = Gradients(*accumulate(others, inputs.batch))
            if not self.config.partial_axes:
                return result
            # A single worker's partial gradient is the whole gradient.
            partials = jax.tree.map(lambda gradient: gradient[None], result.gradients)
            return result.replace(gradients=partials, form="partial")
        arguments = accumulate, others, inputs.batch, self.deferred.axes, self.config.mesh
        if self.config.partial_axes:
            return self._keep_partials(*arguments)
        reduce = dumps.observe(call_with_deferred_reductions, "gradient_sum_after_loop")
        return Gradients(*reduce(*arguments))

    def _keep_partials(self, *arguments: Any) -> Gradients:
        """Runs ``call_for_partial_gradients``, and records which gradients stayed partial."""
        call = dumps.observe(call_for_partial_gradients, "gradient_partial_results")
        select = _select_small_metrics if self.config.piggybacks_metrics else lambda _: {}
        result = call(*arguments, select)
        flags = leaves_with_paths(result.is_exact)
        self.exact_gradients = tuple(path for path, is_exact in flags if is_exact)
        paths_by_scan = collections.defaultdict(set)
        if self.config.overlaps_scans:
            for path, scan in leaves_with_paths(result.scans):
                paths_by_scan[scan].add(path)
        loss, metrics, model_state = result.others
        return Gradients(
            result.partials,
            loss,
            metrics,
            model_state,
            partial_metrics=result.other_partials,
            form="partial",
            stacks=tuple(map(frozenset, paths_by_scan.values())),
        )

    def _accumulate(self, *arguments: Any) -> GradientResult:
        """Chooses how to form the micro-batches; the arguments are those of a ``GradientFn``."""
        config = self.config
        loss = DifferentiatedLoss(self.loss_fn, self._layout.join, config.loss_takes_state)
        if config.accumulate == 1 or not config.wants_whole_batch:
            return self._average(loss, config.accumulate, *arguments)
        if not isinstance(self.loss_fn, StagedLoss):
            return self._accumulate_exactly(loss, *arguments)
        # A pipeline accumulates exactly by repeating its schedule, if it can.
        if (in_rounds := self.loss_fn.in_rounds(config.accumulate)) is None:
            return self._average(loss, config.accumulate, *arguments)
        return self._average(dataclasses.replace(loss, loss_fn=in_rounds), 1, *arguments)

    def _average(
        self,
        loss: DifferentiatedLoss,
        count: int,
        weights: LossWeights,
        batch: PyTree,
        key: jax.Array,
        scale: jax.Array | None,
    ) -> GradientResult:
        """Averages a separate loss for each of ``count`` micro-batches."""
        num_parts = count
        if isinstance(loss.loss_fn, StagedLoss) and not loss.loss_fn.whole_batch:
            num_parts *= loss.loss_fn.micro_batches
        self.call.check_micro_batches(num_parts, weights, batch, key)
        sharded = loss if self.config.is_pipeline else functools.partial(self.shard, loss)
        gradient_fn = functools.partial(self.call, sharded)
        if count == 1:
            return gradient_fn(weights, batch, key, scale)
        micro_batches = split_micro_batches(self.config, batch)
        return average_micro_batches(gradient_fn, count, weights, micro_batches, key, scale)

    def shard(self, function: Any, weights: PyTree, batch: PyTree, *others: Any) -> PyTree:
        """Calls ``function(weights, batch, *others)`` with the gradient passes applied."""
        dims = resolve_sample_dims("step", batch, self.config.sample_dims)
        call = self.activations.call
        return call(function, weights, batch, *others, specs=self.specs, sample_dims=dims)

    def _accumulate_exactly(self, loss: DifferentiatedLoss, *arguments: Any) -> GradientResult:
        """Returns the whole batch's results, or does what ``config.if_inexact`` says."""
        config = self.config
        count = config.accumulate
        try:
            results = self._run_split(loss, arguments)
        except TypeError, ValueError, AssertionError:
            if config.if_inexact != "average" or self.call.accepts(*arguments[:3]):
                raise
            return self._average(loss, count, *arguments)  # It is written for a micro-batch.
        if results is not None:
            return results
        assert self.split_report is not None
        if config.if_inexact == "raise":
            raise InexactMicroBatchesError(count, self.split_report.reason)
        if config.if_inexact == "whole batch":
            return self._average(loss, 1, *arguments)
        raise SplitLossError(
            f"{config.caller}: accumulate={count} would change the result of the loss, as far as "
            f"jdml can tell, because {self.split_report.reason}. Batch normalization and ODE "
            "solvers are common causes. Leave accumulate= out, or give each micro-batch a separate "
            "loss with loss_per_part=True."
        )

    def _run_split(self, loss: DifferentiatedLoss, arguments: Sequence[Any]) -> PyTree | None:
        """Runs the whole batch's gradient as a loop; returns None if that would change a result."""
        config = self.config

        def make_gradient_fn(rewrite: LossRewrite) -> GradientFn:
            return functools.partial(self.call, dataclasses.replace(loss, rewrite=rewrite))

        def shard(
            activations: ActivationSharder, function: Any, weights: Any, batch: Any, dims: Any
        ) -> PyTree:
            return activations.call(function, weights, batch, specs=self.specs, sample_dims=dims)

        dims = resolve_sample_dims("step", arguments[1], config.sample_dims)
        traced, split = trace_and_split(make_gradient_fn, arguments, dims, config.accumulate)
        self.split_report = split.report
        if not split.report.is_exact:  # as with batch normalization, or around a custom kernel
            return None
        # `self.activations` records how much communication its last call should need. That record
        # must describe the loop's body, so the code around the loop uses a copy.
        in_loop = functools.partial(shard, self.activations)
        around_loop = functools.partial(shard, copy.copy(self.activations))
        loop = functools.partial(run_split_loss, split, traced.inputs, in_loop, around_loop)
        run = dumps.observe(loop, "gradient_accumulation")
        results = run() if config.rules is None else call_in_mesh(run, config.mesh)
        return jax.tree.map(jnp.asarray, traced.rebuild(results))


def _select_small_metrics(results: Sequence[PyTree]) -> dict[str, GraphArray]:
    """Selects the metrics to leave unreduced, from a traced ``(loss, metrics, model_state)``."""
    loss, metrics, _ = results
    selected = {}
    for name, metric in {"loss": loss, **split_count(metrics)[0]}.items():
        # In 16 bits, every partial sum would be rounded, instead of only the total.
        is_float32 = isinstance(metric, GraphArray) and metric.dtype == jnp.float32
        if is_float32 and 0 < metric.size <= MAX_PARTIAL_METRIC_SIZE:
            selected[name] = metric
    return selected
