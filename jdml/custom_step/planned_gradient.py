"""Replaces a gradient call with the compiler's gradient of its loss::

    grads = jdml_gradient[loss](params, batch)                   # before
    grads = exchange(stage(grad(passes(loss))))(params, batch)   # after

The *passes* rewrite the loss, the *gradient stage* shards and accumulates its gradient, and the
*exchange* sums that through the codec. All are those of the Trainer's step. This module converts
between their arguments and the flat operands of the call.

A *gradient call* is the equation in which ``jdml.value_and_grad`` records its loss. Its operands
are the weights, the batch, and *shared* arrays that are neither, such as random keys.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.aggregate import mean_gradients
from jdml.communicate.uncompressed import is_selected
from jdml.communicate.wire import OneMessage
from jdml.compiler.drivers.gradient_stage import GradientStage, round_up_to_divisor
from jdml.compiler.drivers.loss import (
    add_kernel_settings,
    add_training_settings,
    get_option_settings,
)
from jdml.compiler.gradient_passes.accumulation.search import LossRewrite
from jdml.compiler.loss_passes.ragged_dot.group import find_ragged_dots
from jdml.compiler.passes import StepSettings, run_loss_passes, run_step_passes
from jdml.compiler.step_passes.overlap.barriers import OverlapSettings
from jdml.compiler.step_plan import StepPlan
from jdml.compiler.task import PureLoss
from jdml.custom_step.gradient_call import TracedLoss
from jdml.custom_step.specs import get_batch_spec
from jdml.custom_step.tasks import Arrays, SiteTask, as_pure_loss, group_operands
from jdml.sharding.constrain import manual_axes, remove_spec_axes
from jdml.sharding.mesh import WORKERS
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.workers.chain import WorkerChain
from jdml.step.workers.region import WorkerRegion
from jdml.tracing.scopes import UPDATE_SCOPE
from jdml.train.step.assembly import get_step_axes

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
      stage: Applies the passes after differentiation, and reports on their last trace.
    """

    def __init__(
        self, task: SiteTask, plan: StepPlan, mesh: Mesh, overlaps_scans: bool = False
    ) -> None:
        self.task = task
        self.plan = plan
        self.overlaps_scans = overlaps_scans
        self._mesh = mesh
        options = task.options
        _, batch_axes = get_step_axes(mesh, bool(options.workers))
        num_shards = count_shards(batch_axes, mesh)
        # A batch that the devices cannot share is replicated, so its gradient needs no all-reduce.
        is_sharded = task.batch_size % num_shards == 0
        device_batch_size = task.batch_size // num_shards if is_sharded else task.batch_size
        num_micro_batches = round_up_to_divisor(plan.accumulate.value, device_batch_size)
        has_replicas = mesh.shape.get(WORKERS, 1) > 1  # the axis `data`, with or without workers
        self.uses_codec = options.codec is not None and has_replicas and is_sharded
        shared_specs = [P()] * len(task.model_state)
        self.stage = GradientStage(
            mesh,
            batch_axes,
            [*plan.specs.value, *shared_specs],
            options.rules,
            num_micro_batches=num_micro_batches,
            partial_axes=(WORKERS,) if self.uses_codec else (),
            reduces_after_loop=num_micro_batches > 1 and is_sharded,
            num_side_inputs=len(shared_specs),
            overlaps_scans=overlaps_scans,
        )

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
        exact_size = sum(sizes[int(position)] for position in self.stage.exact_gradients)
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
        task = self.task
        settings = get_option_settings(task.options)
        settings = add_kernel_settings(settings, self.plan.attention.value, self._mesh)
        # With nothing to replace, these two passes would only trace the loss again.
        if not any(find_ragged_dots(loss.jaxpr)):
            settings = dataclasses.replace(settings, groups_matmuls=False)
        if not self.plan.attention.value.report.replaced:
            settings = dataclasses.replace(settings, min_attention_length=None)
        settings = add_training_settings(settings, task, self.plan)
        function = run_loss_passes(as_pure_loss(task.site, loss), settings)
        compute: Callable[..., Any] = functools.partial(self._compute_reduced, function, used)
        if overlaps or self.overlaps_scans:
            has_fsdp = self._mesh.shape.get("fsdp", 1) > 1
            overlap = OverlapSettings(self.uses_codec, delays_small_gradients=has_fsdp)
            step_settings = StepSettings(
                overlaps_scans=self.overlaps_scans, overlap=overlap if overlaps else None
            )
            compute = run_step_passes(compute, step_settings)
        gradients, outputs = compute(*group_operands(task.site, operands))
        results = []
        for position, param in enumerate(operands[: loss.num_params]):
            results.append(gradients[position] if position in used else jnp.zeros_like(param))
        return [*results, *outputs]

    def _compute_reduced(
        self, loss: PureLoss, used: Collection[int], weights: Arrays, shared: Arrays, batch: Arrays
    ) -> tuple[Gradients, Arrays]:
        """Returns the whole batch's gradients, sharded like their weights, and ``[loss, *aux]``."""
        batch = list(map(self._constrain_examples, batch, self.task.sample_dims))
        compute = functools.partial(self._compute_sharded, loss, used)
        if self.uses_codec:
            result = self.stage.keep_partials(compute, (weights, shared), batch)
            (outputs,) = result.others
            gradients = self._exchange(result.partials, loss=outputs[0])
            return self._constrain_like_weights(gradients), outputs
        gradients, outputs = self.stage.reduce(compute, (weights, shared), batch)
        gradients = self._constrain_like_weights(gradients)
        if self.task.options.workers:  # Their methods exchange the gradients later.
            return gradients, outputs
        # `with_barriers` finds the gradients as the inputs of this scope. XLA removes the copies.
        with jax.named_scope(UPDATE_SCOPE):
            return jax.tree.map(jnp.copy, gradients), outputs

    def _compute_sharded(
        self, loss: PureLoss, used: Collection[int], arrays: tuple[Arrays, Arrays], batch: Arrays
    ) -> tuple[Gradients, Arrays]:
        """Differentiates the loss, in micro-batches unless they would change the result."""
        differentiate = functools.partial(
            _differentiate, loss, self.task.site.loss.num_params, used
        )
        sample_dims = self.task.sample_dims
        results = None
        if self.stage.num_micro_batches > 1:
            results = self.stage.accumulate(
                lambda rewrite: functools.partial(differentiate, rewrite=rewrite),
                (arrays, batch),
                sample_dims,
            )
        if results is None:
            results = self.stage.shard(differentiate, arrays, batch, sample_dims)
        # An evaluated jaxpr returns its constants as Python numbers.
        return jax.tree.map(jnp.asarray, results)

    def _exchange(self, partials: Gradients, loss: jax.Array) -> Gradients:
        """Sums the partial gradients over ``data``, with ``mean_gradients`` as the whole chain."""
        if not partials:
            return {}
        exempt = [f"^{position}$" for position in self.uncompressed if position in partials]
        method = mean_gradients(WORKERS, self.task.options.codec, uncompressed=exempt or None)
        wire_specs = []
        per_worker = {}
        for position, partial in partials.items():
            spec = remove_spec_axes(self.stage.specs[position], frozenset({WORKERS}))
            wire_specs.append((str(position), spec))
            partial = self._constrain(partial, P(WORKERS, *spec))
            per_worker[position] = partial * self._mesh.shape[WORKERS]  # Their mean is the sum.
        region = WorkerRegion(self._mesh, WORKERS)
        chain = WorkerChain(
            in_backward=None,
            after_backward=method,
            region=region,
            wire_specs=tuple(wire_specs),
            one_message=OneMessage(),
        )
        # A random codec needs a key that all devices share, that changes in each step, and that a
        # resumed run reproduces. The bits of the loss provide one without any state.
        seed = jax.lax.bitcast_convert_type(loss.astype(jnp.float32), jnp.uint32)
        key = jax.random.key(seed)
        return chain.average_gradients(per_worker, key, self.stage.stacked_gradients)

    def _constrain_examples(self, array: jax.Array, dim: int) -> jax.Array:
        return self._constrain(array, get_batch_spec(array.shape, dim, self.plan.mesh.value))

    def _constrain_like_weights(self, gradients: Gradients) -> Gradients:
        specs = {position: self.stage.specs[position] for position in gradients}
        return jax.tree.map(self._constrain, gradients, specs)

    def _constrain(self, array: jax.Array, spec: P) -> jax.Array:
        """Constrains an array, also inside the workers' ``shard_map``, which takes a bare spec."""
        manual = manual_axes()
        if not manual:
            return jax.lax.with_sharding_constraint(array, NamedSharding(self._mesh, spec))
        if manual.issuperset(self._mesh.axis_names):
            return array
        return jax.lax.with_sharding_constraint(array, remove_spec_axes(spec, manual))


def _differentiate(
    loss: PureLoss,
    num_params: int,
    used: Collection[int],
    arrays: tuple[Arrays, Arrays],
    batch: Arrays,
    rewrite: LossRewrite = lambda function: function,
) -> tuple[Gradients, Arrays]:
    """Returns the used gradients and ``[loss, *aux]``. The compiler removes the unused ones."""
    weights, shared = arrays
    params = weights[:num_params]
    frozen = weights[num_params:]
    no_key: Any = None  # The loss finds its keys among the shared arrays.
    rewritten = rewrite(lambda arrays, batch: loss(arrays[0], arrays[1], batch, no_key))

    def loss_of_params(params: Sequence[Any]) -> tuple[jax.Array, Arrays]:
        value, (_, aux) = rewritten(([*params, *frozen], shared), batch)
        return value, [value, *aux]

    gradients, outputs = jax.grad(loss_of_params, has_aux=True)(params)
    return {position: gradients[position] for position in sorted(used)}, outputs
