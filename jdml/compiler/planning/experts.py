"""Lists the sizes that the mesh axis ``expert`` may have, and recommends one for a user's mesh."""

from collections.abc import Mapping

from jdml.compiler.planning.costs import TaskCosts
from jdml.plan.layout import Layout, split_off_experts
from jdml.runtime.wording import format_bytes
from jdml.sharding.auto.experts import EXPERT, check_expert_axis
from jdml.sharding.programs.gpus import GPUS_PER_NODE

_MIN_SAVING = 3
"""The axis is recommended only if it divides a step's bytes by at least this factor."""


def list_expert_sizes(costs: TaskCosts, fixed: Mapping[str, int]) -> list[int]:
    """Returns the sizes above 1 that the search may give to the axis ``expert``.

    Raises:
      ValueError: the user's size does not suit the experts.
    """
    task, case = costs.task, costs.model.base_case
    if (size := fixed.get(EXPERT)) == 1:
        return []
    if size is not None:
        if not case.has_given_specs:
            check_expert_axis(task.caller, case.mixtures.graph, size)
        return [size]
    has_conflict = task.options.privacy is not None or task.options.fsdp_codec is not None
    if has_conflict or case.has_given_specs or not task.auto_shards_activations:
        return []
    # A batched matmul need not belong to a mixture, and can keep its weights sharded over `fsdp`.
    is_wanted = case.mixtures.has_grouped or task.options.mesh is not None
    return case.mixtures.axis_sizes if is_wanted else []


def recommend_expert_axis(costs: TaskCosts, layout: Layout) -> list[str]:
    """Returns a message if FSDP gathers experts whose tokens would be far cheaper to send."""
    is_fsdp_alone = layout.fsdp > 1 and layout.expert == layout.stage == 1
    if not (
        is_fsdp_alone and costs.task.options.mesh and costs.model.base_case.mixtures.has_grouped
    ):
        return []

    def count_bytes(x: Layout) -> float:
        return sum(y.sent_bytes for y in costs.model.case(x, memory=1).predict(x).exchanges)

    sizes = [size for size in list_expert_sizes(costs, {}) if size <= GPUS_PER_NODE]
    best = min(split_off_experts([layout], sizes), key=count_bytes, default=layout)
    if count_bytes(layout) < _MIN_SAVING * count_bytes(best):
        return []
    mesh = {axis: size for axis, size in best.sizes.items() if size > 1}
    return [
        f"on this mesh, a device sends about {format_bytes(count_bytes(layout))} per step; "
        f"mesh={mesh} would send the tokens to their experts instead, for about "
        f"{format_bytes(count_bytes(best))}"
    ]
