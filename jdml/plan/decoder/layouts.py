"""Enumerates the valid mesh layouts for the decoder, and explains why others are invalid.

A layout is valid if its axis sizes multiply to the number of chips, and evenly divide the batch and
the model dims that they shard. Each ``_find_*_conflict`` function returns a message or None.

``layout.seq``, ``layout.model`` and so on are axis sizes, whereas the argument ``seq`` is the
sequence length.
"""

import math
from collections.abc import Iterator
from typing import Any

from jdml.compiler.costs.chips.topology import Topology
from jdml.compiler.costs.layout import (
    AXES,
    Layout,
    enumerate_factorizations,
    find_size_conflict,
    parse_schedule,
)
from jdml.kernels.attention.blocks import block_size
from jdml.kernels.attention.order import check_divides
from jdml.models import TransformerConfig
from jdml.models.transformer.config import DIVIDED
from jdml.plan.decoder.layers import tensor_parallel_sizes
from jdml.plan.decoder.sharding import adapt_config


def find_rejection_reason(
    layout: Layout, config: TransformerConfig, topology: Topology, batch: int, seq: int
) -> str | None:
    """Returns why a layout is not possible for a global ``[batch, seq]`` of tokens, or None."""
    return (
        find_size_conflict(layout, topology, batch, allows_uneven_slices=False)
        or _find_weight_conflict(layout, config)
        or _find_expert_conflict(layout, config)
        or _find_stage_conflict(layout, config)
        or _find_sequence_conflict(layout, config, seq)
    )


def _find_weight_conflict(layout: Layout, config: TransformerConfig) -> str | None:
    if config.embed_dim % layout.fsdp:
        return f"fsdp={layout.fsdp} does not divide embed_dim={config.embed_dim}"
    sizes = tensor_parallel_sizes(config)
    if layout.stage == 1:  # pipelines do not shard the vocabulary
        sizes["vocab_size"] = config.vocab_size
    for name, size in sizes.items():
        if size % layout.model:
            return f"model={layout.model} does not divide {name}={size}"
    return None


def _find_expert_conflict(layout: Layout, config: TransformerConfig) -> str | None:
    if layout.expert == 1:
        return None
    if config.num_experts is None:
        return f"expert={layout.expert} needs a mixture of experts; this model has num_experts=None"
    if config.num_experts % layout.expert:
        sizes = [n for n in range(1, config.num_experts + 1) if config.num_experts % n == 0]
        return (
            f"expert={layout.expert} does not divide num_experts={config.num_experts}; sizes that "
            f"do: {', '.join(map(str, sizes))}"
        )
    return None


def _find_stage_conflict(layout: Layout, config: TransformerConfig) -> str | None:
    if layout.stage == 1:
        return None
    num_segments = layout.segments_per_stage
    if config.num_layers < layout.stage * num_segments:
        return (
            f"stage={layout.stage} with {num_segments} chunks each has more segments than "
            f"num_layers={config.num_layers}; at most {max(config.num_layers // num_segments, 1)} "
            "stages are possible"
        )
    try:
        parse_schedule(layout.schedule).check(layout.stage, layout.micro_batches)
    except ValueError as error:
        return str(error)
    return None


def _find_sequence_conflict(layout: Layout, config: TransformerConfig, seq: int) -> str | None:
    if layout.seq > 1 and any(config.has_delta):
        return f"seq={layout.seq}: gated delta-rule layers need whole sequences"
    config = adapt_config(config, layout)
    if config.attention not in DIVIDED:  # the algorithms for sharded sequences
        return None
    try:
        check_divides(seq, layout.seq, config.seq_order)
        length = seq // layout.seq
        chunks_per_shard = 2 if config.seq_order == "zigzag" else 1
        block_size(length // (chunks_per_shard if layout.seq > 1 else 1), config.attention_block)
    except ValueError as error:
        return f"seq={layout.seq}: {error}"
    heads = config.num_heads // layout.model
    if config.attention == "ulysses" and heads % layout.seq:
        return (
            f"attention='ulysses' shards the heads of a chip over seq={layout.seq}, which does "
            f"not divide {heads} (num_heads={config.num_heads}, model={layout.model}); use "
            "attention='ring'"
        )
    if layout.seq > 1 and config.num_experts is not None and config.capacity_factor is not None:
        return (
            f"seq={layout.seq} does not work with capacity_factor={config.capacity_factor}, which "
            "needs whole sequences; use capacity_factor=None (dropless)"
        )
    return None


def layouts(
    config: TransformerConfig, topology: Topology, batch: int, seq: int, schedule: str = "1f1b"
) -> list[Layout]:
    """Returns all valid layouts, with every valid number of micro-batches for pipelines.

    Pipelines whose stages do not divide the number of layers are left out.

    Args:
      config: The model.
      topology: The chips.
      batch: Samples per step, on all chips together.
      seq: Tokens per sample.
      schedule: The pipeline schedule.

    Raises:
      ValueError: no layout is possible; the message explains the nearest one.
    """
    reasons: dict[str, None] = {}  # an ordered set
    valid = []
    for layout in _enumerate_layouts(config, topology.num_chips, batch, schedule):
        reason = find_rejection_reason(layout, config, topology, batch, seq)
        if reason is None:
            valid.append(layout)
        else:
            reasons[reason] = None
    if not valid:
        # The more the model is sharded, the fewer shards the batch needs.
        nearest = [r for r in reasons if "batch" in r] or list(reasons)
        sizes = tensor_parallel_sizes(config).values()
        max_model = math.gcd(*sizes, config.vocab_size, topology.num_chips)
        shards = topology.num_chips // max_model
        raise ValueError(
            f"no mesh of {topology.num_chips} chips divides a batch of {batch}: {nearest[-1]}. The "
            f"number of heads limits model to {max_model}, so without pipeline and context "
            f"parallelism data × fsdp is at least {shards}; use a batch that is a multiple of "
            f"{shards}"
        )
    return valid


def enumerate_axis_sizes(
    config: TransformerConfig, num_chips: int, schedule: str = "1f1b"
) -> Iterator[dict[str, Any]]:
    """Yields all axis sizes that multiply to ``num_chips`` and do not exceed the model's dims."""
    max_sizes = {
        "model": math.gcd(*tensor_parallel_sizes(config).values()),
        "expert": config.num_experts or 1,
        "stage": config.num_layers // parse_schedule(schedule).chunks,
    }
    return enumerate_factorizations(num_chips, list(reversed(AXES)), max_sizes)


def _enumerate_layouts(
    config: TransformerConfig, num_chips: int, batch: int, schedule: str
) -> Iterator[Layout]:
    for sizes in enumerate_axis_sizes(config, num_chips, schedule):
        mesh = Layout(**sizes, schedule=schedule)
        if mesh.stage == 1:
            yield mesh
            continue
        if config.num_layers % (mesh.stage * mesh.segments_per_stage):
            continue
        local_batch = batch // mesh.num_batch_shards
        counts = [m for m in range(mesh.stage, local_batch + 1) if local_batch % m == 0]
        # If no count is valid, still yield a layout, so that its rejection gives a reason.
        for count in counts or [mesh.stage]:
            yield Layout(**sizes, schedule=schedule, micro_batches=count)
