"""Replaces ``jax.lax.ragged_dot`` in a planned loss with grouped matmuls, and reports on that.

A dropless mixture of experts sorts the tokens of the global batch. Except on TPUs, its
``ragged_dot`` also multiplies every row with the kernels of all groups. The planner therefore
applies :func:`jdml.rewrite.group_ragged_dots`, which removes both and preserves the result. A
message gives the reason for each sort or call that stays.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

from jdml._checks import abridged
from jdml.compiler.task import LossTaskT
from jdml.rewrite import group_ragged_dots
from jdml.rewrite.ragged.group import find_ragged_dots
from jdml.rewrite.ragged.local_routing import GlobalRouting, route_locally
from jdml.runtime.wording import format_bytes

_INSIDE_CUSTOM_PIPELINE = (
    "it is inside your own pipeline; apply jdml.rewrite.group_ragged_dots to its block"
)


def apply_grouped_matmuls(
    task: LossTaskT, device: Any, num_devices: int
) -> tuple[LossTaskT, list[str]]:
    """Rewrites the loss for devices of this kind; returns the task, and messages on its calls."""
    sites = list(dict.fromkeys(find_ragged_dots(task.jaxpr)))
    if sites and task.has_custom_pipeline:
        sites = [x._replace(obstacle=_INSIDE_CUSTOM_PIPELINE) for x in sites]
    lines = []
    if grouped := list(dict.fromkeys(x.line for x in sites if not x.obstacle)):
        lines.append(f"grouped matmuls replace the ragged_dot at {abridged(grouped, 3)}")
    lines += [
        f"the ragged_dot at {x.line} multiplies every row with all {x.num_groups} kernels, "
        f"because {x.obstacle}"
        for x in sites
        if x.obstacle
    ]
    if device.platform == "tpu":  # TPUs have an instruction for ragged_dot.
        lines = []
    if grouped and num_devices > 1:
        lines += _describe_global_routing(
            route_locally(task.jaxpr, device.platform)[1], num_devices
        )
    if grouped:
        task = dataclasses.replace(task, loss=group_ragged_dots(task.loss, device=device))
    return task, lines


def _describe_global_routing(mixtures: Sequence[GlobalRouting], num_devices: int) -> list[str]:
    """Returns one message for all mixtures whose sort remains, or none."""
    if not mixtures:
        return []
    largest = max(mixtures, key=lambda x: x.moved_bytes)
    # The backward pass moves the rows again. A row stays on its device only by chance.
    sent = 2 * sum(x.moved_bytes for x in mixtures) / num_devices * (1 - 1 / num_devices)
    return [
        f"the routing for the ragged_dot at {largest.line} sorts the global batch, because "
        f"{largest.reason}. For that, each device sends at least {format_bytes(sent)} per step; "
        "docs/parallelism/experts.md lists the forms that stay on their device"
    ]
