"""Plans pipeline parallelism for a Trainer whose mesh has a ``stage`` axis.

Normally :func:`jdml.rewrite.pipeline_layers` splits the layers of the single-device loss into
stages. If the user's loss already runs a pipeline (a *custom* pipeline), it is left unchanged, and
only the options are validated.
"""

import dataclasses
from collections.abc import Sequence

import jax
from jax.sharding import Mesh

from jdml.communicate.codecs.names import format_codec
from jdml.compiler.pipeline.activation_codec import check_codec
from jdml.compiler.pipeline.automatic.loss import LayerPipeline, pipeline_layers
from jdml.compiler.planning.mesh import format_mesh
from jdml.compiler.step_plan import Decision, SearchedMesh, StepPlan
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.runtime.wording import format_bytes
from jdml.sharding.batches.samples import split_batch_shapes
from jdml.sharding.paths import leaves_with_specs
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.task.task import Task

_PIPELINE_OPTIONS = ("micro_batches", "schedule", "stage_codec", "ends_codec")


def with_stages(task: Task, plan: StepPlan) -> StepPlan:
    """Adds a pipeline and its parameter specs to the plan, if the mesh has several stages.

    Raises:
      ValueError: pipeline options are set without stages, or an option conflicts with a pipeline.
    """
    mesh, options = plan.mesh.value, task.options
    if mesh.shape.get("stage", 1) == 1:
        _check_no_pipeline_options(task, mesh)
        return plan
    conflicts = {
        "the axis 'seq'": mesh.shape.get("seq", 1) > 1 and not task.has_custom_pipeline,
        "the axis 'expert'": mesh.shape.get("expert", 1) > 1 and not task.has_custom_pipeline,
        "privacy=": options.privacy is not None,
        "fsdp_codec=": options.fsdp_codec is not None,
    }
    if given := [name for name, is_given in conflicts.items() if is_given]:
        raise ValueError(
            f"Trainer: {given[0]} does not work with a pipeline. Leave it out, or give the "
            "devices of 'stage' to 'fsdp'."
        )
    if task.has_custom_pipeline:
        _check_custom_pipeline(task)
        return plan
    check_codec("stage_codec", options.stage_codec, mesh.shape["stage"])
    pipeline = pipeline_layers(
        task.loss,
        task.params,
        split_batch_shapes(task.batch, task.sample_dims, task.accumulate),
        mesh,
        micro_batches=get_micro_batches(task, plan),
        schedule=options.schedule,
        codec=options.stage_codec,
        ends_codec=options.ends_codec,
        specs=plan.specs.value,
        whole_batch=not options.loss_per_part,
        **task.loss_keywords,
    )
    specs = dataclasses.replace(plan.specs, value=pipeline.specs)
    return dataclasses.replace(plan, specs=specs, stages=Decision(pipeline, plan.mesh.chosen_by))


def get_micro_batches(task: Task, plan: StepPlan) -> int | None:
    """Returns the micro-batches from the mesh search or the user; None for the default."""
    planned = plan.mesh.micro_batches if isinstance(plan.mesh, SearchedMesh) else None
    return planned or task.options.micro_batches


def _check_no_pipeline_options(task: Task, mesh: Mesh) -> None:
    """Rejects pipeline options for a mesh without stages; on a single device, only warns."""
    given = _find_given_options(task, _PIPELINE_OPTIONS)
    hint = " Without stages, accumulate= gives micro-batches." if "micro_batches" in given else ""
    if given and mesh.size == 1:  # the same program should also run on a laptop
        line = f"one device has no pipeline, and so does not use {', '.join(given)}"
        warn_once_per_job(f"Trainer: {line}.{hint}", NoEffectWarning)
    elif given:
        raise ValueError(
            f"Trainer: {given[0]}= needs a pipeline, but the mesh is {format_mesh(mesh)}. "
            f"Pass one such as mesh={{'stage': 2, 'data': -1}}.{hint}"
        )


def _check_custom_pipeline(task: Task) -> None:
    """Rejects options that would require the Trainer to analyze or modify a custom pipeline."""
    given = _find_given_options(
        task, (*_PIPELINE_OPTIONS, "memory") if task.options.limits_memory else _PIPELINE_OPTIONS
    )
    given = given + (["remat"] if task.options.remat not in ("auto", "none") else [])
    if given:
        raise ValueError(
            f"Trainer: the loss runs a pipeline of its own, so {given[0]}= cannot act on it. Leave "
            "it out, or pass the loss for one device."
        )


def check_stage_boundaries(task: Task, saved: Sequence[int], where: str) -> None:
    """Raises ``ValueError`` if weights were saved by a custom pipeline with other stage sizes.

    Such weights can have the right shapes, but padding where a layer should be. ``saved`` holds the
    number of layers per stage, and ``where`` names the source for the message.
    """
    if saved and task.stage_layers and list(saved) != task.stage_layers:
        raise ValueError(
            f"Trainer: {where} has a pipeline with layers={tuple(saved)}, but the loss has "
            f"layers={tuple(task.stage_layers)}. Give it those stages. To change them, start a new "
            "run from new_pipe.arrange(old_pipe.restore(old_trainer.model))."
        )


def _find_given_options(task: Task, names: Sequence[str]) -> list[str]:
    return [name for name in names if getattr(task.options, name) is not None]


def describe_pipeline(built: BuiltStep) -> tuple[str, ...]:
    """Describes the stages, their bubble, and any weights that are sent to them in every step."""
    if (pipeline := built.plan.stages.value) is None:
        line = "the loss runs its own pipeline, which averages the results of its micro-batches"
        return (line,) if built.task.has_custom_pipeline else ()
    stacking = built.step.stacking
    resident_paths = {
        path for stack in (stacking.persistent_stacks if stacking else ()) for path in stack.paths
    }
    leaves = leaves_with_specs(built.task.params, pipeline.specs)
    # A weight is sent in every step if it is stored sharded across all stages, as under FSDP
    # (`spread_specs`), rather than on the stage that uses it.
    moved_bytes = sum(
        x.size * x.dtype.itemsize
        for (path, x, spec), spread in zip(
            leaves, jax.tree.leaves(pipeline.spread_specs), strict=True
        )
        if path not in resident_paths
        and spec == spread
        and "stage" in sum(map(entry_to_axes, spec), ())
    )
    codecs = {"activations": pipeline.codec, "gradients outside the layers": pipeline.ends_codec}
    lines = [str(pipeline)]
    if pipeline.obstacle:
        lines.append(f"each micro-batch computes a separate loss, because {pipeline.obstacle}")
    if pipeline.second_pass_reason:
        lines.append(f"the stages run a second forward pass, because {pipeline.second_pass_reason}")
    lines += [
        f"the stages send {what} through {format_codec(codec)}"
        for what, codec in codecs.items()
        if codec
    ]
    if moved_bytes:
        lines.append(
            f"{format_bytes(moved_bytes)} of the layers' weights are sent to their stages in every "
            f"step, because {_why_weights_move(built.task, pipeline)}"
        )
    return tuple(lines)


def _why_weights_move(task: Task, pipeline: LayerPipeline) -> str:
    """Returns the first reason why the layers' weights cannot be stored on their stages."""
    options, has_loop = task.options, bool(pipeline.stacks)
    causes = {
        "their custom derivative runs outside the stages": pipeline.has_weight_rules
        and not has_loop,
        "the stages do not each get one equal slice of the scanned layers": not has_loop,
        "the step has workers": task.has_workers,
        "the step accumulates gradients": task.accumulate > 1,
        "the optimizer's state is offloaded": options.optimizer_memory != "device",
        "some of them are frozen": options.frozen is not None,
        "a weight has several custom derivatives, or layers share one": pipeline.has_weight_rules,
    }
    holding = (cause for cause, holds in causes.items() if holds)
    return next(holding, "layers share weights, or have different optimizers")
