"""Combines the decoder's FLOP, memory and traffic formulas into a roofline prediction."""

from dataclasses import replace

from jdml.compiler.costs.roofline import Prediction, roofline
from jdml.compiler.costs.ticks import get_pipeline_ticks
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


def predict_step(step: ChipStep) -> Prediction:
    """Predicts memory, traffic and operations of a step, and a lower bound for its time."""
    flops, layout = predict_flops(step), step.layout
    costs = flops.total, _estimate_memory_traffic(step), predict_traffic(step), predict_memory(step)
    prediction = roofline(step.topology, layout, *costs)
    if layout.stage == 1:
        return prediction
    # Only the layers' time enters the pipeline bubble. The last stage's work on the loss lengthens
    # the step, but does not count as idle time.
    layer_share = 1 - flops.head / flops.total
    busy_seconds = (prediction.overlapped_seconds + prediction.exposed_seconds) * layer_share
    forward_seconds = flops.forward / (flops.forward + flops.backward) * busy_seconds
    ticks = get_pipeline_ticks(layout)
    bubble_seconds = ticks.compute_bubble_seconds(forward_seconds, busy_seconds - forward_seconds)
    return replace(prediction, bubble_seconds=bubble_seconds)


def _estimate_memory_traffic(step: ChipStep) -> float:
    """Estimates the bytes moved between one chip and its memory in a step.

    The update reads and writes parameters and two moments, and reads the gradient (28 bytes per
    parameter). The gathered weights of a layer are written and read in each of three passes. A
    pipeline also reads and writes the f32 sum of its gradients for every micro-batch. The residual
    stream is read or written about 40 times per layer, the hidden layer 15 times (in a mixture, for
    each expert of a token), and the scores six times in f32. The arrays of the delta rule are
    written once and read twice.
    """
    config, layout, num_tokens, itemsize = step.config, step.layout, step.num_tokens, step.itemsize
    delta_fraction = delta_layer_fraction(config)
    pairs_per_sample = count_attention_pairs(config, layout, step.seq)
    num_pairs = pairs_per_sample * step.batch / layout.num_batch_shards
    num_scores = num_pairs * config.num_heads * (1 - delta_fraction) / layout.model
    num_units = config.mlp_dim * expert_rows_per_token(config, step.seq)
    num_units += mean_over_layers(config, dense_units)
    hidden_elements = num_tokens * num_units / layout.model
    layer_bytes = itemsize * (40 * num_tokens * config.embed_dim + 15 * hidden_elements)
    layer_bytes += 6 * 4 * num_scores
    layer_bytes += 3 * num_tokens * delta_fraction * delta_bytes(config) / layout.model
    logit_bytes = 4 * num_tokens * config.vocab_size / step.num_vocab_shards
    weight_bytes = 28 * step.num_params
    weight_bytes += 6 * itemsize * step.num_gathered_params * layout.micro_batches
    if layout.stage > 1:
        weight_bytes += 8 * step.num_layer_params * layout.micro_batches
    return weight_bytes + step.num_layers * layer_bytes + 4 * logit_bytes
