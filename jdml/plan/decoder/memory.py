"""Predicts the memory that a step of the decoder needs on one chip.

Parameters, gradients and optimizer state are f32 shards, with 4 bytes for each of the chip's P
parameters: 4 P, 4 P, and 8 P for AdamW (and 4 P for each copy that the exchange stores). In
addition there are a copy of the layers' shards in the compute dtype, and the results of the forward
pass that are stored for each layer (*activations*). The rest (*temporaries*) is the larger of two
peaks. The first is the backward pass of a layer, with its gathered weights, its attention scores in
several forms, and some arrays of the size of the residual stream or of the hidden layer. The second
is the loss and its gradient, with the gathered head and its whole gradient, or a piece of both
(``jdml.models.head``).

With adapters the weights are frozen, in their own dtype, and only the adapters have gradients and
moments. Generation needs the weights, the cache, and one layer's arrays for the prompt.
"""

import math

from jdml.models import TransformerConfig
from jdml.models.delta_rule import CHUNK
from jdml.models.experts.dropless import SLACK, rows_of_round
from jdml.models.experts.placed import sizes_of
from jdml.models.transformer.config import AT_ONCE
from jdml.plan.chips.topology import Topology
from jdml.plan.decoder.layers import (
    count_kv_shards,
    delta_bytes,
    delta_layer_fraction,
    mean_over_layers,
)
from jdml.plan.decoder.sharding import adapt_config, get_weight_shards
from jdml.plan.decoder.step import ChipStep
from jdml.plan.layout import Layout
from jdml.plan.memory import Memory
from jdml.plan.ticks import get_pipeline_ticks

STREAM_COPIES = 6
"""Number of arrays [batch, seq, embed] that a layer needs in its backward pass."""
HIDDEN_COPIES = 3
"""Number of arrays [batch, seq, mlp] that it needs; not at the same time as the scores."""
EXPERT_COPIES = 8
"""Number of arrays of each width for the rows of experts: four, and their gradients."""
EXPERT_COPIES_WITH_CAPACITY = 5
"""The same with a capacity limit, measured on GPUs."""
MAX_SCRATCH_ARRAY_BYTES = 64 * 2**20
"""Bytes of the largest array that the compiler stores in a TPU's scratch memory."""


FROZEN_BYTES = {"float32": 4.0, "bfloat16": 2.0, "int8": 1.0625, "nf4": 0.5625}
"""Bytes of a frozen weight of a layer; int8 and NF4 have a float32 scale for every 64."""


def predict_memory(step: ChipStep, *, rank: int = 0, frozen_dtype: str = "float32") -> Memory:
    """The peak memory of a step on one chip.

    Args:
      step: The step.
      rank: Rank of adapters on all kernels of the layers; 0 trains the weights themselves.
      frozen_dtype: How the weights are stored beside adapters.
    """
    config, topology, layout, algorithm = step.config, step.topology, step.layout, step.algorithm
    held, stacked, layers, width = step.held, step.stacked, step.layers, step.width
    tokens = step.micro_tokens
    stream = width * tokens * config.embed_dim
    # With offloading, the activations of a layer leave the chip while the next one runs.
    kept_layers = min(2, layers) if config.offloads else layers
    saved_of_layer = int(mean_over_layers(config, lambda own: _count_residual_bytes(own, step)))
    saved = kept_layers * saved_of_layer
    saved += layers * width * tokens * (config.parts.layer_embed_dim or 0)
    between = 0
    narrow = width * stacked if width < 4 else 0
    if layout.stage > 1:
        ticks = get_pipeline_ticks(layout)
        saved = saved * ticks.slots["kept"] // ticks.chunks
        between = stream * (ticks.slots["input"] + ticks.slots["gradient"])
    head, head_parts = step.head, step.parts(step.table_axes)
    scattered = step.returns_scattered(step.table_axes)

    # The loss needs the head in the compute dtype, and its gradient. The gradient is f32 and each
    # chip receives a part; or, after an all-reduce, it is whole and in the compute dtype. If the
    # head is processed in pieces, both are those of one piece.
    pieces, logits = step.num_pieces, 4 * step.loss_chunks[1]
    summed_whole = pieces is None and bool(step.replicating_axes)  # over all axes
    if pieces:
        wide = 4 * tokens * config.embed_dim  # the gradient of the head's input
        passing = _subtract_scratch(3 * stream + wide + logits, max(wide, logits), topology)
        loss = (width + 4) * head // pieces + 4 * head // head_parts + passing
    else:
        copies = 1 + (1 / head_parts if scattered else width / 4) + summed_whole
        passing = _subtract_scratch(3 * stream + logits, logits, topology)
        loss = (width + 4 * copies) * head + passing

    # The backward pass of a layer, with the gradients of the layers and of the head.
    weights = width * step.gathered // layers
    scores = _count_live_scores(step)
    widest = max(max(x.config.mlp_dim, x.config.parts.dense_mlp_dim or 0) for x in config.stacks)
    hidden = width * tokens * widest // layout.model
    working = STREAM_COPIES * stream + max(
        topology.chip.score_bytes * scores,
        HIDDEN_COPIES * hidden,
        tokens * delta_bytes(config) // layout.model,
    )
    if config.recomputes == "dots" and topology.is_tpu:
        # These arrays exist already, among the activations; a GPU copies them out for its products.
        working -= saved_of_layer
    # In compiled programs, the arrays of a ring or of a pipeline's branch were not in scratch
    # memory.
    if layout.stage == 1 and adapt_config(config, layout).attention != "ring":
        working = _subtract_scratch(working, max(4 * scores, hidden), topology)
    if rank:
        trained = 4 * _adapter_elements(config, layout, rank)
        # Narrow weights are converted one layer at a time. Except on GPUs the head may be in f32 in
        # its backward product. The logits exist beside their gradient.
        converted = narrow if frozen_dtype == "float32" else 0
        of_head = width if topology.is_gpu else width + 4
        largest = max(weights + working, of_head * head + 3 * stream + 2 * logits)
        return Memory(
            parameters=frozen_bytes(config, layout, frozen_dtype) + trained,
            gradients=trained,
            optimiser=trained * (2 + algorithm.kept_copies),
            activations=saved,
            temporaries=int(converted + between + largest),
        )
    heads_gradient = 4 * head // head_parts if scattered or pieces else width * head
    if summed_whole:
        heads_gradient = 4 * head
    layer = 4 * stacked + heads_gradient + weights + working + _count_exchange_bytes(step)
    # The update: after an all-reduce among the workers, from a fifth to all of the gradients exist
    # beside their means.
    update = 4 * held * (1.5 if layout.data > 1 and algorithm.codec is None else 1)
    if layout.stage > 1:
        update += 4 * held  # gradients of the stages also exist beside their sums
    fullest = int(max(narrow + saved + between + max(layer, loss), update))
    return Memory(
        parameters=4 * held,
        gradients=4 * held,
        optimiser=4 * held * (2 + algorithm.kept_copies),
        activations=saved,
        temporaries=max(fullest - 4 * held - saved, 0),
    )


def frozen_bytes(config: TransformerConfig, layout: Layout, frozen_dtype: str) -> int:
    """Bytes of a chip's frozen weights; embedding and head are never narrower than bfloat16."""
    width = FROZEN_BYTES[frozen_dtype]
    owned = get_weight_shards(config, layout)
    return int(sum(one.elements * (width if one.stacked else max(width, 2)) for one in owned))


def predict_generation(
    config: TransformerConfig, layout: Layout, positions: int, frozen_dtype: str = "float32"
) -> int:
    """The peak bytes on one chip while it writes one text of so many positions, with the prompt."""
    width, owned = config.compute_dtype.itemsize, get_weight_shards(config, layout)
    stacked = sum(one.elements for one in owned if one.stacked)
    tables = sum(one.elements for one in owned if not one.stacked)
    # Weights in another dtype are converted: tables and f32 kernels once, the others for each use.
    stored = "float32" if frozen_dtype == "float32" else "bfloat16"
    converted = width * tables if stored != config.dtype else 0
    if layout.stage > 1:  # every chip runs all layers
        converted += width * stacked * layout.stage
    elif stored == "float32" and width < 4:
        converted += width * stacked
    layer = width * config.num_layer_params // layout.model
    keys = 2 * config.num_layers * config.num_kv_heads * config.head_dim
    prompt = STREAM_COPIES * config.embed_dim + HIDDEN_COPIES * config.mlp_dim // layout.model
    text = width * positions * (keys // count_kv_shards(config, layout.model) + prompt)
    return frozen_bytes(config, layout, frozen_dtype) + converted + layer + text


def _adapter_elements(config: TransformerConfig, layout: Layout, rank: int) -> int:
    """An upper bound for a chip: both factors of the kernels of attention and of a gated MLP."""
    heads = 2 * config.head_dim * (config.num_heads + config.num_kv_heads)
    sides = 7 * config.embed_dim + heads + 3 * config.mlp_dim
    return rank * sides * layout.layers_of(config)


def _count_live_scores(step: ChipStep) -> int:
    """Attention scores that a chip stores at once: all of them, or one block for each head."""
    config, layout, tokens, seq = step.config, step.layout, step.micro_tokens, step.seq
    heads = config.num_heads // layout.model
    ran = adapt_config(config, layout)
    if ran.attention == "auto":
        return 0  # a kernel keeps its scores in the chip's scratch memory
    if ran.attention in AT_ONCE:
        return tokens * seq * heads
    samples = tokens * layout.seq // seq
    return samples * heads * min(ran.attention_block, seq // layout.seq) ** 2


def _count_exchange_bytes(step: ChipStep) -> float:
    """Bytes of keys that are being sent, and of rows that are processed by experts."""
    config, layout, tokens, width = step.config, step.layout, step.micro_tokens, step.width
    total = 0.0
    if layout.seq > 1:
        keys = (
            2
            * tokens
            * config.num_kv_heads
            * config.head_dim
            // count_kv_shards(config, layout.model)
        )
        # Keys being sent and in use; gradients being sent, their sum, and the chip's own part.
        total += keys * (2 * width + 3 * 4)
    if config.num_experts is not None:
        rows, rounds = tokens * config.experts_per_token, 1
        hidden = config.mlp_dim // layout.model
        if layout.expert > 1 and config.capacity_factor is None:
            shape = tokens, config.experts_per_token, config.num_experts, layout.expert
            rows, rounds = layout.expert * rows_of_round(*shape)[0], 2
            if step.topology.is_gpu:
                rows = sizes_of(*shape, SLACK).num_places
        # Rows when they are sent, received, returned and received back; the outputs of gate and up,
        # the activation of the gate, and the product. Gradients of the kernels, for the first round
        # and for a possible second one.
        is_measured = step.topology.is_gpu and config.capacity_factor is not None
        copies = EXPERT_COPIES_WITH_CAPACITY if is_measured else EXPERT_COPIES
        total += rows * width * copies * (config.embed_dim + hidden)
        kernels = 3 * config.num_experts // layout.expert * config.embed_dim * hidden
        total += 4 * rounds * kernels
    return total


def _subtract_scratch(total: float, largest: int, topology: Topology) -> float:
    """The part of ``total`` bytes of short-lived arrays that does not fit in the scratch memory."""
    if largest > MAX_SCRATCH_ARRAY_BYTES:
        return total
    return max(total - topology.chip.scratch, 0.0)


def _count_residual_bytes(config: TransformerConfig, step: ChipStep) -> int:
    """Bytes that the forward pass of one layer with this configuration stores."""
    layout, tokens, seq = step.layout, step.micro_tokens, step.seq
    width, units = step.width, config.mlp_dim + (config.parts.dense_mlp_dim or 0)
    if config.recomputes == "full":
        return width * tokens * config.embed_dim
    share, delta = delta_layer_fraction(config), config.delta
    if config.recomputes == "dots":
        queries = config.num_heads * (1 + config.parts.attention_gate)
        copies = layout.model // count_kv_shards(step.config, layout.model)  # of replicated keys
        heads = config.head_dim * (queries + 2 * copies * config.num_kv_heads)
        if config.attention == "auto":
            heads += config.head_dim * config.num_heads  # the output
        if delta is not None:  # queries and keys; values and gates; float32 decays and inverses
            own = 2 * (math.prod(delta.keys) + math.prod(delta.values))
            own += delta.value_heads * 2 * CHUNK * 4 // width
            heads = int((1 - share) * heads + share * own)
        divided = (heads + 2 * units) // layout.model
        return width * tokens * (2 * config.embed_dim + divided)
    # Many of these arrays are f32.
    mixer = (1 - share) * 5 * seq * config.num_heads + share * delta_bytes(config) / width
    divided = (int(mixer) + 4 * units) // layout.model
    return width * tokens * (12 * config.embed_dim + divided)
