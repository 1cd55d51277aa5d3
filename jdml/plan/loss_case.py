"""A run with any loss function, which ``make_plan`` can predict and compile."""

import dataclasses
import functools
from typing import Any, ClassVar

from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.costs.layout import Layout, get_pipeline_codecs, parse_schedule
from jdml.compiler.costs.traced.case import TracedRun, get_shapes
from jdml.compiler.passes import LossSettings, run_loss_passes
from jdml.compiler.pipeline.automatic.loss import pipeline_layers
from jdml.plan.compiling.run import CompilableRun
from jdml.step.build.gradients.config import get_step_axes
from jdml.train import make_step
from jdml.train.step.function import place_shapes


@dataclasses.dataclass(frozen=True, eq=False)
class LossCase(TracedRun, CompilableRun):
    """A planned run of ``make_step`` with any loss function.

    Attributes:
      loss_fn: As for ``make_step``.
      params: The parameters; shapes suffice.
      batch: The global batch; shapes suffice.
      topology: The chips, from :func:`parse_topology` or :func:`topology_of`.
      optimizer: The optimizer of each worker, without the exchange.
      algorithm: The distributed algorithm.
      accumulate: Number of micro-batches, as for ``make_step``.
      model_state: State without gradients, if ``loss_fn`` takes some.
      sample_dims: The dim of the samples in each leaf of the batch, as for ``make_step``.
      frozen: The parameters that are not trained, as for ``make_step``.
      remat: ``"auto"`` plans each mesh with the fewest recomputed blocks that fit, and ``"full"``
        with all. Give the prediction's ``recomputed`` to :func:`jdml.rewrite.remat_blocks`.
        ``"dots"`` and ``"attention"`` plan that policy for all blocks.
      more_axes: The axes that are tried besides ``data``, ``fsdp`` and ``model``. ``"seq"`` is
        tried if examples have a long dim. ``"stage"`` is tried if the model has repeated layers and
        micro-batches change no result; the step then needs :func:`jdml.rewrite.pipeline_layers`.
        ``"expert"`` is tried if :func:`jdml.rewrite.group_ragged_dots` has rewritten a mixture of
        experts. Experts in batched matmuls get that axis only in a layout that you name.
      optimizer_bytes: The device bytes of one worker's optimizer state. If given, it overrides the
        size that is derived from ``optimizer``.
      whole_batch: As for ``make_step`` and ``pipeline_layers``; more losses can then have stages.
      forward_passes: With ``whole_batch``, the number of forward passes that accumulation needs.
      whole_batch_bytes: With ``whole_batch``, the bytes on all chips that do not shrink with more
        micro-batches.
      has_workers: Whether the algorithm ``exact`` is ``mean_gradients``, which sends float32. If
        not, XLA sums the gradients in the dtype of the matmuls, as for a plain optimizer.
      has_given_specs: Whether the user's rules or specs give the axis ``expert`` its meaning. It is
        then allowed without known experts, and priced like ``fsdp``.
      suggests_accumulation: Whether an error for lack of memory may recommend ``accumulate``.
      remat_policy: The ``policy`` of ``remat_blocks`` for the ``recomputed`` blocks, ``"full"`` or
        ``"attention"``.
      is_lower_bound: Whether the times are lower bounds at the chips' peaks. If not, they predict
        :func:`estimate_step_time`, as in the planner of ``jdml.jit``; this affects only GPUs.
      activation_scale: A factor on the estimated activations and temporaries, such as the ratio
        that a compiled step has shown.
      pads_examples: Whether a mesh may shard a batch that its devices do not divide.
      min_size_for_seq: ``seq`` alone does not shard a weight with fewer elements.
    """

    is_picklable: ClassVar[bool] = False

    def lower(self, layout: Layout, mesh: Mesh) -> tuple[Any, Any]:
        has_state = self.model_state is not None
        fraction = self._choose_remat_fraction(self._make_step_costs(layout))
        loss_fn, specs = self._loss_and_specs(layout, mesh, fraction)
        has_workers = self._has_workers(layout)
        workers, batch_axes = get_step_axes(mesh, has_workers)
        init_state, step = make_step(
            loss_fn,
            self.algorithm.chain(self.optimizer) if has_workers else self.optimizer,
            mesh,
            workers,
            batch_axes=batch_axes,
            specs=specs,
            sample_dims=self.sample_dims,
            accumulate=self.accumulate,
            loss_per_part=not self.whole_batch,
            frozen=self.frozen,
            model_state="mean" if has_state else None,
        )
        model_state = get_shapes(self.model_state) if has_state else ()
        state = init_state.abstract(get_shapes(self.params), model_state=model_state)
        stacked = step.stacked(state)
        return step.lower(stacked, place_shapes(step.config, get_shapes(self.batch))), stacked

    def _loss_and_specs(self, layout: Layout, mesh: Mesh, fraction: float) -> tuple[Any, PyTree]:
        specs = self._analysis.specs(layout.sizes)
        make_pipeline = functools.partial(
            pipeline_layers,
            params=self.params,
            batch=self.batch,
            mesh=mesh,
            micro_batches=layout.micro_batches,
            schedule=parse_schedule(layout.schedule),
            specs=specs,
            model_state=self.model_state,
            sample_dims=self.sample_dims,
            whole_batch=self.whole_batch,
            **get_pipeline_codecs(layout.pipeline_codec),
        )
        settings = LossSettings(
            remat_fraction=fraction,
            remat_policy=self.remat_policy,
            remat_others=self.blocks.others,
            recomputes_experts=layout.expert > 1 and layout.stage == 1,
            make_pipeline=make_pipeline if layout.stage > 1 else None,
        )
        loss_fn: Any = run_loss_passes(self.loss_fn, settings)
        return loss_fn, loss_fn.specs if layout.stage > 1 else specs
