"""Joins the formulas for the decoder into the prediction of one step."""

from dataclasses import replace

from jdml.plan.decoder.flops import count_attention_pairs, expert_rows_per_token, predict_flops
from jdml.plan.decoder.layers import (
    delta_bytes,
    delta_layer_fraction,
    dense_units,
    mean_over_layers,
)
from jdml.plan.decoder.memory import predict_memory
from jdml.plan.decoder.step import ChipStep
from jdml.plan.decoder.traffic import predict_traffic
from jdml.plan.roofline import Prediction, roofline
from jdml.plan.ticks import get_pipeline_ticks


def predict_step(step: ChipStep) -> Prediction:
    """Predicts memory, traffic and operations of a step, and a lower bound for its time."""
    work, layout = predict_flops(step), step.layout
    costs = work.total, _estimate_memory_traffic(step), predict_traffic(step), predict_memory(step)
    found = roofline(step.topology, layout, *costs)
    if layout.stage == 1:
        return found
    # The last stage's work on the loss lengthens its ticks, but does not count as waiting.
    busy = (found.beside_seconds + found.exposed_seconds) * (1 - work.head / work.total)
    forward = work.forward / (work.forward + work.backward) * busy
    return replace(
        found,
        bubble_seconds=get_pipeline_ticks(layout).compute_bubble_time(forward, busy - forward),
    )


def _estimate_memory_traffic(step: ChipStep) -> float:
    """Approximate number of bytes moved between one chip and its memory in a step.

    The update reads and writes parameters and two moments, and reads the gradient (28 bytes per
    parameter). The gathered weights of a layer are written and read in each of three passes. A
    pipeline also reads and writes the f32 sum of its gradients for every micro-batch. The residual
    stream is read or written about 40 times per layer, the hidden layer 15 times (in a mixture, for
    each expert of a token), and the scores six times in f32. The arrays of the delta rule are
    written once and read twice.
    """
    config, layout, tokens, width = step.config, step.layout, step.tokens, step.width
    pairs = count_attention_pairs(config, layout, step.seq) * step.batch / layout.samples
    scores = pairs * config.num_heads * (1 - delta_layer_fraction(config)) / layout.model
    units = config.mlp_dim * expert_rows_per_token(config, step.seq)
    units += mean_over_layers(config, dense_units)
    hidden = tokens * units / layout.model
    layer = width * (40 * tokens * config.embed_dim + 15 * hidden) + 6 * 4 * scores
    layer += 3 * tokens * delta_layer_fraction(config) * delta_bytes(config) / layout.model
    logits = 4 * tokens * config.vocab_size / step.vocab_parts
    passes = 6 * width * step.gathered * layout.micro_batches
    sums = 8 * step.stacked * layout.micro_batches if layout.stage > 1 else 0
    return 28 * step.held + passes + sums + step.layers * layer + 4 * logits
