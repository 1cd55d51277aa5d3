"""Decides what the ``seq`` axis of a step's mesh shards: attention's sequence, or spatial rows.

jdml can shard the sequence dimension of an unmodified model if all of its attention is jdml's fused
attention, or can be rewritten to it. In a convolutional model, it shards a spatial dim instead.
``choose_sharding`` uses this module to check that, and to report overheads or explain what the user
has to change.
"""

import math
from typing import NoReturn

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.costs.traced.analysis import get_loss_analysis
from jdml.compiler.drivers.loss import apply_attention_fusion
from jdml.compiler.gradient_passes.auto_sharding.infer import trace_loss
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement
from jdml.compiler.gradient_passes.auto_sharding.sequence_dims import SequenceDims
from jdml.compiler.gradient_passes.auto_sharding.spatial_dims import (
    SpatialDims,
    is_convolutional,
    is_sequence_model,
)
from jdml.compiler.gradient_passes.auto_sharding.traffic import get_head_partition
from jdml.compiler.loss_passes.attention.fuse import explain_traced_attention
from jdml.compiler.loss_passes.attention.report import REMAT_ADVICE, Site
from jdml.compiler.passes import LossSettings, run_loss_passes
from jdml.compiler.planning.spatial import describe_rows
from jdml.compiler.step_plan import (
    Decision,
    FusedAttention,
    ShardedPositions,
    ShardedRows,
    get_decision_source,
)
from jdml.compiler.task import LossTask, PureLoss
from jdml.sharding.mesh import SEQ, get_batch_axes
from jdml.sharding.operations.kernel_exchange import is_sequence_sharded
from jdml.sharding.platforms import first_device
from jdml.sharding.trees.divisibility import entry_to_axes

_USE_OTHER_AXES = "give these devices to 'fsdp' or 'model'"


def _shards_sequence(task: LossTask, mesh: Mesh) -> bool:
    """Checks whether the mesh has a ``seq`` axis that the user's sharding rules do not handle."""
    if mesh.shape.get(SEQ, 1) == 1:
        return False
    rules = task.options.rules
    if rules is None:
        return True
    return not any(SEQ in entry_to_axes(axes) for _, axes in rules.activations.table)


def choose_sequence(
    task: LossTask, mesh: Mesh, specs: PyTree, fusion: FusedAttention, fused_loss: PureLoss
) -> Decision[ShardedPositions | None]:
    """Decides what ``seq`` shards, with messages on the effects.

    ``fused_loss`` is the task's loss with ``fusion``, which it gets without that axis.

    Raises:
      ValueError: the model has neither convolutions nor attention that jdml can fuse, the sequence
        length is not divisible by the axis size, or another argument rules the axis out.
    """
    chosen_by = get_decision_source(not task.options.plans_mesh)
    if not _shards_sequence(task, mesh):
        return Decision(None, chosen_by)
    num_shards = mesh.shape[SEQ]
    if not task.options.constrain_activations:
        raise_sequence_error(task, mesh, "constrain_activations=False forbids that; leave it out")
    device = first_device(mesh)
    fused = run_loss_passes(task.loss, LossSettings(device=device, min_attention_length=0))
    graph = trace_loss(fused, task.params, task.batch, **task.loss_keywords)
    dims = SequenceDims(graph, num_shards)
    kept = explain_traced_attention(task.jaxpr, task.params, min_length=0, device=device).kept
    placement = ArrayPlacement(graph, jax.tree.leaves(specs), mesh.shape, get_batch_axes(mesh))
    overheads = _describe_kernel_overheads(dims, placement, task.accumulate)
    # A vision transformer has a convolution too, but its attention decides.
    has_rows = is_convolutional(graph) or not (dims.max_length or kept)
    # Beside sharded rows, attention can stay unfused and shard its queries. That suits too few
    # heads, and fuse_attention=False.
    may_stay_unfused = bool(overheads) or fusion.min_length is None
    if has_rows and (may_stay_unfused or not is_sequence_model(dims)):
        if rows := _choose_rows(task, mesh, specs, fusion, fused_loss):
            return rows
        if is_convolutional(graph) and not dims.max_length:
            reason = f"no convolution has {num_shards} rows; {_USE_OTHER_AXES}"
            raise_sequence_error(task, mesh, reason)
    if not dims.max_length or dims.find_unfused_attention():
        raise_sequence_error(task, mesh, _describe_unshardable_attention(dims, kept))
    length = _find_divisible_length(task, mesh, dims)
    summary = f"{SEQ!r} splits the {length:,} positions, {length // num_shards:,} for each device"
    row_lines = describe_rows(graph, jax.tree.leaves(specs), mesh) if has_rows else []
    return Decision("sequence", chosen_by, effects=(summary, *row_lines, *overheads))


def _find_divisible_length(task: LossTask, mesh: Mesh, dims: SequenceDims) -> int:
    """Returns the length of the longest attention that ``seq`` divides, or raises an error."""
    length = dims.max_length
    num_shards = dims.axis_size
    if length % num_shards:
        # Fused attention pads other lengths, so the axis need only divide one attention's length.
        lengths = (output.shape[-2] for output in dims.kernels)
        length = max((other for other in lengths if other % num_shards == 0), default=length)
    if length % num_shards:
        padded_length = math.ceil(length / num_shards) * num_shards
        raise_sequence_error(
            task,
            mesh,
            f"it does not divide the length {length:,} of the attention at "
            f"{dims.max_length_line}; use {padded_length:,}",
        )
    return length


def _choose_rows(
    task: LossTask, mesh: Mesh, specs: PyTree, fusion: FusedAttention, fused_loss: PureLoss
) -> ShardedRows | None:
    """Returns the decision to shard a spatial dim, or None if no array has enough rows."""
    weight_specs = jax.tree.leaves(specs)

    def describe(loss: PureLoss) -> tuple[str, ...]:
        graph = get_loss_analysis(loss, task.params, task.batch, **task.loss_keywords).graph
        if not (lines := describe_rows(graph, weight_specs, mesh)):
            return ()
        placement = ArrayPlacement(graph, weight_specs, mesh.shape, get_batch_axes(mesh))
        rows = SpatialDims(graph, mesh.shape[SEQ])
        return *lines, *_describe_kernel_overheads(rows, placement, task.accumulate)

    if not (effects := describe(fused_loss)):
        return None
    unfused_effects = effects
    if fusion.report.has_slow_tiles:  # The planner's loop may choose to store the scores.
        unfused = fusion._replace(stores_scores=True)
        unfused_effects = describe(apply_attention_fusion(task, unfused, first_device(mesh)))
    chosen_by = get_decision_source(not task.options.plans_mesh)
    return ShardedRows("rows", chosen_by, effects=effects, unfused_effects=unfused_effects)


class UnshardableSequenceError(ValueError):
    """The mesh has a ``seq`` axis, but the positions of a loss cannot be sharded."""


def raise_sequence_error(task: LossTask, mesh: Mesh, reason: str) -> NoReturn:
    raise UnshardableSequenceError(
        f"{task.caller}: {SEQ}={mesh.shape[SEQ]} is to split the positions, but {reason}."
    )


def _describe_unshardable_attention(dims: SequenceDims, unfused: tuple[Site, ...]) -> str:
    remedy = f"Call jdml.models.attention.dot_product_attention in the model, or {_USE_OTHER_AXES}"
    scores_matmul = dims.find_unfused_attention()
    if scores_matmul:
        unfused = tuple(site for site in unfused if site.line == scores_matmul.line)
        if not unfused:  # It pairs all positions, but the rewrite does not see attention in it.
            return f"the matmul at {scores_matmul.line} takes all their pairs. {remedy}"
    if not unfused:
        by_rules = f"jdml's own decoder needs rules= with seq={SEQ!r}"
        return f"no attention was found in the loss, and no convolution. {remedy}; {by_rules}"
    site = unfused[0]
    problem = f"the attention at {site.line} is not jdml's and cannot be replaced: {site.reason}"
    if site.change in (None, REMAT_ADVICE):  # Remat would save memory, but not allow sharding.
        return f"{problem}. Change that, or {_USE_OTHER_AXES}"
    return f"{problem}. To split it, {site.change}"


def _describe_kernel_overheads(
    dims: SequenceDims, placement: ArrayPlacement, accumulate: int
) -> list[str]:
    """Returns a message for each attention with padded heads or a replicated mask."""
    lines = []
    for node in filter(dims.exchanges_heads, dims.kernels.values()):
        padding = get_head_partition(node, placement, accumulate).padding_factor
        if padding > 1:
            lines.append(
                f"{SEQ!r} does not divide the heads of the attention at {node.line}, so a device "
                f"computes {padding:.2g} times its share of it"
            )
        replicated = [operand for operand in node.operands if not is_sequence_sharded(operand)]
        # A mask is large only if it is broadcast over neither queries nor keys.
        if any(min(mask.shape[-2:]) > 1 for mask in replicated):
            lines.append(
                f"every device holds the whole mask of the attention at {node.line}; is_causal, "
                "segment_ids and key_value_seq_lengths need no mask"
            )
    return list(dict.fromkeys(lines))
