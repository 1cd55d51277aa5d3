"""Plans a step for one call: traces it at the right shapes, and chooses its layout.

The step is traced more than once if a process passes only its share of the batch, or if workers
divide it, because only a trace shows which arguments are the batch.

The workers' state is *stacked* if it has a worker dim. A *reading* is one choice of which data is
the batch; a few steps allow two. If the user's mesh does not have jdml's standard Auto axes, it
*needs translation* to the planner's mesh.
"""

import contextlib
import dataclasses
import itertools
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.ragged import RAGGED_MATMULS
from jdml.compiler.planning.joined_batches import check_no_pairing
from jdml.compiler.planning.mesh import resolve_mesh
from jdml.compiler.step_plan import Decision, fits_by_estimate
from jdml.custom_step.analysis.readings import list_readings
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.arguments import FlatUserStep, to_abstract
from jdml.custom_step.checks import (
    check_accumulation,
    check_loss_options,
    check_no_worker_dim,
    find_worker_results,
)
from jdml.custom_step.layout import StepPlacement, choose_step_layout
from jdml.custom_step.meshes import find_state_mesh
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.passed_batch import SHAPE_ERRORS, Types, analyze_step, find_passed_batch
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.specs import get_mesh_sharding
from jdml.custom_step.trace_reuse import TraceReuse
from jdml.custom_step.workers.mapping import WorkerMapping, get_mesh_of_one_worker
from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.batches import may_be_local
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.step.capture.user_mesh import get_planner_mesh
from jdml.step.layout.losses import count_batch_shards
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import walk_equations


def plan_step(
    step: FlatUserStep,
    leaves: Sequence[Any],
    given: Decision[UserMesh] | None,
    previous: Decision[Mesh] | None,
    reading: int | None = None,
) -> ProgramSignature:
    """Plans a step without workers. Every process must call this.

    Args:
      step: The step.
      leaves: Its arguments in this process, as arrays or types.
      given: The user's mesh, if any.
      previous: The mesh of the step's last plan for training, if any.
      reading: The index of a reading of the batch; by default, the first that should fit.
    """
    if given is None:
        # Only a trace shows which other leaves are state, unless the user describes their mesh.
        has_roles = bool(step.options.axis_roles)
        is_state = (info.is_nnx_param or has_roles for info in step.infos)
        found = find_state_mesh(step.options, itertools.compress(leaves, is_state), has_roles)
        if found and (has_roles or found.value.needs_translation):
            given = found
    mesh = get_planner_mesh(given)
    types, detected = analyze_global_step(
        step.on_mesh(given.value if given else None), leaves, mesh, previous
    )
    readings = [detected] if _batch_affects_result(step.options, mesh) else list_readings(detected)
    analysis = readings[0]
    if given is None:
        # The weights come first, because a sampler may have left its cache on another mesh.
        others = set(range(len(leaves))) - analysis.weights - analysis.batch_dims.keys()
        state = (leaves[index] for index in (*sorted(analysis.weights), *sorted(others)))
        # A training step may leave the mesh of a replicated state, as after an evaluation, unless
        # the batch is sharded on a mesh of the user's own.
        mesh_of_any_leaf = find_state_mesh(step.options, leaves, accepts_replicated=False)
        keeps_mesh = not analysis.is_training or bool(
            mesh_of_any_leaf and mesh_of_any_leaf.value.needs_translation
        )
        found = find_state_mesh(step.options, state, accepts_replicated=keeps_mesh)
        if found and found.value.needs_translation:
            return plan_step(step, leaves, found, previous, reading)
        mesh = get_planner_mesh(found) or previous
    is_first_plan = previous is None
    check_loss_options(analysis, is_first_plan)
    allowed = readings if reading is None or len(readings) == 1 else [readings[reading]]
    layout = _choose_first_fitting_layout(allowed, mesh, leaves, is_first_plan)
    sets_mesh = given is not None or analysis.step.options.rules is not None
    traces = TraceReuse(layout.analysis, types, had_mesh=given is not None)
    return ProgramSignature(
        layout,
        types,
        workers=None,
        sets_mesh=sets_mesh,
        traces=traces,
        reading=readings.index(layout.analysis),
        num_readings=len(readings),
    )


def _choose_first_fitting_layout(
    readings: Sequence[StepAnalysis],
    mesh: Decision[Mesh] | None,
    leaves: Sequence[Any],
    is_first_plan: bool,
) -> StepPlacement:
    """Returns the layout of the first reading estimated to fit in memory, else of the first."""

    def choose_layout(reading: StepAnalysis) -> StepPlacement:
        options = check_accumulation(reading, reading.step.options, mesh, is_first_plan)
        shardings = get_planner_shardings(reading.step, leaves)
        return choose_step_layout(reading, options, mesh, leaves, shardings, is_first_plan)

    first = choose_layout(readings[0])  # A state that fits no mesh is too large in any reading.
    for reading in () if fits_by_estimate(first.mesh) else readings[1:]:
        with contextlib.suppress(ValueError):  # It may not suit `accumulate` or `mesh`.
            other = choose_layout(reading)
            if fits_by_estimate(other.mesh):
                return other
    return first


def analyze_global_step(
    step: FlatUserStep,
    leaves: Sequence[Any],
    given: Decision[Mesh] | None,
    previous: Decision[Mesh] | None,
) -> tuple[Types, StepAnalysis]:
    """Returns the leaves' types with the batch of all processes, and the roles of the leaves."""
    options = step.options
    types = list(map(to_abstract, leaves))
    known_dims = step.given_dims
    is_joined = False
    if _spans_processes(options, given):
        batch = find_passed_batch(step, types, leaves, given, {})
        own_types, types = types, batch.join_across_processes(types, leaves)
        is_joined = any(own_types[index].shape != types[index].shape for index in batch.dims)
        known_dims = {index: batch.dims.get(index) for index in range(len(leaves))}
    num_parts = _count_batch_parts(options, given or previous)
    analysis = analyze_step(step, types, given, {}, known_dims, num_parts)
    if is_joined:
        dims = [analysis.leaves[index].dims[dim] for index, dim in analysis.batch_dims.items()]
        check_no_pairing(options.caller, analysis.graph, dims)
    return types, analysis


def _batch_affects_result(options: JitOptions, mesh: Decision[Mesh] | None) -> bool:
    """Checks whether the step would compute something else if other arrays were its batch."""
    if _spans_processes(options, mesh) and may_be_local(options.host_batch):
        return True
    # A codec rounds the gradient of each part of the batch, so other parts give another result.
    return options.codec is not None or options.fsdp_codec is not None or options.loss_per_part


def get_planner_shardings(step: FlatUserStep, leaves: Sequence[Any]) -> list[NamedSharding | None]:
    """Returns the sharding of each leaf that is on a mesh, with the planner's axis names."""
    shardings = list(map(get_mesh_sharding, leaves))
    return step.tracer.user.to_planner(shardings) if step.tracer.user else shardings


def plan_workers(
    step: FlatUserStep,
    leaves: Sequence[Any],
    stacked: Collection[int],
    num_workers: int,
    mesh: Decision[Mesh] | None,
    is_first_plan: bool,
) -> ProgramSignature:
    """Plans the step of one worker, and maps it over all. Every process must call this.

    Args:
      step: The step.
      leaves: Its arguments in this process, as arrays or types.
      stacked: The indices of the leaves with a worker dim.
      num_workers: The size of that dim.
      mesh: The mesh, or None to choose the axes within a worker.
      is_first_plan: Whether this is the step's first plan.
    """
    types = list(map(to_abstract, leaves))
    options = step.options
    axes = {WORKERS: num_workers}
    worker_mesh = given = None
    if mesh is not None:
        worker_mesh = dataclasses.replace(mesh, value=get_mesh_of_one_worker(mesh.value))
        if mesh.chosen_by == "user":
            given = worker_mesh

    # 1. Find the batch, and analyze the step at the shapes that one worker sees.
    batch = find_passed_batch(step, _unstack(types, stacked), leaves, given, axes, stacked)
    with_known_role = {*stacked, *batch.dims, *step.given_dims}
    check_no_worker_dim(step, find_worker_results(step, leaves) - with_known_role)
    if _spans_processes(options, mesh):
        types = batch.join_across_processes(types, leaves)
    worker_types = batch.divide_among_workers(_unstack(types, stacked), stacked, num_workers)
    unstacked = (index for index in range(len(leaves)) if index not in stacked)
    known_dims = {index: batch.dims.get(index) for index in unstacked}
    num_parts = _count_batch_parts(options, mesh) // num_workers
    try:
        analysis = analyze_step(step, worker_types, given, axes, known_dims, num_parts)
    except SHAPE_ERRORS as error:
        error.add_note(
            f"{CALLER}: each worker gets 1/{num_workers} of the batch, so a carry in its state, or "
            "a batch size in the code, must have that size."
        )
        raise
    check_loss_options(analysis, is_first_plan)
    options = check_accumulation(analysis, options, worker_mesh, is_first_plan)

    # 2. Choose one worker's layout, given the current shardings of its state.
    shardings: list[NamedSharding | None] = [None] * len(leaves)
    if mesh and worker_mesh:
        current = get_planner_shardings(step, leaves)
        for index in stacked:
            sharding = current[index]
            if sharding and sharding.mesh == mesh.value:
                shardings[index] = NamedSharding(worker_mesh.value, P(*sharding.spec[1:]))
    devices = _list_devices(options, mesh)
    options = _for_one_worker(options, devices, num_workers, _has_ragged_dots(analysis))
    layout = choose_step_layout(analysis, options, worker_mesh, leaves, shardings, is_first_plan)

    # 3. Repeat that layout for all workers.
    if mesh is None:
        sizes = {**layout.mesh.value.shape, **axes}
        mesh = Decision(resolve_mesh(sizes, devices, CALLER), "jdml", "the most workers that fit")
    workers = WorkerMapping(mesh, layout, stacked, batch.dims)
    _ = workers.shared_results  # Computed now, so that its errors come before any state exists.
    sets_mesh = given is not None or options.rules is not None
    return ProgramSignature(layout, types, workers, sets_mesh)


def _unstack(types: Types, stacked: Collection[int]) -> Types:
    """Removes the worker dim."""
    unstacked = list(types)
    for index in stacked:
        unstacked[index] = types[index].update(shape=types[index].shape[1:])
    return unstacked


def _list_devices(options: JitOptions, mesh: Decision[Mesh] | None) -> list[Any]:
    if mesh:
        return list(mesh.value.devices.flat)
    return list(options.devices or jax.devices())


def _spans_processes(options: JitOptions, mesh: Decision[Mesh] | None) -> bool:
    devices = _list_devices(options, mesh)
    return jax.process_count() > 1 and len({device.process_index for device in devices}) > 1


def _count_batch_parts(options: JitOptions, mesh: Decision[Mesh] | None) -> int:
    """Returns the most shards that a batch may get, times a given number of micro-batches."""
    num_shards = count_batch_shards(mesh.value) if mesh else len(_list_devices(options, mesh))
    return num_shards * options.num_parts


def _has_ragged_dots(analysis: StepAnalysis) -> bool:
    for site in analysis.sites:
        names = map(get_primitive_name, walk_equations(site.loss.jaxpr))
        if any(name in RAGGED_MATMULS for name in names):
            return True
    return False


def _for_one_worker(
    options: JitOptions, devices: Sequence[Any], num_workers: int, has_experts: bool
) -> JitOptions:
    """Returns the options with which the planner sees the devices of the first worker."""
    if not options.limits_memory:
        return options
    sizes: Any = options.mesh if isinstance(options.mesh, Mapping) else {"model": "auto"}
    if options.mesh is None:
        sizes = {"fsdp": "auto", "expert": "auto" if has_experts else 1, **sizes}
    return dataclasses.replace(
        options,
        # A size of "auto" keeps the search on, even if only the number of workers was open.
        mesh={"stage": "auto", **sizes, WORKERS: 1},
        devices=devices[: len(devices) // num_workers],
        memory=options.budget(devices).usable,  # Only some processes own those devices.
    )
