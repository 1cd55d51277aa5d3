"""Builds the function that replaces a gradient call, from the plan of its loss::

    grads = jdml_gradient[loss](params, batch)             # before

    for x in micro_batches(batch):                         # after
        partials += grad(remat(fuse_attention(loss)))(params, x)
    grads = all_reduce(partials, codec)

These are the passes of the Trainer's step, in the same order. The results are those of the whole
batch, up to rounding, ``precision`` and ``codec``. A loss that cannot be split exactly runs on the
whole batch.
"""

import functools
import itertools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.communicate import Wire
from jdml.communicate.exchange import exchange_used
from jdml.communicate.uncompressed import is_selected
from jdml.communicate.wire import OneMessage
from jdml.compiler.passes import apply_forward_rewrites, apply_memory_rewrites
from jdml.compiler.task import PureLoss
from jdml.custom_step.gradient_call import TracedLoss
from jdml.custom_step.options import JitOptions
from jdml.custom_step.specs import get_batch_spec
from jdml.custom_step.tasks import Arrays, SiteTask, as_pure_loss, group_operands
from jdml.partition.accumulation.search import LossRewrite, trace_and_split
from jdml.partition.accumulation.split import CutReport
from jdml.plan.step_plan import StepPlan
from jdml.sharding.auto.step import UPDATE_SCOPE, ActivationPass, DeferredReductions
from jdml.sharding.constrain import manual_axes, remove_spec_axes
from jdml.sharding.divisibility import count_shards
from jdml.sharding.partial_gradients.passes import (
    StepLayout,
    call_for_partial_gradients,
    call_with_deferred_reductions,
)
from jdml.train.state import WorkerRegion
from jdml.train.step.assembly import WORKERS, get_step_axes
from jdml.train.step.loss.exact_accumulation import run_split_gradients

GradientsAndOutputs = tuple[Arrays, Arrays]


class ShardedGradient:
    """The planned gradient of one loss.

    Args:
      task, plan: The loss and its plan. With workers, the plan's mesh is that of one worker.
      mesh: The mesh of the whole step.
      options: The step's options.

    Attributes:
      num_micro_batches: The plan's number, or the next one that divides this loss's batch.
      activations: Constrains the activations, and can check the compiled step's traffic.
      split_report: How the last trace split the loss into micro-batches, if it tried to.
      exact_share: The fraction of the gradients' elements that the last trace reduced without the
        codec, wholly or in part.
    """

    def __init__(self, task: SiteTask, plan: StepPlan, mesh: Mesh, options: JitOptions) -> None:
        self.task, self.plan, self._mesh, self._options = task, plan, mesh, options
        self._specs = [*plan.specs.value, *[P()] * len(task.model_state)]
        batch_axes = get_step_axes(mesh, bool(options.workers))[1]
        per_device, remainder = divmod(task.batch_size, count_shards(batch_axes, mesh))
        size = task.batch_size if remainder else per_device
        self.num_micro_batches = count = next(
            (n for n in range(plan.accumulate.value, size) if size % n == 0), size
        )
        self.split_report: CutReport | None = None
        self.exact_share = 0.0
        # A batch that the devices cannot share is replicated, so its gradient needs no all-reduce.
        if options.codec is not None and mesh.shape.get(WORKERS, 1) > 1 and not remainder:
            self._deferred = DeferredReductions((WORKERS,), are_workers=True, micro_batches=count)
        elif count > 1 and not remainder:
            axes = StepLayout(self._specs, mesh, batch_axes).replica_axes
            self._deferred = DeferredReductions(axes, micro_batches=count)
        else:
            self._deferred = DeferredReductions()
        self.activations = ActivationPass(mesh, batch_axes, options.rules, deferred=self._deferred)

    @property
    def uses_codec(self) -> bool:
        """Whether the gradients are summed through the codec."""
        return self._deferred.are_workers

    @property
    def uncompressed(self) -> dict[int, str]:
        """The paths of the weights that the user has exempted from the codec, by position."""
        paths = enumerate(self.task.site.loss.paths)
        return {i: path for i, path in paths if is_selected(self._options.uncompressed, path)}

    def __call__(self, loss: TracedLoss, *operands: Any) -> Arrays:
        """Returns ``[*grads, loss, *aux]``. ``loss`` is the task's loss, traced on the mesh."""
        task, plan, mesh, axes = self.task, self.plan, self._mesh, self._deferred.axes
        weights, shared, batch = group_operands(task.site, operands)
        batch = [
            constrain_to_spec(x, get_batch_spec(x.shape, dim, plan.mesh.value), mesh)
            for x, dim in zip(batch, task.sample_dims, strict=True)
        ]
        rewritten = apply_forward_rewrites(
            as_pure_loss(task.site, loss), self._options.precision, plan.attention.value, mesh
        )
        function = functools.partial(self._accumulate, apply_memory_rewrites(rewritten, plan))
        if self.uses_codec:
            result = call_for_partial_gradients(function, (weights, shared), batch, axes, mesh)
            (outputs,), sizes = result.others, [x.size for x in result.partials]
            self.exact_share = sum(itertools.compress(sizes, result.is_exact)) / sum(sizes)
            grads = self._all_reduce(result.partials, outputs[0])
        elif axes:
            grads, outputs = call_with_deferred_reductions(
                function, (weights, shared), batch, axes, mesh
            )
        else:
            grads, outputs = function((weights, shared), batch)
        pairs = zip(grads, self._specs, strict=False)
        return [*(constrain_to_spec(x, spec, mesh) for x, spec in pairs), *outputs]

    def _accumulate(
        self, loss: PureLoss, arrays: tuple[Arrays, Arrays], batch: Arrays
    ) -> GradientsAndOutputs:
        """Differentiates the loss with constrained activations, in micro-batches if possible."""
        gradients = functools.partial(_differentiate, loss, self.task.site.loss.num_params)
        dims, count = self.task.sample_dims, self.num_micro_batches
        if count > 1:
            traced, split = trace_and_split(
                lambda rewrite: functools.partial(gradients, rewrite=rewrite),
                (arrays, batch),
                dims,
                count,
            )
            self.split_report = split.report
            if split.report.is_exact:
                results = run_split_gradients(split, traced.inputs, self.activations, self._specs)
                return jax.tree.map(jnp.asarray, traced.rebuild(results))
        results = self.activations.call(
            gradients, arrays, batch, specs=self._specs, sample_dims=dims
        )
        return jax.tree.map(jnp.asarray, results)

    def _all_reduce(self, partials: Arrays, loss: jax.Array) -> Arrays:
        """Sums the partial gradients over ``data`` through the codec, shard by shard."""
        mesh = self._mesh
        specs = [remove_spec_axes(x, frozenset({WORKERS})) for x in self._specs[: len(partials)]]
        other_axes = tuple(axis for axis in mesh.axis_names if axis != WORKERS)
        spec_table = tuple((str(i), spec) for i, spec in enumerate(specs))
        codec, exact = self._options.codec, set(map(str, self.uncompressed))

        def exchange(partials: Arrays, key: jax.Array) -> Arrays:
            wire = Wire(key, other_axes, spec_table, one_message=OneMessage())
            scaled = [x * mesh.shape[WORKERS] for x in partials]  # Their mean is the sum.
            return exchange_used(scaled, (), WORKERS, codec, None, wire, exact)[0]

        # A random codec needs a key that all devices share, that changes in each step, and that a
        # resumed run reproduces. The bits of the loss provide one without any state.
        key = jax.random.key(jax.lax.bitcast_convert_type(loss.astype(jnp.float32), jnp.uint32))
        pairs = zip(partials, specs, strict=True)
        partials = [constrain_to_spec(x, P(WORKERS, *spec), mesh) for x, spec in pairs]
        with jax.named_scope(UPDATE_SCOPE):
            return WorkerRegion(mesh, WORKERS).run(
                exchange, (partials, key), ([True] * len(specs), False), [False] * len(specs)
            )


def constrain_to_spec(x: jax.Array, spec: P, mesh: Mesh) -> jax.Array:
    """Constrains an array, also inside the workers' ``shard_map``, which takes a bare spec."""
    if not (manual := manual_axes()):
        return jax.lax.with_sharding_constraint(x, NamedSharding(mesh, spec))
    if manual.issuperset(mesh.axis_names):
        return x
    return jax.lax.with_sharding_constraint(x, remove_spec_axes(spec, manual))


def _differentiate(
    loss: PureLoss,
    num_params: int,
    arrays: tuple[Arrays, Arrays],
    batch: Arrays,
    rewrite: LossRewrite = lambda function: function,
) -> GradientsAndOutputs:
    weights, shared = arrays
    no_key: Any = None
    rewritten = rewrite(lambda arrays, batch: loss(arrays[0], arrays[1], batch, no_key))

    def loss_of_params(params: Sequence[Any]) -> tuple[jax.Array, Arrays]:
        value, (_, aux) = rewritten(([*params, *weights[num_params:]], shared), batch)
        return value, [value, *aux]

    return jax.grad(loss_of_params, has_aux=True)(weights[:num_params])
