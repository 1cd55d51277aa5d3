"""The first phase of planning a custom step: its mesh, its specs, and the kernels of its losses.

The compiler's planner chooses the mesh for the loss that reads the most weights. Nothing is
compiled. With ``workers=``, this module plans one worker on that worker's devices.

*Merging* moves code that feeds a loss, such as a teacher network, into that loss, so that it gets
the same micro-batches.
"""

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.costs.layout import AXES as ALL_AXES
from jdml.compiler.gradient_passes.auto_sharding.positions.search import find_positions
from jdml.compiler.planning.float8 import check_float8_device
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.mesh import count_slices, get_fixed_sizes, resolve_mesh
from jdml.compiler.planning.positions import NoPositionsError
from jdml.compiler.planning.sharding_plan import PlannedLoss, plan_loss
from jdml.compiler.step_plan import Decision, fits_by_estimate
from jdml.custom_step.analysis.dim_sources import DimsKey
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.donation import with_step_advice
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.outer_code.precision import describe_outer_precision
from jdml.custom_step.outer_code.sites import MergedSites
from jdml.custom_step.pipelines import (
    check_no_custom_pipeline,
    place_on_stages,
    with_pipeline_and_codec,
)
from jdml.custom_step.specs import choose_result_specs, choose_specs
from jdml.custom_step.state_layout import apply_zero, find_offloaded
from jdml.custom_step.stored_plans import make_plan_store
from jdml.custom_step.tasks import SiteTask, list_resident_leaves, make_site_task
from jdml.runtime.plan_store import PlanStore
from jdml.sharding.mesh import SEQ, WORKERS
from jdml.sharding.platforms import first_device
from jdml.sharding.rules import list_spec_axes
from jdml.sharding.trees.divisibility import count_shards
from jdml.sharding.user_mesh.roles import UserMesh, rename_spec

_MAX_REPLICATED_SHARE = 1 / 3
"""A step without a planned loss replicates its state up to this share of a device's memory."""

_MAX_EXAMPLE_SHARE = 1 / 4
"""Beyond this share of the memory for one activation of one example, ``seq`` shards it."""

_TOO_LARGE_IN_LOSS = "the loss does not fit together with it"


SiteLoss = PlannedLoss[SiteTask]


@dataclasses.dataclass(frozen=True, eq=False)
class StepPlacement:
    """The placement of a step's arrays.

    Attributes:
      analysis: The roles of the leaves.
      mesh: The mesh.
      specs: The spec of each leaf.
      result_specs: Result index → spec, for annotated arrays that the step creates.
      losses: The planned losses, in the order of ``analysis.sites``.
      merged: Moves the code around these losses into them.
      notes: Messages on precision, kernels and annotations.
      store: Keeps the results of the searches for this step.
      offloaded: The leaves that are in host memory between steps.
      has_annotated_specs: Whether annotations have replaced any of the inferred specs.
    """

    analysis: StepAnalysis
    mesh: Decision[Mesh]
    specs: list[P]
    result_specs: dict[int, P]
    losses: list[SiteLoss]
    merged: MergedSites
    notes: list[str]
    store: PlanStore
    offloaded: frozenset[int] = frozenset()
    has_annotated_specs: bool = False


def choose_step_layout(
    analysis: StepAnalysis,
    options: JitOptions,
    mesh: Decision[Mesh] | None,
    leaves: Sequence[Any],
    shardings: Sequence[NamedSharding | None],
    is_first_plan: bool,
) -> StepPlacement:
    """Plans each loss, and extends the specs of their weights to all leaves.

    Args:
      analysis: The roles of the leaves.
      options: The planner's options.
      mesh: The mesh, unless it is to be chosen.
      leaves: The step's arrays, which are not deducted from the memory budget.
      shardings: The current sharding of each leaf that is on a mesh.
      is_first_plan: Whether this is the step's first plan, whose batch must suit a pipeline.

    Raises:
      StepTooLargeError: the state fits no mesh.
    """
    store = make_plan_store(analysis, options)
    merged = MergedSites(analysis)
    device = get_first_device(options, mesh)
    check_float8_device(options, device)  # A step without a loss does not reach the planner.
    merged.merge(options, device)
    obstacle = ""  # the reason why the code around the losses must stay outside of them
    try:
        losses, notes = _plan_losses(analysis, merged, options, mesh, leaves, store, is_first_plan)
        if merged.has_smaller_batch and not fits_by_estimate(losses[0].plan.mesh):
            obstacle = _TOO_LARGE_IN_LOSS
        elif merged.has_changed and losses[0].plan.mesh.value.shape.get("stage", 1) > 1:
            # A teacher's layers would take up the first stages, and so displace the student's.
            obstacle = "a pipeline runs only the loss itself"
    except (NoPositionsError, StepTooLargeError) as error:
        if isinstance(error, NoPositionsError) and merged.has_changed:
            obstacle = "'seq' cannot split its positions"
        elif merged.has_smaller_batch:
            obstacle = _TOO_LARGE_IN_LOSS
        else:
            raise
    if obstacle:
        merged = MergedSites(analysis, obstacle)
        losses, notes = _plan_losses(analysis, merged, options, mesh, leaves, store, is_first_plan)
    notes += describe_outer_precision(merged.step, analysis, {x.loss: x for x in merged.sites})
    mesh = losses[0].plan.mesh if losses else mesh or _choose_mesh_by_size(analysis, options)
    chosen = choose_specs(analysis, mesh.value, shardings, _collect_specs(losses))
    specs = chosen.specs
    losses = _with_pipelines(_with_final_specs(losses, analysis, specs), is_first_plan)
    if any(loss.plan.stages.value for loss in losses) and not analysis.step.tracer.fixes_types:
        # Shard the stored weights over `stage` too, unless the code relies on their Explicit types.
        staged = _collect_specs(losses)
        shardings = place_on_stages(analysis, mesh.value, shardings, staged)
        specs = choose_specs(analysis, mesh.value, shardings, staged).specs
    specs = apply_zero(analysis, mesh.value, specs)
    losses = _with_final_specs(losses, analysis, specs)
    result_specs, result_notes = choose_result_specs(analysis, mesh.value)
    notes += dict.fromkeys([*chosen.notes, *result_notes])
    offloaded = find_offloaded(analysis, mesh.value, leaves)
    return StepPlacement(
        analysis,
        mesh,
        specs,
        result_specs,
        losses,
        merged,
        notes,
        store,
        offloaded,
        chosen.has_annotated_specs,
    )


def with_written_losses(layout: StepPlacement) -> StepPlacement:
    """Returns a layout with the same mesh and specs, but the losses as the user wrote them."""
    analysis = layout.analysis
    reason = _TOO_LARGE_IN_LOSS
    if layout.merged.differs_on_mesh:
        reason = "its code depends on a mesh that is not in mesh="
    written = MergedSites(analysis, reason)
    losses, _ = _plan_losses(analysis, written, layout.losses[0].task.options, layout.mesh, ())
    losses = _with_pipelines(_with_final_specs(losses, analysis, layout.specs), False)
    losses = _with_final_specs(losses, analysis, layout.specs)
    return dataclasses.replace(layout, losses=losses, merged=written)


def _with_pipelines(losses: Sequence[SiteLoss], is_first_plan: bool) -> list[SiteLoss]:
    updated = []
    for loss in losses:
        is_required = is_first_plan and loss is losses[0]
        updated.append(with_pipeline_and_codec(loss, is_required))
    return updated


def _collect_specs(losses: Sequence[SiteLoss]) -> dict[DimsKey, P]:
    """Returns the planned spec of each weight, which has the same key in every loss."""
    spec_by_key: dict[DimsKey, P] = {}
    for loss in reversed(losses):  # The spec from a larger loss wins.
        pairs = zip(loss.task.site.weights.values(), loss.plan.specs.value, strict=True)
        # Among copies of a weight, the most sharded wins; the others may be in no matmul.
        spec_by_key.update(sorted(pairs, key=lambda pair: len(list_spec_axes(pair[1]))))
    return spec_by_key


def _with_final_specs(
    losses: Sequence[SiteLoss], analysis: StepAnalysis, specs: Sequence[P]
) -> list[SiteLoss]:
    """Updates the plans, since annotations or existing shardings may override their specs."""
    spec_by_key = _collect_specs(losses)
    # A parameter wins over its moments, which count as weights if a later loss reads the update.
    for index in (*sorted(analysis.weights), *sorted(analysis.weights & analysis.params)):
        spec_by_key[analysis.get_dims_key(analysis.leaves[index])] = specs[index]
    updated = []
    for loss in losses:
        final = [spec_by_key[key] for key in loss.task.site.weights.values()]
        updated.append(loss.with_plan(specs=dataclasses.replace(loss.plan.specs, value=final)))
    return updated


def get_first_device(options: JitOptions, mesh: Decision[Mesh] | None) -> Any:
    """Returns a device of the kind that will run the step."""
    return first_device(mesh.value) if mesh else (options.devices or jax.devices())[0]


def _plan_losses(
    analysis: StepAnalysis,
    merged: MergedSites,
    options: JitOptions,
    mesh: Decision[Mesh] | None,
    leaves: Sequence[Any],
    store: PlanStore | None = None,
    is_first_plan: bool = False,
) -> tuple[list[SiteLoss], list[str]]:
    """Returns the plan of each loss, and their messages."""
    losses: list[SiteLoss] = []
    notes = []
    for site in merged.sites:
        task = make_site_task(analysis, site, options)
        task = task.replace(is_for_example=is_first_plan and not losses)
        check_no_custom_pipeline(task, mesh)
        try:
            loss, site_notes = plan_loss(task, leaves, mesh, store)
        except StepTooLargeError as error:
            raise with_step_advice(with_outer_advice(error, merged), analysis) from None
        mesh = loss.plan.mesh  # Later losses must use the mesh of the first.
        losses.append(loss)
        notes += site_notes
    return losses, notes


def find_retyped_weight(layout: StepPlacement, user: UserMesh) -> str | None:
    """Returns the path of a returned weight that the planner has sharded over Explicit axes.

    Such axes are part of an array's type, so the user gets the weight back with another type.
    """
    analysis = layout.analysis
    step = analysis.step
    if not user.mesh.explicit_axes or step.tracer.user is None or step.options.rules:
        return None
    own_specs = step.get_user_specs(analysis.trace.jaxpr.in_avals)
    for index in sorted(analysis.weights & analysis.successors.keys()):
        if any(own_specs[index]) or analysis.successors[index] in analysis.trace.pinned_results:
            continue
        spec = rename_spec(layout.specs[index], user.user_names)
        axes = set(jax.tree.leaves(tuple(spec))).intersection(user.mesh.explicit_axes)
        if count_shards(axes, user.mesh) > 1:
            return step.infos[index].path
    return None


def with_outer_advice(error: StepTooLargeError, merged: MergedSites) -> StepTooLargeError:
    """Extends an out-of-memory error, if layers run outside of the losses."""
    problem = merged.describe_outer_layers()
    if not problem:
        return error
    return StepTooLargeError(
        f"{str(error).rstrip('.')}. Also, {problem}; call it in a step of its own."
    )


def _choose_mesh_by_size(analysis: StepAnalysis, options: JitOptions) -> Decision[Mesh]:
    """Chooses data parallelism or FSDP, for a step that has no loss for the cost model."""
    devices = options.devices or jax.devices()
    fixed = get_fixed_sizes(options.mesh, CALLER)
    size = analysis.count_bytes(list_resident_leaves(analysis))
    size //= math.prod(fixed.get(axis, 1) for axis in ("fsdp", "expert", "model"))
    is_small = size <= _MAX_REPLICATED_SHARE * options.budget(devices).usable
    preferred = (WORKERS, "fsdp", "model") if is_small else ("fsdp", "model", WORKERS)
    if is_small and not options.mesh and (seq_size := _choose_seq_size(analysis, options)):
        sizes = {WORKERS: len(devices) // seq_size, SEQ: seq_size}
        return Decision(resolve_mesh(sizes, devices, CALLER), "jdml", "one example is too large")
    # The first axis whose size the user has not fixed gets all remaining devices.
    axis = next(name for name in (*preferred, *ALL_AXES) if name not in fixed)
    if axis != WORKERS and WORKERS not in fixed:  # Only `data` may span TPU slices.
        fixed[WORKERS] = count_slices(devices)
    reason = "the state is small enough to replicate" if axis == WORKERS and is_small else ""
    return Decision(resolve_mesh(fixed | {axis: -1}, devices, CALLER), "jdml", reason)


def _choose_seq_size(analysis: StepAnalysis, options: JitOptions) -> int | None:
    """Returns how many devices share each example, or None if the examples stay whole."""
    devices = options.devices or jax.devices()
    seq_size = len(devices) // math.gcd(analysis.batch_size, len(devices))
    if seq_size == 1 or options.workers or count_slices(devices) > 1:
        return None
    largest_bytes = max((op.result.num_bytes for op in analysis.graph.matmuls), default=0)
    example_bytes = largest_bytes / analysis.batch_size
    if example_bytes <= _MAX_EXAMPLE_SHARE * options.budget(devices).usable:
        return None
    graph = analysis.build_marked_graph(sorted(analysis.weights))
    return seq_size if find_positions(graph, seq_size, len(devices) // seq_size) else None
