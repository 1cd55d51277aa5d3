"""Replaces a gradient call with the compiler's gradient of its loss::

    grads = jdml_gradient[loss](params, batch)                      # before
    grads = exchange(LossGradient(passes(loss))(params, batch))     # after

The *passes* rewrite the loss, ``LossGradient`` differentiates, shards and accumulates it, and the
*exchange* sums the gradients through the codec. All are those of the Trainer's step. This module
converts between their arguments and the flat operands of the call. In float16, ``ScaledGradient``
takes the place of the Trainer's stored loss scale.

The call's shared operands, such as random keys, pass as the model state of the Trainer's signature,
and the loss's auxiliary results return in its place.

With ``workers=``, each worker runs the step by itself, on the axis ``data`` (``WORKERS``). With
``loss_per_part=True``, each micro-batch is a *part* that has a separate loss (``LossInParts``).
"""

import dataclasses
import functools
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import Precision, PyTree
from jdml.aggregate import mean_gradients
from jdml.communicate.uncompressed import is_selected
from jdml.communicate.wire import OneMessage, Stacks
from jdml.compiler.drivers.loss import apply_all_passes
from jdml.compiler.gradient_passes.accumulation.planner import round_up_to_divisor
from jdml.compiler.gradient_passes.differentiation import LossWeights
from jdml.compiler.gradient_passes.frozen import FrozenSplit
from jdml.compiler.passes import StepSettings, run_step_passes
from jdml.compiler.step_passes.overlap.barriers import OverlapSettings
from jdml.compiler.step_plan import StepPlan
from jdml.compiler.task import PureLoss
from jdml.custom_step.gradient_call import TracedLoss
from jdml.custom_step.loss_parts import LossInParts, PipelinedPartLoss
from jdml.custom_step.pipelines import make_callable_in_stages
from jdml.custom_step.tasks import Arrays, SiteTask, as_pure_loss, group_operands
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.mesh import WORKERS
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.build.gradients.batch import constrain_on, shard_divisible_leaves
from jdml.step.build.gradients.config import GradientConfig, get_step_axes
from jdml.step.build.gradients.interface import Gradient, GradientInputs, WeightLayout
from jdml.step.build.gradients.loss_gradient import LossGradient
from jdml.step.build.gradients.scaled import ScaledGradient
from jdml.step.build.workers.chain import WorkerChain
from jdml.step.build.workers.region import WorkerRegion
from jdml.step.layout.losses import get_gradient_settings
from jdml.step.layout.zero import choose_zero_specs
from jdml.tracing.scopes import UPDATE_SCOPE

Gradients = dict[int, jax.Array]
"""The gradients that the step uses, by the position of their parameter."""


class PlannedGradient:
    """The gradient of one loss, according to its plan.

    Args:
      task, plan: The loss and its plan. With workers, the plan's mesh is that of one worker.
      mesh: The mesh of the whole step.
      overlaps_scans: Whether a scanned layer's gradients are sent during the next layer.

    Attributes:
      uses_codec: Whether the gradients are summed over ``data`` through ``codec=``.
      may_keep_partials: Whether a loop over micro-batches may keep the gradients unreduced.
      loss_gradient: The gradient of the rewritten loss, which reports on its last trace.
    """

    def __init__(
        self, task: SiteTask, plan: StepPlan, mesh: Mesh, overlaps_scans: bool = False
    ) -> None:
        if plan.stages.value is not None:  # With workers, it was planned on the mesh of one.
            pipeline = dataclasses.replace(plan.stages.value, mesh=mesh)
            plan = dataclasses.replace(
                plan, stages=dataclasses.replace(plan.stages, value=pipeline)
            )
        self.task = task
        self.plan = plan
        self.overlaps_scans = overlaps_scans
        self._mesh = mesh
        options = task.options
        _, self._batch_axes = get_step_axes(mesh, bool(options.workers))
        num_shards = count_shards(self._batch_axes, mesh)
        # XLA pads a batch that the devices do not divide, and then sums its gradient itself.
        is_sharded = task.batch_size % num_shards == 0
        device_batch_size = task.batch_size // num_shards if is_sharded else task.batch_size
        self._num_micro_batches = plan.accumulate.value
        if not options.loss_per_part:  # With it, another number would change the result.
            self._num_micro_batches = round_up_to_divisor(plan.accumulate.value, device_batch_size)
        has_replicas = mesh.shape.get(WORKERS, 1) > 1  # the axis `data`, with or without workers
        self.uses_codec = options.codec is not None and has_replicas and is_sharded
        # A device's unreduced (*partial*) gradient has the full size, which would defeat zero=2.
        self.may_keep_partials = is_sharded and options.zero < 2
        all_params = range(task.site.loss.num_params)
        self.loss_gradient = self._make_loss_gradient(task.loss, all_params, task.model_state)

    @property
    def uncompressed(self) -> dict[int, str]:
        """The paths of the weights that the user has exempted from the codec, by position."""
        selector = self.task.options.uncompressed
        paths = enumerate(self.task.site.loss.paths)
        return {position: path for position, path in paths if is_selected(selector, path)}

    @property
    def share_summed_before_codec(self) -> float:
        """The fraction of the parameters whose gradients the last trace summed before the codec."""
        sizes = [param.size for param in self.task.params[: self.task.site.loss.num_params]]
        exact_size = sum(sizes[int(position)] for position in self.loss_gradient.exact_gradients)
        return exact_size / max(sum(sizes), 1)

    def __call__(
        self, *operands: Any, loss: TracedLoss, used: Collection[int], overlaps: bool
    ) -> Arrays:
        """Returns the results of the gradient call, ``[*grads, loss, *aux]``.

        Args:
          *operands: The operands of the call.
          loss: The task's loss, traced on the mesh.
          used: The positions of the gradients that the step reads. The others become zeros.
          overlaps: Whether barriers move the all-reduces into the backward pass.
        """
        compute: Callable[..., Any] = functools.partial(self._compute_reduced, loss, used)
        if overlaps or self.overlaps_scans:
            has_fsdp = self._mesh.shape.get("fsdp", 1) > 1
            overlap = OverlapSettings(self.uses_codec, delays_small_gradients=has_fsdp)
            step_settings = StepSettings(
                overlaps_scans=self.overlaps_scans, overlap=overlap if overlaps else None
            )
            compute = run_step_passes(compute, step_settings)
        gradients, outputs = compute(*group_operands(self.task.site, operands))
        results = []
        for position, param in enumerate(operands[: loss.num_params]):
            results.append(gradients[position] if position in used else jnp.zeros_like(param))
        return [*results, *outputs]

    def _choose_gradient(self, loss: TracedLoss, used: Collection[int], state: PyTree) -> Gradient:
        """Returns the kind of gradient that the options ask for."""
        options = self.task.options
        rewritten = self._rewrite(loss, options.precision)
        self.loss_gradient = self._make_loss_gradient(rewritten, used, state)
        if options.precision != "float16":
            return self.loss_gradient
        # `ScaledGradient` repeats the gradient in bfloat16 if no loss scale suits float16.
        fallback = self._make_loss_gradient(self._rewrite(loss, "bfloat16"), used, state)
        return ScaledGradient(self.loss_gradient, fallback, WORKERS if options.workers else None)

    def _rewrite(self, loss: TracedLoss, precision: Precision | None) -> PureLoss:
        """Returns the loss with the Trainer's signature, after the loss passes."""
        pure = self._as_pure_loss(loss)
        return apply_all_passes(pure, loss.jaxpr, self.task, self.plan, self._mesh, precision)

    def _as_pure_loss(self, loss: TracedLoss) -> PureLoss:
        part = loss.part if isinstance(loss, LossInParts) else None
        if self.plan.stages.value is None:
            return part or as_pure_loss(self.task.site, loss.evaluate)
        if isinstance(part, PipelinedPartLoss):
            return functools.partial(part.run_part, make_callable_in_stages(part.loss, self._mesh))
        return as_pure_loss(self.task.site, make_callable_in_stages(loss, self._mesh))

    def _make_loss_gradient(
        self, loss: PureLoss, used: Collection[int], state: PyTree
    ) -> LossGradient:
        task = self.task
        config = GradientConfig(
            **get_gradient_settings(task, self.plan),
            loss_fn=loss,
            loss_takes_state=True,
            given_mesh=self._mesh,
            batch_axes=self._batch_axes,
            overlaps_scans=self.overlaps_scans,
            accumulate=self._num_micro_batches,
            if_inexact="whole batch",
            partial_axes=(WORKERS,) if self.uses_codec else (),
        )
        split = self._split_weights(used)
        weight_specs = self.plan.specs.value
        state_specs = jax.tree.map(lambda _: P(), state)
        specs = LossWeights(split.trained(weight_specs), split.frozen(weight_specs), state_specs)
        layout = WeightLayout(specs, split.join, self.may_keep_partials)
        return LossGradient(config, layout)

    def _split_weights(self, used: Collection[int]) -> FrozenSplit:
        """Treats the weights whose gradients the step does not read as frozen."""
        weights = self.task.params
        is_frozen = tuple(position not in used for position in range(len(weights)))
        return FrozenSplit(jax.tree.structure(weights), is_frozen)

    def _compute_reduced(
        self,
        loss: TracedLoss,
        used: Collection[int],
        weights: Arrays,
        shared: Arrays,
        batch: Arrays,
    ) -> tuple[Gradients, Arrays]:
        """Returns the whole batch's gradients, sharded like their weights, and ``[loss, *aux]``."""
        split = self._split_weights(used)
        part = loss.part if isinstance(loss, LossInParts) else None
        state = part.make_state(weights, shared) if part else shared
        arrays = LossWeights(split.trained(weights), split.frozen(weights), state)
        gradient = self._choose_gradient(loss, used, state)
        batch = shard_divisible_leaves(gradient.config, batch)
        # The loss finds its keys among the shared arrays, but a pipeline always takes one.
        key = None if self.plan.stages.value is None else jax.random.key(0)
        result = gradient(GradientInputs(arrays, batch, key))
        gradients = {position: result.gradients[position] for position in sorted(used)}
        if part:
            outputs = part.get_outputs(result.loss, result.metrics, result.model_state)
        else:
            outputs = [result.loss, *result.model_state]
        if self.uses_codec:
            gradients = self._exchange(gradients, result.loss, result.stacks)
        gradients = self._constrain_like_weights(gradients)
        if self.uses_codec or self.task.options.workers:  # Their exchange has the scope below.
            return gradients, outputs
        # `with_barriers` finds the gradients as the inputs of this scope. XLA removes the copies.
        with jax.named_scope(UPDATE_SCOPE):
            return jax.tree.map(jnp.copy, gradients), outputs

    def _exchange(self, partials: Gradients, loss: jax.Array, stacks: Stacks) -> Gradients:
        """Sums the partial gradients over ``data``, compressed by ``mean_gradients``.

        The codec gets each gradient's spec, so that it encodes shards where they are. ``stacks``
        lists the gradients of scanned layers, which are sent layer by layer.
        """
        if not partials:
            return {}
        exempt = [f"^{position}$" for position in self.uncompressed if position in partials]
        method = mean_gradients(WORKERS, self.task.options.codec, uncompressed=exempt or None)
        wire_specs = []
        per_worker = {}
        for position, partial in partials.items():
            spec = remove_spec_axes(self.plan.specs.value[position], frozenset({WORKERS}))
            wire_specs.append((str(position), spec))
            partial = constrain_on(self._mesh, partial, P(WORKERS, *spec))
            per_worker[position] = partial * self._mesh.shape[WORKERS]  # Their mean is the sum.
        region = WorkerRegion(self._mesh, WORKERS)
        chain = WorkerChain(method, region, tuple(wire_specs), OneMessage())
        # A random codec needs a key that all devices share, that changes in each step, and that a
        # resumed run reproduces. The bits of the loss provide one without any state.
        seed = jax.lax.bitcast_convert_type(loss.astype(jnp.float32), jnp.uint32)
        key = jax.random.key(seed)
        return chain.average_gradients(per_worker, key, stacks)

    def _constrain_like_weights(self, gradients: Gradients) -> Gradients:
        """Shards each gradient like its weight, and under ``zero=2`` also over the batch's axes."""
        specs = {position: self.plan.specs.value[position] for position in gradients}
        mesh = self.plan.mesh.value
        axes = [axis for axis in self._batch_axes if mesh.shape[axis] > 1]
        specs = choose_zero_specs(self.task.options.zero, gradients, specs, mesh, axes).gradients
        return jax.tree.map(functools.partial(constrain_on, self._mesh), gradients, specs)
