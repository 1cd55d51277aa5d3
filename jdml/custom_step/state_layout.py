"""Applies ``zero=`` and ``optimizer_memory=`` to the state of a custom step.

``zero=`` shards the optimizer's state, and possibly the parameters, over the batch axes (ZeRO).
``optimizer_memory=`` can keep the optimizer's state in host memory between steps.
"""

from collections.abc import Sequence
from typing import Any

from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.options import CALLER
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.trees.divisibility import log_notes
from jdml.step.layout.offload import HOST, check_memory, is_offloaded
from jdml.step.layout.zero import choose_zero_specs


def apply_zero(analysis: StepAnalysis, mesh: Mesh, specs: list[P]) -> list[P]:
    """Returns the spec of each leaf under ``zero=``, given its spec without that option.

    With ``workers=``, ``mesh`` is the part that holds one model replica.
    """
    step = analysis.step
    if not step.options.zero:
        return specs
    axes = [axis for axis in get_batch_axes(mesh) if mesh.shape[axis] > 1]
    param_keys = {analysis.get_dims_key(analysis.leaves[index]) for index in analysis.params}
    chosen = list(specs)
    for index, leaf in enumerate(analysis.leaves):
        if index in step.pinned_leaves or index in analysis.batch_dims:
            continue
        path = step.infos[index].path
        zero = choose_zero_specs(step.options.zero, {path: leaf}, {path: specs[index]}, mesh, axes)
        if index in analysis.optimizer_leaves:
            chosen[index] = zero.optimizer[path]
            log_notes(zero.notes)
        elif analysis.get_dims_key(leaf) in param_keys:  # a parameter, or a copy such as its EMA
            chosen[index] = zero.params[path]
    return chosen


def find_offloaded(analysis: StepAnalysis, mesh: Mesh, leaves: Sequence[Any]) -> frozenset[int]:
    """Returns the leaves that are in host memory before and after the step."""
    memory = analysis.step.options.optimizer_memory
    offloaded = set()
    if memory == HOST:
        check_memory(memory, mesh, CALLER)
        offloaded |= analysis.optimizer_leaves
    # An evaluation may get the whole state, and must not move the optimizer's part to the devices.
    needed = analysis.weights | analysis.batch_dims.keys() | analysis.changed_leaves
    for index, leaf in enumerate(leaves):
        if is_offloaded(leaf) and index not in needed:
            offloaded.add(index)
    return frozenset(offloaded)
