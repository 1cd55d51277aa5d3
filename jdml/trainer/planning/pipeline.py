"""Makes a pipeline of a ``Trainer``'s loss, if its mesh has stages."""

import dataclasses
from collections.abc import Sequence

import jax
from jax.sharding import Mesh

from jdml.partition.pipeline.activation_codec import check_codec
from jdml.plan.step_plan import Decision, StepPlan
from jdml.rewrite import LayerPipeline, pipeline_layers
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.wording import format_bytes, without_defaults
from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.paths import leaves_with_specs
from jdml.sharding.samples import split_batch_shapes
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.planning.mesh import describe_mesh
from jdml.trainer.task.task import Task

_PIPELINE_OPTIONS = ("micro_batches", "schedule", "stage_codec", "ends_codec")


def with_stages(task: Task, plan: StepPlan) -> StepPlan:
    """The plan with a pipeline and its specs, if its mesh has stages.

    Raises:
      ValueError: the mesh has no stages for these options, or the task cannot have any.
    """
    mesh, options = plan.mesh.value, task.options
    if mesh.shape.get("stage", 1) == 1:
        _check_no_pipeline_options(task, mesh)
        return plan
    others = {
        "the axis 'seq'": mesh.shape.get("seq", 1) > 1 and not task.has_custom_pipeline,
        "the axis 'expert'": mesh.shape.get("expert", 1) > 1 and not task.has_custom_pipeline,
        "privacy=": options.privacy is not None,
        "fsdp_codec=": options.fsdp_codec is not None,
    }
    if given := [name for name, is_given in others.items() if is_given]:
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
        micro_batches=options.micro_batches,
        schedule=options.schedule,
        codec=options.stage_codec,
        ends_codec=options.ends_codec,
        specs=plan.specs.value,
        whole_batch=task.whole_batch and not options.loss_per_part,
        **task.loss_keywords,
    )
    specs = dataclasses.replace(plan.specs, value=pipeline.specs)
    return dataclasses.replace(plan, specs=specs, stages=Decision(pipeline, plan.mesh.chosen_by))


def _check_no_pipeline_options(task: Task, mesh: Mesh) -> None:
    given = _find_given_options(task, _PIPELINE_OPTIONS)
    hint = " Without stages, accumulate= gives micro-batches." * ("micro_batches" in given)
    if given and mesh.size == 1:  # the same program should also run on a laptop
        line = f"one device has no pipeline, and so does not use {', '.join(given)}"
        warn_once_per_job(f"Trainer: {line}.{hint}")
    elif given:
        raise ValueError(
            f"Trainer: {given[0]}= needs a pipeline, but the mesh is {describe_mesh(mesh)}. "
            f"Pass one such as mesh={{'stage': 2, 'data': -1}}.{hint}"
        )


def _check_custom_pipeline(task: Task) -> None:
    """Refuses the options for which the Trainer would have to look into the user's pipeline."""
    given = _find_given_options(
        task, (*_PIPELINE_OPTIONS, "memory") if task.options.limits_memory else _PIPELINE_OPTIONS
    )
    if given := given + ["remat"] * (task.options.remat in ("dots", "full")):
        raise ValueError(
            f"Trainer: the loss runs a pipeline of its own, so {given[0]}= cannot act on it. Leave "
            "it out, or pass the loss for one device."
        )


def check_stage_boundaries(task: Task, saved: Sequence[int], where: str) -> None:
    """Refuses weights that a user's own pipeline has arranged for other stages.

    They can have the right shapes, with padding where a layer should be.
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
    """The stages with their bubble, and the weights that have to reach them in every step."""
    if (pipeline := built.plan.stages.value) is None:
        line = "the loss runs its own pipeline, which averages the results of its micro-batches"
        return (line,) if built.task.has_custom_pipeline else ()
    stacking = built.step.stacking
    staying = {
        path for stack in (stacking.persistent_stacks if stacking else ()) for path in stack.paths
    }
    leaves = leaves_with_specs(built.task.params, pipeline.specs)
    moving = sum(
        x.size * x.dtype.itemsize
        for (path, x, spec), spread in zip(
            leaves, jax.tree.leaves(pipeline.spread_specs), strict=True
        )
        if path not in staying and spec == spread and "stage" in sum(map(entry_to_axes, spec), ())
    )
    codecs = {"activations": pipeline.codec, "gradients outside the layers": pipeline.ends_codec}
    lines = [str(pipeline)]
    if pipeline.obstacle:
        lines.append(f"the results of the micro-batches are averaged, because {pipeline.obstacle}")
    lines += [
        f"the stages send {what} through {without_defaults(codec)}"
        for what, codec in codecs.items()
        if codec
    ]
    if moving:
        lines.append(
            f"{format_bytes(moving)} of the layers' weights are sent to their stages in every "
            f"step, because {_why_weights_move(built.task, pipeline)}"
        )
    return tuple(lines)


def _why_weights_move(task: Task, pipeline: LayerPipeline) -> str:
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
