"""Plans a step for one call: traces it at the right shapes, and chooses its layout.

The step is traced more than once if a process passes only its share of the batch, or if workers
divide it, because only a trace shows which arguments are the batch.
"""

import contextlib
import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import abridged
from jdml.aggregate.description import providing_wire
from jdml.communicate import Wire
from jdml.compiler.planning.mesh import resolve_mesh
from jdml.custom_step.analysis import StepAnalysis
from jdml.custom_step.arguments import FlatStep, to_abstract
from jdml.custom_step.checks import (
    check_accumulation,
    check_loss_options,
    check_no_worker_dim,
    find_worker_results,
)
from jdml.custom_step.layout import choose_step_layout, find_state_mesh
from jdml.custom_step.mixed_batches import propose_batch_sizes
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.program import ProgramSignature
from jdml.custom_step.specs import get_mesh_sharding
from jdml.custom_step.workers import WorkerMapping, get_mesh_of_one_worker
from jdml.plan.step_plan import Decision
from jdml.sharding.host_arrays import is_abstract, is_global
from jdml.sharding.host_batches import global_shapes
from jdml.sharding.jit_arguments import is_unbatched
from jdml.sharding.samples import split_batch_shapes
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.ragged import RAGGED_MATMULS
from jdml.tracing.walk import walk_equations
from jdml.train.step.assembly import WORKERS

Types = list[jax.ShapeDtypeStruct]

_SHAPE_ERRORS = (TypeError, ValueError, AssertionError)


def plan_step(
    step: FlatStep,
    leaves: Sequence[Any],
    given: Decision[Mesh] | None,
    previous: Decision[Mesh] | None,
) -> ProgramSignature:
    """Plans a step without workers. Every process must call this.

    Args:
      step: The step.
      leaves: Its arguments in this process, as arrays or types.
      given: The user's mesh, if any.
      previous: The mesh of the step's last plan for training, if any.
    """
    types, options = list(map(to_abstract, leaves)), step.options
    known_dims = step.given_dims
    if _spans_processes(options, given):
        dims, crossed = _find_batch_dims(step, types, leaves, given, {})
        types = _with_global_batch(step, types, leaves, dims, crossed)
        known_dims = {i: dims.get(i) for i in range(len(leaves))}
    analysis = _analyze(step, types, given, {}, known_dims)
    check_loss_options(analysis, is_first=previous is None)
    mesh = given or find_state_mesh(analysis, leaves) or previous
    options = check_accumulation(analysis, options, mesh, is_first=previous is None)
    shardings = list(map(get_mesh_sharding, leaves))
    layout = choose_step_layout(analysis, options, mesh, leaves, shardings)
    return ProgramSignature(layout, types, None, given is not None or options.rules is not None)


def plan_workers(
    step: FlatStep,
    leaves: Sequence[Any],
    stacked: Collection[int],
    num_workers: int,
    mesh: Decision[Mesh] | None,
    is_first: bool,
) -> ProgramSignature:
    """Plans the step of one worker, and maps it over all. Every process must call this.

    Args:
      step: The step.
      leaves: Its arguments in this process, as arrays or types.
      stacked: The indices of the leaves with a worker dim.
      num_workers: The size of that dim.
      mesh: The mesh, or None to choose the axes within a worker.
      is_first: Whether this is the step's first plan.
    """
    types, options, axes = list(map(to_abstract, leaves)), step.options, {WORKERS: num_workers}
    one = mesh and dataclasses.replace(mesh, value=get_mesh_of_one_worker(mesh.value))
    given = one if one and one.chosen_by == "user" else None

    def unstack(types: Types) -> Types:
        return [x.update(shape=x.shape[1:]) if i in stacked else x for i, x in enumerate(types)]

    dims, crossed = _find_batch_dims(step, unstack(types), leaves, given, axes, stacked)
    check_no_worker_dim(step, find_worker_results(leaves) - {*stacked, *dims, *step.given_dims})
    if _spans_processes(options, mesh):
        types = _with_global_batch(step, types, leaves, dims, crossed)
    _check_unambiguous(step, types, dims, crossed, "that the workers divide")
    _check_worker_batch(step, types, dims, stacked, num_workers)
    shards = [
        split_batch_shapes(x, dims[i], num_workers) if i in dims else x
        for i, x in enumerate(unstack(types))
    ]
    known_dims = {i: dims.get(i) for i in range(len(leaves)) if i not in stacked}
    try:
        analysis = _analyze(step, shards, given, axes, known_dims)
    except _SHAPE_ERRORS as error:
        error.add_note(
            f"{CALLER}: each worker gets 1/{num_workers} of the batch, so a carry in its state, or "
            "a batch size in the code, must have that size."
        )
        raise
    check_loss_options(analysis, is_first)
    options = check_accumulation(analysis, options, one, is_first)

    def get_worker_sharding(index: int) -> NamedSharding | None:
        sharding = get_mesh_sharding(leaves[index])
        if not (mesh and one and sharding and sharding.mesh == mesh.value and index in stacked):
            return None
        return NamedSharding(one.value, P(*sharding.spec[1:]))

    devices = list(mesh.value.devices.flat if mesh else options.devices or jax.devices())
    shardings = list(map(get_worker_sharding, range(len(leaves))))
    options = _for_one_worker(options, devices, num_workers, _has_ragged_dots(analysis))
    layout = choose_step_layout(analysis, options, one, leaves, shardings)
    if mesh is None:
        sizes = {**layout.mesh.value.shape, **axes}
        mesh = Decision(resolve_mesh(sizes, devices, CALLER), "jdml", "the most workers that fit")
    workers = WorkerMapping(mesh, layout, stacked, dims)
    workers.find_shared_results()  # Raises before anything is created.
    return ProgramSignature(layout, types, workers, given is not None or options.rules is not None)


class IndivisibleBatchError(ValueError):
    """The workers cannot get equal shards of the batch."""


def _analyze(
    step: FlatStep,
    types: Types,
    mesh: Decision[Mesh] | None,
    axes: Mapping[str, int],
    known_dims: dict[int, int | None],
) -> StepAnalysis:
    with providing_wire(lambda _: Wire(jax.random.key(0))):
        trace = step.trace(types, mesh.value if mesh else None, axes)
    return StepAnalysis(step, trace, known_dims)


def _find_batch_dims(
    step: FlatStep,
    types: Types,
    leaves: Sequence[Any],
    mesh: Decision[Mesh] | None,
    axes: Mapping[str, int],
    state: Collection[int] = (),
) -> tuple[dict[int, int], list[int]]:
    """Analyzes a step whose batch does not have its final size yet.

    Returns:
      Leaf index → batch dim, and the result of ``StepAnalysis.find_crossed_batches``.
    """
    dims: Mapping[int, int | None]
    try:
        analysis = _analyze_as_passed(step, types, leaves, mesh, axes)
        dims, crossed = analysis.batch_dims, analysis.find_crossed_batches()
    except _SHAPE_ERRORS as error:
        # The step may have its batch size in the code. Any other error recurs in the next trace.
        if not step.given_dims:
            for note in _explain_shapes(step, leaves, state):
                error.add_note(note)
            error.add_note(
                f"{CALLER} traced the step with the arrays as they were passed, to find the batch. "
                "If the step needs another batch size, name the batch with sample_dims=."
            )
            raise
        dims, crossed = step.given_dims, []
    return {i: dim for i, dim in dims.items() if dim is not None and i not in state}, crossed


def _explain_shapes(step: FlatStep, leaves: Sequence[Any], state: Collection[int]) -> list[str]:
    """Returns hints for a shape error in a step that may have got another step's results."""
    if from_workers := find_worker_results(leaves) - set(state):
        path = step.infos[min(from_workers)].path
        return [f"{path} may have a worker dim; x.reshape(-1, *x.shape[2:]) turns it into a batch."]
    if any(map(is_global, leaves)):
        return ["A step's per-example results have the batch size of all processes together."]
    return []


def _analyze_as_passed(
    step: FlatStep,
    types: Types,
    leaves: Sequence[Any],
    mesh: Decision[Mesh] | None,
    axes: Mapping[str, int],
) -> StepAnalysis:
    """Analyzes a step with one process's shapes, also if a part of its batch is global."""
    try:
        return _analyze(step, types, mesh, axes, step.given_dims)
    except _SHAPE_ERRORS:
        if jax.process_count() == 1 or step.options.host_batch == "global":
            raise
        for resized in propose_batch_sizes(step, types, leaves):
            with contextlib.suppress(*_SHAPE_ERRORS, IndexError):
                analysis = _analyze(step, resized.types, mesh, axes, step.given_dims)
                if resized.dims.items() <= analysis.batch_dims.items():
                    return analysis
        raise


def _spans_processes(options: JitOptions, mesh: Decision[Mesh] | None) -> bool:
    devices = mesh.value.devices.flat if mesh else options.devices or jax.devices()
    return jax.process_count() > 1 and len({x.process_index for x in devices}) > 1


def _with_global_batch(
    step: FlatStep, types: Types, leaves: Sequence[Any], dims: Mapping[int, int], crossed: list[int]
) -> Types:
    """Returns the types of the leaves after the batches of all processes have been joined."""
    # A shape is already global, such as that of a carry which `init` is about to create.
    paths = {i: step.infos[i].path for i in dims if not is_abstract(leaves[i])}
    if dims and not paths:
        return types
    batch = {path: leaves[i] for i, path in paths.items()}
    sample_dims = {path: dims[i] for i, path in paths.items()}
    shapes = global_shapes(batch, step.options.host_batch, sample_dims, caller=CALLER)
    joined = [shapes[paths[i]] if i in paths else x for i, x in enumerate(types)]
    if any(joined[i].shape != types[i].shape for i in dims):
        _check_unambiguous(step, joined, dims, crossed, "that the processes join")
    return joined


def _check_unambiguous(
    step: FlatStep, types: Types, dims: Mapping[int, int], crossed: list[int], use: str
) -> None:
    """Raises ``ValueError`` if an array with an inferred batch dim may be a shared table."""
    inferred = (i for i in dims if i not in step.given_dims)
    paths = {types[i].shape[dims[i]]: step.infos[i].path for i in inferred}
    sizes = abridged([f"{path} has {size}" for size, path in paths.items()], 3)
    names = " and ".join(step.infos[i].path for i in crossed)
    reason = f"the step pairs all rows of {names}" if crossed else f"its sizes differ ({sizes})"
    if crossed or len(paths) > 1:
        raise ValueError(
            f"{CALLER}: the batch {use} is ambiguous, because {reason}. Specify which arrays hold "
            "examples, as in sample_dims={'batch': 0, 'table': None}."
        )


def _check_worker_batch(
    step: FlatStep, types: Types, dims: Mapping[int, int], stacked: Collection[int], count: int
) -> None:
    for i, dim in dims.items():
        if types[i].shape[dim] % count:
            raise IndivisibleBatchError(
                f"{CALLER}: {step.infos[i].path} has {types[i].shape[dim]} examples, which {count} "
                f"workers cannot share; pass a multiple of {count}."
            )
    others = [i for i in range(len(types)) if i not in stacked and i not in step.given_dims]
    if not dims and (paths := [step.infos[i].path for i in others if not is_unbatched(types[i])]):
        raise ValueError(
            f"{CALLER}: the step does not show which of {abridged(paths, 4)} is the batch that the "
            "workers divide. Name it, as in sample_dims={'batch': 0, 'table': None}."
        )


def _has_ragged_dots(analysis: StepAnalysis) -> bool:
    equations = (x for site in analysis.sites for x in walk_equations(site.loss.jaxpr))
    return any(get_primitive_name(x) in RAGGED_MATMULS for x in equations)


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
        mesh={**sizes, WORKERS: 1, "stage": "auto"},
        devices=devices[: len(devices) // num_workers],
        memory=options.budget(devices).usable,  # Only some processes own those devices.
    )
