"""Counts the floating point operations of matrix products, for one chip and one step.

The forward pass takes 2 operations for each token and weight (in a mixture, for the weights of the
token's experts), and 4 for each attention score and element of a head dim. The backward pass takes
twice as many. With plain attention, scores of all pairs of positions count, including masked ones.
With blockwise attention only the blocks that are not fully masked count. Their scores cost 10 in
the backward pass, because they are not stored, and 14 with the kernels of ``attention="auto"``. The
backward pass also recomputes some products: with ``remat="full"`` a block except for its last
product; with ``"dots"`` the scores of plain attention; and the logits, if the head is gathered in
pieces. The gated delta rule is computed again with both.
"""

from dataclasses import dataclass

from jdml.models import TransformerConfig
from jdml.models.attention.blocks import block_size
from jdml.models.experts.capacity import capacity_of
from jdml.models.transformer.config import AT_ONCE, DIVIDED
from jdml.plan.decoder.layers import (
    count_kv_shards,
    delta_flops,
    delta_layer_fraction,
    dense_units,
    mean_head_dim,
    mean_over_layers,
)
from jdml.plan.decoder.sharding import adapt_config, get_weight_shards
from jdml.plan.decoder.step import ChipStep
from jdml.plan.layout import Layout


@dataclass(frozen=True)
class ChipFlops:
    """FLOPs of one chip in a step.

    Attributes:
      forward: FLOPs of the layers in the forward pass.
      backward: FLOPs of the layers in the backward pass, with recomputation.
      head: FLOPs of the logits, for both passes; in a pipeline only on the last stage.
    """

    forward: float
    backward: float
    head: float

    @property
    def total(self) -> float:
        """FLOPs of the chip with the most work."""
        return self.forward + self.backward + self.head


def predict_flops(step: ChipStep) -> ChipFlops:
    """FLOPs of one chip's matrix products in a step, without padding and elementwise operations."""
    config, layout, tokens, seq = step.config, step.layout, step.tokens, step.seq
    products, last = _count_weight_flops(config, seq)
    if (
        count_kv_shards(config, layout.model) < layout.model
    ):  # every chip computes all keys and values
        products += (
            (layout.model - 1) * 4 * config.embed_dim * mean_head_dim(config, times_kv_heads=True)
        )
    ran = adapt_config(config, layout)
    pairs = count_attention_pairs(config, layout, seq) * step.batch / layout.samples
    scores = pairs * config.num_heads * mean_head_dim(config)
    whole = ran.attention in AT_ONCE
    forward = tokens * products + 4 * scores
    again = {
        "full": tokens * (products - last) + 4 * scores,
        "dots": 4 * scores if whole else 0.0,
        "none": 0.0,
    }[config.recomputes]
    # Separate kernels for the gradients of queries and of keys both compute scores and their
    # gradient.
    of_scores = 8 if whole else 14 if ran.attention == "auto" else 10
    backward = 2 * tokens * products + of_scores * scores + again
    rule = tokens * delta_layer_fraction(config) * delta_flops(config, seq)
    forward += rule
    backward += (2 if config.recomputes == "none" else 3) * rule
    if width := config.parts.layer_embed_dim:  # each layer's part of their projection
        forward += 2 * tokens * config.embed_dim * width
        backward += 4 * tokens * config.embed_dim * width
    head = (3 if step.num_pieces is None else 4) * 2 * step.head * tokens
    return ChipFlops(
        step.layers * forward / layout.model, step.layers * backward / layout.model, head
    )


def _count_weight_flops(config: TransformerConfig, seq: int) -> tuple[float, float]:
    """FLOPs per token of a mean layer's weight products, and of those that are not repeated."""
    whole = {
        one.path: one.elements / config.num_layers
        for one in get_weight_shards(config, Layout())
        if one.stacked
    }
    plain = sum(size for path, size in whole.items() if path.endswith("kernel"))
    # The gradients of a norm after the MLP and of the experts' weights need the outputs again.
    last = (
        0.0 if config.post_norms else 2 * config.embed_dim * mean_over_layers(config, dense_units)
    )
    if config.num_experts is None:
        return 2 * plain, last

    def size_of(*names: str) -> float:
        return sum(size for path, size in whole.items() if path.endswith(names))

    kernels, met = size_of("mlp/gate", "mlp/up", "mlp/down"), expert_rows_per_token(config, seq)
    return 2 * (plain + size_of("mlp/router") + met * kernels / config.num_experts), last


def expert_rows_per_token(config: TransformerConfig, seq: int) -> float:
    """Rows of experts per token: the number of its experts, or the capacity if there is a limit."""
    if config.num_experts is None:
        return 0.0
    if config.capacity_factor is None:
        return config.experts_per_token
    places = capacity_of(config.capacity_factor, config.experts_per_token, seq, config.num_experts)
    return config.num_experts * places / seq


def count_attention_pairs(config: TransformerConfig, layout: Layout, seq: int) -> float:
    """Scores that the busiest chip computes for one sequence and head in the forward pass.

    With ``ulysses``, whose chips have different heads, this is the mean over all heads.
    """
    ran, parts = adapt_config(config, layout), layout.seq
    length = seq // parts
    if ran.attention in AT_ONCE or not ran.causal:
        return length * seq
    zigzag = ran.seq_order == "zigzag" and parts > 1
    size = ran.attention_block
    if ran.attention in DIVIDED:
        size = block_size(length // (2 if zigzag else 1), size)

    def triangle(positions: int) -> int:
        return positions * (positions + size) // 2

    if ran.attention == "ulysses":
        return triangle(seq) / parts
    if not zigzag:
        return triangle(length) + (parts - 1) * length**2
    chunk = length // 2
    if ran.attention == "ring":
        return triangle(length) + 2 * (parts - 1) * chunk**2
    return (2 * parts + 1) * chunk**2
