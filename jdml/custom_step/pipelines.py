"""Adds the pipeline and ``fsdp_codec=`` to the plan of each loss of a custom step.

``jdml.compiler.planning`` chooses both, for one loss and one batch. A custom step can have several
losses, and is planned again for each shape of its batch. Only the largest loss of the first plan
must suit the user's options. Any other may run without them, on the same sharded weights.

``fsdp_codec`` compresses FSDP's communication.
"""

import dataclasses
import functools
from collections.abc import Mapping, Sequence

from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.meshes import MeshContext
from jdml.compiler.planning.pipeline import describe_pipeline
from jdml.compiler.planning.sharding_plan import PlannedLoss
from jdml.compiler.step_plan import Decision
from jdml.custom_step.analysis.dim_sources import DimsKey
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.gradient_call import FlatFunction, TracedLoss
from jdml.custom_step.options import CALLER
from jdml.custom_step.tasks import SiteTask
from jdml.sharding.rules import list_spec_axes
from jdml.sharding.user_mesh.replay import Replay
from jdml.sharding.user_mesh.roles import UserMesh


def check_no_custom_pipeline(task: SiteTask, mesh: Decision[Mesh] | None) -> None:
    """Raises ``ValueError`` if a loss itself communicates over the stages."""
    if mesh and mesh.value.shape.get("stage", 1) > 1 and task.has_custom_pipeline:
        raise ValueError(
            f"{CALLER}: the loss at {task.site.line} runs a pipeline of its own. Pass the loss for "
            "one device, or leave that axis to the loss, as in axis_roles={'stage': None}."
        )


def with_pipeline_and_codec(
    loss: PlannedLoss[SiteTask], is_required: bool
) -> PlannedLoss[SiteTask]:
    """Completes a plan whose specs are final, except for the axis ``stage``.

    If the loss does not suit the options, this raises ``ValueError`` if ``is_required``, and
    otherwise adds a message to the plan.
    """
    task = loss.task
    try:
        _check_has_batch(task, loss.plan.mesh.value)
        # Any other loss is treated like one for a batch with other shapes than the first.
        planned = dataclasses.replace(loss, task=task.replace(is_for_example=is_required))
        loss = dataclasses.replace(loss, plan=planned.with_pipeline_and_codec().plan)
        effects = describe_pipeline(task, loss.plan)
    except ValueError as error:
        if is_required:
            raise
        reason = str(error).partition(": ")[2].partition(". ")[0]
        effects = (f"the loss at {task.site.line} gets no pipeline or fsdp_codec: {reason}",)
    return loss.with_pipeline_messages(effects)


def _check_has_batch(task: SiteTask, mesh: Mesh) -> None:
    if mesh.shape.get("stage", 1) > 1 and not task.site.batch:
        raise ValueError(
            f"{CALLER}: a pipeline needs a batch to split, but the loss at {task.site.line} draws "
            "its own examples. Draw them before the loss, or use the mesh axis 'fsdp'."
        )


def place_on_stages(
    analysis: StepAnalysis,
    mesh: Mesh,
    shardings: Sequence[NamedSharding | None],
    specs: Mapping[DimsKey, P],
) -> list[NamedSharding | None]:
    """Returns the arguments' shardings, as if the weights and their moments had these specs.

    The specs extend the user's annotations by ``stage``, and so must take precedence over them.
    """
    placed = list(shardings)
    for index, current in enumerate(shardings):
        spec = specs.get(analysis.get_dims_key(analysis.leaves[index]))
        is_on_stages = current and current.mesh == mesh and "stage" in list_spec_axes(current.spec)
        if spec is not None and not is_on_stages:
            placed[index] = NamedSharding(mesh, spec)
    return placed


def make_callable_in_stages(loss: TracedLoss, mesh: Mesh) -> FlatFunction:
    """Returns the loss as a function that also works in the ``shard_map`` over the stages.

    A jaxpr's types name the mesh of its trace, in which ``stage`` is not yet a manual axis.
    """
    replay = Replay(CALLER, UserMesh(mesh, mesh), MeshContext.current(), mesh, frozenset(), {})
    return functools.partial(replay.evaluate, loss.jaxpr)
