"""The mesh of a ``Trainer``: from sizes, as given, or planned for the devices at hand."""

import dataclasses
import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh

from jdml import plan
from jdml._checks import is_int, refuse
from jdml.plan.device_memory import MemoryBudget
from jdml.plan.layout import AXES as _ALL_AXES
from jdml.plan.memory import gigabytes
from jdml.plan.planner import fastest, plainest
from jdml.sharding import make_mesh
from jdml.train.step.loss.fp8_scales import scales_of
from jdml.trainer.choose.costs import ABOUT_EQUAL, Costs
from jdml.trainer.choose.mesh_search import MeshSearch

AXES = ("data", "fsdp", "model")
"""The axes that every mesh from sizes has."""

_LEAST_BUBBLE = 9 / 8
"""The bubble of two stages with their eight micro-batches lengthens a step by this factor."""


def given_mesh(mesh: Any, devices: Sequence[Any] | None) -> Mesh:
    """The mesh of the argument ``mesh``, which is a ``Mesh`` or has sizes."""
    if isinstance(mesh, Mesh):
        if devices is not None:
            raise ValueError("Trainer: a Mesh has its devices; leave out devices=, or give sizes.")
        _check_axes(mesh.shape)
        return mesh
    if not isinstance(mesh, Mapping):
        refuse("Trainer", "mesh", mesh, "sizes such as {'data': 2, 'fsdp': 4}, a Mesh, or None")
    _check_axes(mesh)
    sizes = {axis: mesh.get(axis, 1) for axis in _ALL_AXES}
    if not all(is_int(size) and (size > 0 or size == -1) for size in sizes.values()):
        refuse("Trainer", "mesh", mesh, "positive sizes, -1 for all remaining devices, or 'auto'")
    used, devices = math.prod(sizes.values()), list(devices or jax.devices())
    # Every process needs devices, so only a single one can leave some out.
    if -1 not in sizes.values() and used <= len(devices) and jax.process_count() == 1:
        devices = devices[:used]
    unused = (1, -1) if used == -len(devices) else (1,)  # -1 is 1 if no devices remain
    return mesh_of({a: n for a, n in sizes.items() if a in AXES or n not in unused}, devices)


def _check_axes(sizes: Mapping[str, Any]) -> None:
    for axis in sizes:
        if axis not in _ALL_AXES:
            raise ValueError(
                f"Trainer: the mesh has the axis {axis!r}, which a Trainer cannot use. Its axes "
                f"are {', '.join(map(repr, _ALL_AXES))}."
            )


def _fixed_sizes(mesh: Any) -> dict[str, int]:
    """Of a mesh that is planned, the axes whose sizes are not open; a missing axis has size 1."""
    if mesh is None:
        return {}
    _check_axes(mesh)
    sizes = {axis: mesh.get(axis, 1) for axis in _ALL_AXES if mesh.get(axis) not in ("auto", -1)}
    if not all(is_int(size) and size > 0 for size in sizes.values()):
        refuse("Trainer", "mesh", mesh, "positive sizes, or 'auto' for a size that is planned")
    return sizes


def layout_of(mesh: Mesh, **pipeline: Any) -> plan.Layout:
    """The mesh for the planner; ``pipeline`` has further fields, such as ``micro_batches``."""
    fields: dict[str, Any] = {axis: mesh.shape.get(axis, 1) for axis in _ALL_AXES}
    fields["fsdp"] *= fields.pop("expert")  # which also divides the samples and the weights
    return plan.Layout(**fields, **pipeline)


def mesh_of(sizes: Mapping[str, int], devices: Sequence[Any]) -> Mesh:
    """A mesh on which ``data``, or else ``stage``, spans the network between slices of TPUs."""
    slices = {getattr(x, "slice_index", 0) for x in devices if x.platform == "tpu"}
    if len(slices) < 2:
        return make_mesh(sizes, None, devices)
    can_span = sizes["data"] == -1 or sizes["data"] % len(slices) == 0
    across = "data" if can_span or "stage" not in sizes else "stage"
    return make_mesh(sizes, {across: len(slices)}, devices)


def planned_mesh(
    costs: Costs,
    budget: MemoryBudget,
    advice: str = "",
    allows_stages: bool = True,
    unknown: str = "",
) -> tuple[Mesh, str]:
    """The best mesh by the planner's formulas, and the reason for it; nothing is compiled.

    The reason names the ``unknown`` operation, if the loss has one whose memory is not estimated.

    Raises:
      ValueError: no mesh fits; ``advice`` ends the message.
    """
    task, devices = costs.task, costs.devices
    fixed = _fixed_sizes(task.options.mesh)
    if len(devices) == 1 and math.prod(fixed.values()) == 1:
        return mesh_of(dict.fromkeys(AXES, 1), devices), "there is one device"
    allows_stages &= task.options.privacy is None and task.is_left_to_jdml
    allows_stages &= not scales_of(task.model_state)
    allows_stages &= fixed.get("stage") != 1
    by_speed = not task.has_workers and costs.knows_speed
    if fixed and not any(_layouts(costs, budget.limit, x) for x in (False, allows_stages)):
        raise ValueError(
            f"Trainer: the planner knows no mesh of {len(devices)} devices that has the sizes of "
            f"mesh={task.options.mesh} and suits this model and batch. Change them, or give all."
        )
    # The margin comes last for each loss, and pieces are the last resort.
    losses = itertools.chain([costs], (x for _, x in costs.in_pieces()))
    for tried, memory in ((x, size) for x in losses for size in (budget.usable, budget.limit)):
        if fitting := _fitting(tried, memory, by_speed, allows_stages):
            break
    else:
        if tried is not costs:
            advice = f". These figures are with huge arrays in pieces{advice}"
        elif any(costs.pieces):
            advice = f". With remat='auto', huge arrays can be computed in pieces{advice}"
        raise _fits_no_mesh(tried, budget.limit, costs.pieces.advice + advice)
    if by_speed:
        reason = "the fastest mesh that fits"
    elif task.has_workers:
        reason = "the most workers that fit"
    else:
        reason = "the most data parallelism that fits"
        least = min(x.recomputed for x in fitting)
        if plainest(fitting).recomputed > least:
            reason = "the mesh that recomputes the least"
        fitting = [x for x in fitting if x.recomputed == least]
    best = fastest(fitting, ABOUT_EQUAL) if by_speed else plainest(fitting)
    if task.num_rows % len(devices):  # which rules out the usual meshes
        reason += f" for the example's batch size of {task.num_rows}"
    needed = f"an estimated {gigabytes(best.memory.total)} of the {gigabytes(memory)} on a device"
    needed += f", unless the {unknown} needs more" if unknown else ""
    return mesh_of(_with_experts(best.layout, fixed).sizes, devices), f"{reason}, with {needed}"


def _layouts(costs: Costs, memory: float, with_stages: bool = False) -> list[plan.Layout]:
    """The possible layouts that have the sizes which the user has fixed."""
    case = costs.case(plan.Layout(), memory)
    if with_stages:
        case = dataclasses.replace(case, more_axes=(*case.more_axes, "stage"))
    return _allowed(costs, case.layouts())


def _allowed(costs: Costs, layouts: Sequence[plan.Layout]) -> list[plan.Layout]:
    fixed = _fixed_sizes(costs.task.options.mesh)
    return [x for x in layouts if _with_experts(x, fixed).has_sizes(fixed)]


def _with_experts(layout: plan.Layout, fixed: Mapping[str, int]) -> plan.Layout:
    """The planner counts the axis of experts as part of ``fsdp``; see :func:`layout_of`."""
    parts = math.gcd(layout.fsdp, fixed.get("expert", 1))
    return dataclasses.replace(layout, fsdp=layout.fsdp // parts, expert=parts)


def _fitting(
    costs: Costs, memory: float, by_speed: bool, allows_stages: bool
) -> list[plan.Prediction]:
    """The predictions for those layouts that fit and may be the best, the fastest first.

    Unless speed decides, micro-batches are accumulated only if no layout fits without.
    """
    layouts = _layouts(costs, memory)
    search = MeshSearch(costs, memory, layouts, accumulates=by_speed)
    fitting = search.fast() if by_speed else search.plain()
    # Finding the layers takes further traces, so it is left out where no pipeline can win.
    if allows_stages and (not fitting or (by_speed and _waits_long(fitting[0]))):
        case = costs.case(plan.Layout(), memory)
        search = MeshSearch(costs, memory, _allowed(costs, case.pipelines), accumulates=False)
        known_seconds = fitting[0].seconds if fitting else math.inf
        staged = search.fast(known_seconds) if by_speed else search.plain()
        # So does the check of a pipeline's results.
        if staged and staged[0].seconds < known_seconds and case.has_exact_pipelines():
            fitting += staged
    if not (fitting or by_speed):
        fitting = MeshSearch(costs, memory, layouts, accumulates=True).plain()
    return sorted(fitting, key=lambda x: x.seconds)


def _fits_no_mesh(costs: Costs, memory: float, advice: str) -> ValueError:
    """The planner's error, which says what would fit."""
    case = costs.case(plan.Layout(), memory)
    layouts = _layouts(costs, memory) or _layouts(costs, memory, with_stages=True)
    smallest = min(layouts, key=lambda x: case.predict(x).memory.total)
    case = costs.case(smallest, memory, max(costs.counts(smallest), default=None))
    try:
        plan.make_plan(case, only=layouts if costs.task.options.mesh else ())
    except ValueError as error:
        return ValueError(f"{error}{costs.why_undivided(smallest)}{advice}")
    return ValueError(f"Trainer: the step fits no mesh with {gigabytes(memory)} a device{advice}.")


def _waits_long(best: plan.Prediction) -> bool:
    """Whether exchanges cost a step more than the smallest bubble would."""
    working = max(best.compute_seconds, best.memory_seconds)
    return best.seconds > ABOUT_EQUAL * _LEAST_BUBBLE * working


def describe(mesh: Mesh) -> str:
    """Such as ``data=2 × fsdp=4 on 8 devices (cpu)``."""
    axes = " × ".join(f"{axis}={size}" for axis, size in mesh.shape.items() if size > 1)
    kind = f"({mesh.devices.flat[0].device_kind})"
    return f"{axes} on {mesh.size} devices {kind}" if axes else f"one device {kind}"
