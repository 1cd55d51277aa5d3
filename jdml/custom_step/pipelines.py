"""Gives the losses of a custom step their pipelines and their codec for FSDP.

The Trainer's planning does the work. A step can have several losses, though, and is planned again
for each shape of its batch. Only the largest loss of the first plan must suit the user's options.
Any other may run without them, on the same sharded weights.
"""

import dataclasses

from jax.sharding import Mesh

from jdml.compiler.planning.codec import choose_exchange
from jdml.compiler.planning.pipeline import describe_pipeline, with_stages
from jdml.compiler.step_plan import Decision, StepPlan
from jdml.custom_step.options import CALLER
from jdml.custom_step.tasks import SiteTask


def check_no_custom_pipeline(task: SiteTask, mesh: Decision[Mesh] | None) -> None:
    """Raises ``ValueError`` if a loss itself communicates over the stages."""
    if mesh and mesh.value.shape.get("stage", 1) > 1 and task.has_custom_pipeline:
        raise ValueError(
            f"{CALLER}: the loss at {task.site.line} runs a pipeline of its own. Pass the loss for "
            "one device, or leave that axis to the loss, as in axis_roles={'stage': None}."
        )


def with_pipeline_and_codec(task: SiteTask, plan: StepPlan, is_required: bool) -> StepPlan:
    """Completes a plan whose specs are final, except for the axis ``stage``."""
    task = task.replace(is_for_example=is_required)
    try:
        plan = dataclasses.replace(plan, fsdp_exchange=choose_exchange(task, plan))
        plan = with_stages(task, plan)
        effects = describe_pipeline(task, plan)
    except ValueError as error:
        if is_required:
            raise
        reason = str(error).partition(": ")[2].partition(". ")[0]
        effects = (f"the loss at {task.site.line} gets no pipeline or fsdp_codec: {reason}",)
    return dataclasses.replace(plan, stages=dataclasses.replace(plan.stages, effects=effects))
