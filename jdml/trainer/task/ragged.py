"""Replaces ``jax.lax.ragged_dot`` in a planned loss with grouped matmuls.

Except on TPUs, ``ragged_dot`` multiplies every row with the kernels of all groups, which wastes
most of the work in a mixture of experts. The planner therefore applies
:func:`jdml.rewrite.group_ragged_dots`, which preserves the result. Calls that cannot be replaced
stay dense, and a message gives the reason.
"""

import dataclasses
from typing import Any

from jdml._checks import abridged
from jdml.rewrite import group_ragged_dots
from jdml.rewrite.ragged.group import find_ragged_dots
from jdml.trainer.task.loss_task import LossTaskT

_INSIDE_CUSTOM_PIPELINE = (
    "it is inside your own pipeline; apply jdml.rewrite.group_ragged_dots to its block"
)


def apply_grouped_matmuls(task: LossTaskT, device: Any) -> tuple[LossTaskT, list[str]]:
    """Rewrites the loss for this kind of device; returns the task, and messages on each call."""
    sites = [] if device.platform == "tpu" else list(dict.fromkeys(find_ragged_dots(task.jaxpr)))
    if sites and task.has_custom_pipeline:
        sites = [x._replace(obstacle=_INSIDE_CUSTOM_PIPELINE) for x in sites]
    lines = [
        f"the ragged_dot at {x.line} multiplies every row with all {x.num_groups} kernels, "
        f"because {x.obstacle}"
        for x in sites
        if x.obstacle
    ]
    if grouped := list(dict.fromkeys(x.line for x in sites if not x.obstacle)):
        lines.insert(0, f"grouped matmuls replace the ragged_dot at {abridged(grouped, 3)}")
        task = dataclasses.replace(task, loss=group_ragged_dots(task.loss, device=device))
    return task, lines
