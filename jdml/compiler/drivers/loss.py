"""Translates a plan into the settings of the loss passes.

Planning needs the loss with its precision and its kernels, so a task's loss has already had the
passes before ``attention_fusion``. The Trainer's step applies the others to that loss. ``jdml.jit``
traces its loss again on the mesh, and applies all of them.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.auto_sharding.experts import EXPERT
from jdml.compiler.loss_passes.scans.rewrite import has_scans
from jdml.compiler.options import PlanOptions
from jdml.compiler.passes import LossSettings, run_loss_passes
from jdml.compiler.pipeline.pipeline import Pipeline
from jdml.compiler.step_plan import FusedAttention, StepPlan
from jdml.compiler.task import LossTask, PureLoss
from jdml.sharding.mesh import SEQ
from jdml.sharding.platforms import first_device
from jdml.tracing.shared_segments import is_worth_sharing
from jdml.tracing.trace_cache import with_cached_traces


def get_option_settings(options: PlanOptions) -> LossSettings:
    """Selects the first passes, which need no plan. Training and evaluation both get them."""
    return LossSettings(precision=options.precision)


def add_kernel_settings(
    settings: LossSettings, attention: FusedAttention, mesh: Mesh
) -> LossSettings:
    """Adds the kernels and the parallel scans, for a function that has had no passes."""
    return dataclasses.replace(
        settings,
        device=first_device(mesh),
        groups_matmuls=True,
        replaced_cudnn_calls="all" if attention.replaces_biased_cudnn else "none",
        min_attention_length=attention.min_length,
        stores_scores=attention.stores_scores,
        scan_mesh=mesh if mesh.shape.get(SEQ, 1) > 1 else None,
    )


def get_attention_settings(attention: FusedAttention, device: object) -> LossSettings:
    """Selects the attention fusion that a task's loss still lacks."""
    return LossSettings(
        device=device,
        min_attention_length=attention.min_length if attention.report.replaced else None,
        stores_scores=attention.stores_scores,
    )


def apply_attention_fusion(task: LossTask, attention: FusedAttention, device: object) -> PureLoss:
    """Returns the task's loss with fused attention, on which the planner estimates costs."""
    fused = run_loss_passes(task.loss, get_attention_settings(attention, device))
    # Several analyses trace it. Without fusion, they share their traces with those of the task.
    return task.loss if fused is task.loss else with_cached_traces(fused)


def add_training_settings(
    settings: LossSettings, task: LossTask, plan: StepPlan, user_pipeline: Pipeline | None = None
) -> LossSettings:
    """Adds the passes that only a training step needs.

    ``user_pipeline`` is the user's loss, if that is itself a ``Pipeline``.
    """
    sizes = plan.mesh.value.shape
    make_pipeline = None
    if has_pipeline(task, plan):
        make_pipeline = functools.partial(_as_pipeline, task, plan, user_pipeline)
    may_share = make_pipeline is None and task.options.privacy is None
    shards_scans = sizes.get(SEQ, 1) > 1 and make_pipeline is None and has_scans(task.jaxpr)
    return dataclasses.replace(
        settings,
        scan_mesh=plan.mesh.value if shards_scans else None,
        num_chunks=plan.num_chunks.value,
        remat_fraction=plan.remat.value.fraction,
        remat_policy=plan.remat.value.policy,
        remat_others=plan.remat.value.others,
        # Together with `expert`, stages are the user's own pipeline, which cannot be rewritten.
        recomputes_experts=sizes.get(EXPERT, 1) > 1 and sizes.get("stage", 1) == 1,
        make_pipeline=make_pipeline,
        shares_segments=may_share and is_worth_sharing(task.jaxpr),
        fsdp_exchange=plan.fsdp_exchange.value,
    )


def apply_plan(task: LossTask, plan: StepPlan, user_pipeline: Pipeline | None = None) -> Any:
    """Returns the task's loss after the passes that it still lacks for a training step."""
    settings = get_attention_settings(plan.attention.value, first_device(plan.mesh.value))
    return run_loss_passes(task.loss, add_training_settings(settings, task, plan, user_pipeline))


def has_pipeline(task: LossTask, plan: StepPlan) -> bool:
    """Checks whether the loss runs in stages, either the plan's or the user's own."""
    return plan.stages.value is not None or task.has_custom_pipeline


def _as_pipeline(task: LossTask, plan: StepPlan, user_pipeline: Pipeline | None, loss: Any) -> Any:
    """Returns the loss in its stages. A pipeline takes a model state only if that has arrays."""
    # A traced loss returns its auxiliary outputs in place of the state.
    has_state = task.is_traced or bool(jax.tree.leaves(task.model_state))
    if not has_state:
        loss = _without_state(loss)
    if plan.stages.value is not None:
        return dataclasses.replace(plan.stages.value, loss_fn=loss)
    if user_pipeline is not None and not has_state:
        # Pass the pipeline unwrapped, so that the step recognizes, constrains and checks it.
        return user_pipeline
    return loss


def _without_state(loss: PureLoss) -> Callable[..., Any]:
    def stateless(params: PyTree, batch: PyTree, key: jax.Array) -> tuple[jax.Array, Any]:
        value, (metrics, _) = loss(params, (), batch, key)
        return value, metrics

    return stateless
