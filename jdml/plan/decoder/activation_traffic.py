"""Predicts exchanges over ``stage``, ``seq`` and ``expert``: activations, keys, rows of experts.

A chip has b samples of s positions (of a micro-batch, in a pipeline). Their keys and values take B
bytes and their queries Q bytes in a compute dtype of w bytes. Gradients of keys are f32 and take G
= 4 B / w.

- ``stage``: a message has ``b s embed w`` bytes, or ``b s`` encoded tokens. The figures are those
  of the stage that sends most (``jdml.partition.pipeline.timetable``). At the end the gradients
  of the tables are summed over the stages: in f32, or encoded in ⌈log₂ S⌉ permutations.
- ``seq``, with K parts, for each layer: ``ring`` and ``gather`` send (K - 1) B in the forward and
  (K - 1) (B + G) in the backward pass. ``ulysses`` sends (K - 1) / K of 2 Q + B' in the forward
  pass, and of 2 Q + 2 B' and one f32 for each query and head in the backward pass, where B' is B
  with key heads repeated to a multiple of K. ``gather`` and ``ulysses`` send the keys in up to 2 K
  pieces. With ``remat="full"`` the sends of the forward pass are repeated; with ``"dots"``,
  ``ulysses`` repeats those of the queries.
- ``expert``, with n parts: rows are sent to their experts and back in each pass, and with
  ``remat="full"`` once more. There are k rows for each token, of which (n - 1) / n leave the chip.
  A program reserves space for twice the balanced number (``jdml/models/experts/dropless.py``), or,
  with a capacity limit, for the capacity.

Gradients of parameters that ``seq`` or ``expert`` do not shard are summed over this axis.
"""

import math
from typing import Any

from jdml.models import TransformerConfig
from jdml.models.attention.context_parallel import FORMS
from jdml.models.attention.pieces import InPieces
from jdml.models.experts.dropless import SLACK, rows_of_round
from jdml.models.experts.placed import sizes_of
from jdml.partition.pipeline.activation_codec import token_bytes
from jdml.partition.pipeline.end_params import make_broadcast_rounds
from jdml.plan.decoder.flops import expert_rows_per_token
from jdml.plan.decoder.layers import count_kv_shards, mean_head_dim
from jdml.plan.decoder.sharding import adapt_config
from jdml.plan.decoder.step import ChipStep
from jdml.plan.exchange import Transfer, all_reduce_bytes
from jdml.plan.layout import Layout, get_pipeline_codecs
from jdml.plan.ticks import get_pipeline_ticks


def predict_pipeline_traffic(step: ChipStep) -> list[Transfer]:
    """Exchanges between neighboring stages, and of the tables' gradients."""
    config, layout = step.config, step.layout
    if layout.stage == 1:
        return []
    ticks, width = get_pipeline_ticks(layout), config.embed_dim
    codec, ends_codec = get_pipeline_codecs(layout.pipeline_codec).values()
    token = sum(
        token_bytes(codec, n) if codec else n * step.width
        for n in _get_message_widths(config, layout)
    )
    activations = Transfer(
        "activations and their gradients",
        "stage",
        ticks.messages * step.micro_tokens * token,
        False,
        ticks.permutations,
        "neighbour",
        busy=ticks.messages / ticks.permutations,
    )
    what, ends = "tables' gradients", step.held - step.stacked
    if ends_codec is None:
        sent = all_reduce_bytes(layout.stage, 4 * ends)
        return [activations, Transfer(what, "stage", sent, False, 1)]
    columns, rounds = width // layout.fsdp, 1 + len(make_broadcast_rounds(layout.stage))
    sent = rounds * ends / columns * token_bytes(ends_codec, columns)
    return [activations, Transfer(what, "stage", sent, False, rounds, "neighbour")]


def _get_message_widths(config: TransformerConfig, layout: Layout) -> list[int]:
    """The vectors of a token between stages: hidden, the layers' own, shared keys and values."""
    own = config.num_layers * (config.parts.layer_embed_dim or 0)
    lenders = [stack.config for stack in config.stacks if stack.lends]
    keys = [c.num_kv_heads * c.head_dim // count_kv_shards(config, layout.model) for c in lenders]
    return [width for width in (config.embed_dim, own, *keys, *keys) if width]


def predict_sequence_traffic(step: ChipStep) -> list[Transfer]:
    """Exchanges of keys and values, or of positions for heads; and of the parameters' gradients."""
    config, layout, parts = step.config, step.layout, step.layout.seq
    if parts == 1:
        return []
    ran, width, layers = adapt_config(config, layout), step.width, step.layers
    positions = step.tokens
    heads = config.num_heads // layout.model
    # A chip sends only the key heads that its queries use, also if it has all.
    kv_heads = math.lcm(config.num_kv_heads, layout.model) // layout.model
    keys = mean_head_dim(config, times_kv_heads=True) * kv_heads / config.num_kv_heads
    again = 1 if config.recomputes == "full" else 0
    form = FORMS[ran.attention]("seq", parts, ran.causal, ran.seq_order, ran.attention_block)
    pieces = form.cut(step.seq // parts).pieces if isinstance(form, InPieces) else 1
    if ran.attention == "ulysses":
        copies = math.lcm(kv_heads, parts) // kv_heads
        pair = 2 * positions * keys * copies * width
        query = positions * heads * mean_head_dim(config) * width
        forward = 2 * query + pair
        sent = (1 + again) * forward + forward + pair + 4 * positions * heads
        sent += query * (config.recomputes == "dots")
        sent *= (parts - 1) / parts
        hidden, what = False, "positions for heads"
        times = (1 + again) * (2 + pieces) + 3 + 2 * pieces
    else:
        pair = 2 * positions * keys * width
        sent = (parts - 1) * pair * (2 + again + 4 / width)
        hidden, what = True, "keys and values"
        times = (3 + again) * (parts - 1 if ran.attention == "ring" else pieces)
    pattern: Any = {"ulysses": "all-to-all", "ring": "neighbour"}.get(ran.attention, "ring")
    times *= layers * layout.micro_batches
    attention = Transfer(what, "seq", layers * sent, hidden, times, pattern)
    return [attention, _predict_gradient_sum("seq", step)]


def predict_expert_traffic(step: ChipStep) -> list[Transfer]:
    """Exchanges of rows with experts, and of gradients of parameters that experts share."""
    config, parts, tokens = step.config, step.layout.expert, step.micro_tokens
    if parts == 1 or config.num_experts is None:
        return []
    row = config.embed_dim * step.width
    passes = 3 if config.recomputes == "full" else 2
    sent = expert_rows_per_token(config, step.seq) * tokens * row * (parts - 1) / parts
    room = 1.0
    if config.capacity_factor is None:
        shape = tokens, config.experts_per_token, config.num_experts, parts
        places: float = parts * rows_of_round(*shape)[0]
        if step.topology.is_gpu:
            # The sorted rows are the operand for each kind of block; the blocks are, on the return.
            sizes = sizes_of(*shape, SLACK)
            kinds = 2 if sizes.num_early else 1
            places = (kinds * tokens * config.experts_per_token + sizes.num_places) / 2
        room = places * row / sent
    runs = step.layers * step.layout.micro_batches * 2 * passes
    what = "rows to experts and back"
    rows = Transfer(what, "expert", runs * sent, False, runs, "all-to-all", room)
    return [rows, _predict_gradient_sum("expert", step)]


def _predict_gradient_sum(axis: str, step: ChipStep) -> Transfer:
    """Sum of gradients of the layers' parameters that the axis does not shard."""
    elements = sum(one.elements for one in step.shares if one.stacked and axis not in one.axes)
    sent = all_reduce_bytes(step.parts((axis,)), step.width * elements)
    return Transfer("gradients of the layers", axis, sent, True, step.layers)
