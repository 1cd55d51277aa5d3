"""The parts with which both entry points keep a resumed run's number of workers.

The size of ``data`` is part of the result of a distributed method or a codec. If the planner has
chosen another size than the run's, an entry point tries the run's whole mesh, and then searches for
a mesh with the run's size. If neither fits, the planner's choice stands.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from jax.sharding import Mesh

from jdml.compiler.costs.layout import AXES, Layout
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.mesh import build_mesh, get_fixed_sizes
from jdml.compiler.step_plan import Decision, StepPlan
from jdml.runtime.wording import counted
from jdml.sharding.mesh import SEQ, WORKERS


def plans_workers(options: PlanOptions) -> bool:
    """Checks whether the user has left the size of ``data`` to the planner."""
    return options.plans_mesh and WORKERS not in get_fixed_sizes(options.mesh, options.caller)


def adds_seq_axis(plan: StepPlan, saved_sizes: Mapping[str, int]) -> bool:
    """Checks whether a plan shards positions, on as many devices as a run that did not.

    Such a run keeps its whole mesh, because a codec rounds each device's shard of a gradient.
    """
    has_same_devices = math.prod(saved_sizes.values()) == plan.mesh.value.size
    return plan.positions is not None and has_same_devices and saved_sizes.get(SEQ, 1) == 1


def find_device_obstacle(num_workers: int, options: PlanOptions, num_devices: int) -> str | None:
    """Returns why the devices do not allow this number of workers, or None if they do."""
    if num_devices % num_workers:
        return f"{counted(num_devices, 'device')} cannot be divided equally among the workers"
    fixed_sizes = get_fixed_sizes(options.mesh, options.caller)
    num_open_devices, remainder = divmod(
        num_devices // num_workers, math.prod(fixed_sizes.values())
    )
    has_other_open_axis = len(fixed_sizes) < len(AXES) - 1
    if remainder or (num_open_devices > 1 and not has_other_open_axis):
        return f"mesh={options.mesh} does not allow it on {counted(num_devices, 'device')}"
    return None


def rebuild_saved_mesh(
    sizes: Mapping[str, int], options: PlanOptions, devices: Sequence[Any], batch_size: int
) -> Decision[Mesh] | None:
    """Returns the run's own mesh, if it suits the devices, the options and the batch."""
    if not sizes or not sizes.keys() <= set(AXES) or math.prod(sizes.values()) != len(devices):
        return None
    fields: dict[str, Any] = dict(sizes)
    layout = Layout(**fields)
    has_fixed_sizes = layout.has_sizes(get_fixed_sizes(options.mesh, options.caller))
    # A pipeline may change the result, which only the search checks.
    if not has_fixed_sizes or batch_size % layout.num_batch_shards or layout.stage > 1:
        return None
    mesh = build_mesh(layout.sizes, devices, allows_uneven_slices=False)
    return Decision(mesh, "jdml", describe_kept(layout.data))


def describe_kept(num_workers: int) -> str:
    """Returns the reason for a mesh that has the run's number of workers."""
    return (
        f"the run keeps its {counted(num_workers, 'worker')}, since their number is part of its "
        f"result; to change it, give {WORKERS!r} a size in mesh="
    )


def describe_not_kept(num_workers: int, obstacle: str | ValueError) -> str:
    """Says why the number changes; ``obstacle`` is a clause, or the error of the last attempt."""
    if isinstance(obstacle, StepTooLargeError):
        obstacle = "the step would not fit in memory"
    elif isinstance(obstacle, ValueError):
        obstacle = "no such mesh suits this model, batch and devices"
    return f"the run cannot keep its {counted(num_workers, 'worker')}, because {obstacle}"
