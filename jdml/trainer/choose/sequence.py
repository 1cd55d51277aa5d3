"""Checks that the axis ``seq`` can split a ``Trainer``'s model, and says what it does."""

from typing import NoReturn

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.plan.step_plan import Decision, chooser
from jdml.rewrite.attention.fuse import fuse_attention, report_on
from jdml.rewrite.attention.report import RECOMPUTE, Site
from jdml.sharding.auto.infer import trace_loss
from jdml.sharding.auto.placement import Placement
from jdml.sharding.auto.positions import SEQ, Positions
from jdml.sharding.auto.traffic import shares_of
from jdml.sharding.fit import axes_of
from jdml.sharding.kernel_exchange import has_positions
from jdml.sharding.platforms import first_device
from jdml.train.step.assembly import WORKERS
from jdml.trainer.task.task import Task

_OTHER_AXES = "give these devices to 'fsdp' or 'model'"


def _splits_positions(task: Task, mesh: Mesh) -> bool:
    """Whether the Trainer splits the positions; with a rule for the axis, the model does."""
    rules = task.options.rules
    has_rule = rules is not None and any(SEQ in axes_of(x) for _, x in rules.activations.table)
    return mesh.shape.get(SEQ, 1) > 1 and not has_rule


def choose_sequence(task: Task, mesh: Mesh, specs: PyTree) -> Decision[bool]:
    """Whether jdml splits the positions, and how.

    Raises:
      ValueError: the model's attention is neither jdml's nor recognized, the axis does not divide
        the positions, or another argument rules the axis out.
    """
    if not _splits_positions(task, mesh):
        return Decision(False, chooser(not task.options.plans_mesh))
    parts, flat_specs = mesh.shape[SEQ], jax.tree.leaves(specs)
    if not task.options.constrain_activations:
        refuse_sequence(mesh, "constrain_activations=False forbids that; leave it out")
    if any(SEQ in axes_of(entry) for spec in flat_specs for entry in spec):
        refuse_sequence(mesh, "the specs shard a weight over it; shard weights over 'fsdp'")
    device = first_device(mesh)
    fused = fuse_attention(task.loss, device=device)
    graph = trace_loss(fused, task.params, task.batch, **task.keywords_of_loss)
    positions = Positions(graph, parts)
    if not positions.longest or positions.other_attention():
        kept = report_on(task.jaxpr, task.params, 0, device).kept
        refuse_sequence(mesh, _foreign_attention(positions, kept))
    if positions.longest % parts:
        refuse_sequence(
            mesh,
            f"it does not divide the length {positions.longest:,} of the attention at "
            f"{positions.longest_line}; use {positions.longest + -positions.longest % parts:,}",
        )
    placement = Placement(graph, flat_specs, mesh.shape, (WORKERS, "fsdp"))
    first = (
        f"{SEQ!r} splits the {positions.longest:,} positions, {positions.longest // parts:,} for "
        "each device"
    )
    effects = (first, *_costs_of_kernels(positions, placement, task.accumulate))
    return Decision(True, chooser(not task.options.plans_mesh), effects=effects)


def refuse_sequence(mesh: Mesh, reason: str) -> NoReturn:
    """Raises the ``ValueError`` for a task whose positions cannot be split."""
    raise ValueError(f"Trainer: {SEQ}={mesh.shape[SEQ]} is to split the positions, but {reason}.")


def _foreign_attention(positions: Positions, kept: tuple[Site, ...]) -> str:
    """Names the attention that needs whole sequences, and the change that would split it."""
    remedy = f"Call jdml.models.attention.dot_product_attention in the model, or {_OTHER_AXES}"
    if node := positions.other_attention():
        kept = tuple(site for site in kept if site.line == node.line)
        if not kept:
            return f"the matmul at {node.line} takes all their pairs. {remedy}"
    if not kept:
        by_rules = f"jdml's own decoder needs rules= with seq={SEQ!r}"
        return f"no attention was found in the loss. {remedy}; {by_rules}"
    site = kept[0]
    found = f"the attention at {site.line} is not jdml's and cannot be replaced: {site.reason}"
    if site.change in (None, RECOMPUTE):
        return f"{found}. Change that, or {_OTHER_AXES}"
    return f"{found}. To split it, {site.change}"


def _costs_of_kernels(positions: Positions, placement: Placement, accumulate: int) -> list[str]:
    """A line for each attention whose work or memory the axis does not divide in full."""
    lines = []
    for node in positions.kernels.values():
        if (padding := shares_of(node, placement, accumulate).padding) > 1:
            lines.append(
                f"{SEQ!r} does not divide the heads of the attention at {node.line}, so a device "
                f"computes {padding:.2g} times its share of it"
            )
        if any(not has_positions(x) and min(x.shape[-2:]) > 1 for x in node.operands):
            lines.append(
                f"every device holds the whole mask of the attention at {node.line}; is_causal, "
                "segment_ids and key_value_seq_lengths need no mask"
            )
    return list(dict.fromkeys(lines))
