"""Chooses the number of workers for the state of ``step.init`` or ``step.restore``.

The state's shapes depend on the number of workers, so each candidate is traced and planned as a
*draft*. A draft has no effect on the step until ``StepPlans`` accepts it.
"""

import contextlib
import math
from typing import NamedTuple, Protocol

import jax
from jax.sharding import Mesh

from jdml.compiler.planning import kept_workers
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.mesh import get_fixed_sizes
from jdml.compiler.step_plan import Decision, fits_by_estimate, needs_seq
from jdml.custom_step.arguments import flatten_call
from jdml.custom_step.creation import TracedState
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.passed_batch import IndivisibleBatchError
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.step_layout import advising_on_size, check_state_fits, lay_out
from jdml.custom_step.workers.state_variation import StateArray
from jdml.sharding.mesh import WORKERS
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.step.call.planner import StepPlanner
from jdml.step.call.step_log import StepLog
from jdml.step.capture.arguments import CallArguments
from jdml.step.capture.user_mesh import get_planner_mesh
from jdml.train.saving.saved_mesh import SavedMesh


class StateDraft(NamedTuple):
    """A traced state, and the plan of the step for it.

    Attributes:
      call: The step's arguments, with types in place of the state's arrays.
      step_indices: The index of each array of the state among the leaves of that call.
      array_by_path: With workers, the arrays of the state.
    """

    traced: TracedState
    signature: ProgramSignature
    call: CallArguments
    step_indices: list[int]
    array_by_path: dict[str, StateArray]


class MakeDraft(Protocol):
    """Plans on a mesh, or chooses one. A mesh that ``is_saved`` overrides that of earlier plans."""

    def __call__(
        self, mesh: Decision[UserMesh] | None, num_workers: int | None, is_saved: bool = False
    ) -> StateDraft: ...


def draft_with_most_workers(
    make_draft: MakeDraft, options: JitOptions, mesh: Decision[UserMesh] | None
) -> StateDraft:
    """Returns the draft for a new run, with as many workers as the memory and the batch allow.

    A draft that fits only by sharding a spatial dim, such as the rows of images, is a last resort.
    It is chosen only if even the smallest number of workers needs that.
    """
    if not options.workers:
        return make_draft(mesh, None)
    *larger_counts, smallest_count = _list_worker_counts(options, get_planner_mesh(mesh))
    with_seq: StateDraft | None = None
    for num_workers in larger_counts:
        with contextlib.suppress(StepTooLargeError, IndivisibleBatchError):
            draft = make_draft(mesh, num_workers)
            check_state_fits(draft.signature)  # A worker with one device gets no estimate.
            if needs_seq(draft.signature.layout.mesh):
                with_seq = with_seq or draft
            # The number of workers changes the training result, so only estimates may choose it.
            elif fits_by_estimate(draft.signature.layout.mesh):
                return draft
    smallest = make_draft(mesh, smallest_count)
    return with_seq if with_seq and needs_seq(smallest.signature.layout.mesh) else smallest


def draft_with_saved_workers(
    make_draft: MakeDraft,
    options: JitOptions,
    planned: StateDraft,
    saved: SavedMesh,
    is_mesh_in_use: bool,
    log: StepLog,
) -> StateDraft | None:
    """Returns a draft with the checkpoint's size of "data", or None to keep the draft ``planned``.

    It tries the checkpoint's whole mesh, and then any mesh with that number of workers.
    """
    devices = list(options.devices or jax.devices())
    size = saved.num_workers if options.workers else _get_size_for_codec(saved, len(devices))
    planned_mesh = planned.signature.mesh
    plans = [loss.plan for loss in planned.signature.layout.losses]
    # A run that did not shard positions keeps its mesh, since a codec rounds each shard.
    adds_seq = any(kept_workers.adds_seq_axis(plan, saved.sizes) for plan in plans)
    if size is None or (size == planned_mesh.value.shape.get(WORKERS, 1) and not adds_seq):
        return None
    if planned_mesh.chosen_by == "user":  # An earlier call had arrays on the user's own mesh.
        return None
    reason = kept_workers.describe_kept(size)
    batch_size = planned.signature.layout.analysis.batch_size * (planned.traced.num_workers or 1)

    def draft_on_saved_mesh() -> StateDraft | None:
        mesh = kept_workers.rebuild_saved_mesh(saved.sizes, options, devices, batch_size)
        if mesh is None:
            return None
        user = Decision(UserMesh(mesh.value, mesh.value), mesh.chosen_by, mesh.reason)
        return make_draft(user, size if options.workers else None, is_saved=True)

    def draft_on_new_mesh() -> StateDraft | None:
        if not options.workers:
            return None
        mesh = make_draft(None, size).signature.mesh.value
        return make_draft(Decision(UserMesh(mesh, mesh), "jdml", reason), size)

    obstacle: str | ValueError | None
    obstacle = kept_workers.find_device_obstacle(size, options, len(devices))
    if is_mesh_in_use:
        obstacle = "the step already has a state; call restore before init and the step"
    for make in () if obstacle else (draft_on_saved_mesh, draft_on_new_mesh):
        try:
            if (draft := make()) is None:
                continue
            # This raises if the step does not fit in memory.
            with advising_on_size(draft.signature):
                StepPlanner(lay_out(draft.signature)).compile(flatten_call(draft.call)[0])
        except ValueError as error:
            obstacle = error
        else:
            return draft
    log(kept_workers.describe_not_kept(size, obstacle or "its mesh does not suit this step"))
    return None


def _get_size_for_codec(saved: SavedMesh, num_devices: int) -> int | None:
    """Returns the size of ``data`` to keep for ``codec=``, whose rounding depends on it.

    It is None on another number of devices, since the size affects nothing but that rounding. It
    is also None for a run with the size 1, which cannot have used the codec.
    """
    size = saved.sizes.get(WORKERS, 1)
    return size if size > 1 and math.prod(saved.sizes.values()) == num_devices else None


def _list_worker_counts(options: JitOptions, mesh: Decision[Mesh] | None) -> list[int]:
    """Returns the numbers of workers to try: [4, 2, 1] for 8 devices and a ``model`` axis of 2."""
    if mesh is not None:
        return [mesh.value.shape.get(WORKERS, 1)]
    fixed_sizes = get_fixed_sizes(options.mesh, CALLER)
    if WORKERS in fixed_sizes:
        return [fixed_sizes[WORKERS]]
    num_devices = len(options.devices or jax.devices())
    max_workers = max(num_devices // math.prod(fixed_sizes.values()), 1)
    if {"fsdp", "expert", "model"} <= fixed_sizes.keys():  # No other axis could take devices.
        return [max_workers]
    return [count for count in range(max_workers, 0, -1) if max_workers % count == 0]
