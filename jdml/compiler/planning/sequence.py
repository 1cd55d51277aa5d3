"""Validates sequence (context) parallelism for a step whose mesh has a ``seq`` axis.

jdml can shard the sequence dimension of an unmodified model if all of its attention is jdml's fused
attention, or can be rewritten to it. ``choose_layout`` uses this module to check that, and to
report overheads or explain what the user has to change.
"""

from typing import NoReturn

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.task import LossTask
from jdml.plan.step_plan import Decision, get_decision_source
from jdml.rewrite.attention.fuse import explain_traced_attention, fuse_attention
from jdml.rewrite.attention.report import REMAT_ADVICE, Site
from jdml.sharding.auto.infer import trace_loss
from jdml.sharding.auto.placement import ArrayPlacement
from jdml.sharding.auto.sequence_dims import SequenceDims
from jdml.sharding.auto.traffic import get_head_partition
from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.kernel_exchange import is_sequence_sharded
from jdml.sharding.mesh import SEQ
from jdml.sharding.platforms import first_device
from jdml.train.step.assembly import get_batch_axes

_OTHER_AXES = "give these devices to 'fsdp' or 'model'"


def _shards_sequence(task: LossTask, mesh: Mesh) -> bool:
    """Checks whether the mesh has a ``seq`` axis that the user's sharding rules do not handle."""
    rules = task.options.rules
    has_rule = rules is not None and any(
        SEQ in entry_to_axes(x) for _, x in rules.activations.table
    )
    return mesh.shape.get(SEQ, 1) > 1 and not has_rule


def choose_sequence(task: LossTask, mesh: Mesh, specs: PyTree) -> Decision[bool]:
    """Decides whether jdml shards the sequence dimension, with messages on the effects.

    Raises:
      ValueError: the model's attention is neither jdml's nor recognized, the sequence length is not
        divisible by the axis size, or another argument rules the axis out.
    """
    if not _shards_sequence(task, mesh):
        return Decision(False, get_decision_source(not task.options.plans_mesh))
    num_shards, flat_specs = mesh.shape[SEQ], jax.tree.leaves(specs)
    if not task.options.constrain_activations:
        raise_sequence_error(task, mesh, "constrain_activations=False forbids that; leave it out")
    device = first_device(mesh)
    fused = fuse_attention(task.loss, device=device)
    graph = trace_loss(fused, task.params, task.batch, **task.loss_keywords)
    positions = SequenceDims(graph, num_shards)
    if not positions.max_length or positions.find_unfused_attention():
        unfused = explain_traced_attention(task.jaxpr, task.params, 0, device).kept
        raise_sequence_error(task, mesh, _describe_unshardable_attention(positions, unfused))
    if positions.max_length % num_shards:
        raise_sequence_error(
            task,
            mesh,
            f"it does not divide the length {positions.max_length:,} of the attention at "
            f"{positions.max_length_line}; use "
            f"{positions.max_length + -positions.max_length % num_shards:,}",
        )
    placement = ArrayPlacement(graph, flat_specs, mesh.shape, get_batch_axes(mesh))
    summary = (
        f"{SEQ!r} splits the {positions.max_length:,} positions, "
        f"{positions.max_length // num_shards:,} for each device"
    )
    effects = (summary, *_describe_kernel_overheads(positions, placement, task.accumulate))
    return Decision(True, get_decision_source(not task.options.plans_mesh), effects=effects)


def raise_sequence_error(task: LossTask, mesh: Mesh, reason: str) -> NoReturn:
    """Raises the ``ValueError`` for a task whose sequence dimension cannot be sharded."""
    raise ValueError(
        f"{task.caller}: {SEQ}={mesh.shape[SEQ]} is to split the positions, but {reason}."
    )


def _describe_unshardable_attention(positions: SequenceDims, unfused: tuple[Site, ...]) -> str:
    """Names the attention that needs unsharded sequences, and suggests a fix."""
    remedy = f"Call jdml.models.attention.dot_product_attention in the model, or {_OTHER_AXES}"
    if node := positions.find_unfused_attention():
        unfused = tuple(site for site in unfused if site.line == node.line)
        if not unfused:
            return f"the matmul at {node.line} takes all their pairs. {remedy}"
    if not unfused:
        by_rules = f"jdml's own decoder needs rules= with seq={SEQ!r}"
        return f"no attention was found in the loss. {remedy}; {by_rules}"
    site = unfused[0]
    problem = f"the attention at {site.line} is not jdml's and cannot be replaced: {site.reason}"
    if site.change in (None, REMAT_ADVICE):
        return f"{problem}. Change that, or {_OTHER_AXES}"
    return f"{problem}. To split it, {site.change}"


def _describe_kernel_overheads(
    positions: SequenceDims, placement: ArrayPlacement, accumulate: int
) -> list[str]:
    """Returns a message for each attention with padded heads or a replicated mask."""
    lines = []
    for node in positions.kernels.values():
        if (padding := get_head_partition(node, placement, accumulate).padding_factor) > 1:
            lines.append(
                f"{SEQ!r} does not divide the heads of the attention at {node.line}, so a device "
                f"computes {padding:.2g} times its share of it"
            )
        if any(not is_sequence_sharded(x) and min(x.shape[-2:]) > 1 for x in node.operands):
            lines.append(
                f"every device holds the whole mask of the attention at {node.line}; is_causal, "
                "segment_ids and key_value_seq_lengths need no mask"
            )
    return list(dict.fromkeys(lines))
