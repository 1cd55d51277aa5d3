"""Weighs the ways to save memory against each other, by the predicted time of a step.

Each micro-batch repeats FSDP's gathers, and some losses then need a second forward pass.
Rematerialization repeats the layers. Chunking computes the logits in chunks, and repeats their
matmul. *Headroom* is memory that stays free in case the estimate is too low. It only avoids another
compilation, so it is worth very little step time. A *count* is a number of micro-batches.
"""

import math

from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.traced.costs import (
    MEMORY_WITH_HEADROOM,
    TIME_TOLERANCE,
    PredictedAccumulation,
    TracedCostModel,
)

_NO_HEADROOM_PENALTY = 1.01
"""A step with headroom is preferred unless it is slower by more than this factor."""

_MAX_OVERESTIMATE = 1.15
"""If no unchunked step fits by its estimate, one up to this multiple of the memory may compete."""


def choose_accumulation(
    model: TracedCostModel, layout: Layout, usable_bytes: float, more_than: int = 0
) -> PredictedAccumulation | None:
    """Returns the best micro-batch count above ``more_than`` that fits, or None.

    It starts from the cautious count, which leaves headroom. A smaller count wins if it is faster.
    """
    cautious = model.find_best_accumulation(layout, usable_bytes, more_than)
    if cautious is None or not model.knows_speed:
        return cautious
    cautious_seconds = _penalized_seconds(cautious, usable_bytes)
    faster = []
    for count in _list_counts(model, layout, cautious.num_micro_batches):
        step = _predict_count(model, layout, usable_bytes, count)
        seconds = _penalized_seconds(step, usable_bytes)
        # The predicted time omits recomputed elementwise operations, so more remat loses a tie.
        tolerance = TIME_TOLERANCE if step.remat_fraction > cautious.remat_fraction else 1
        if count > more_than and tolerance * seconds < cautious_seconds:
            faster.append((seconds, step))
    if not faster:
        return cautious
    max_seconds = TIME_TOLERANCE * min(seconds for seconds, _ in faster)
    return next(step for seconds, step in faster if seconds <= max_seconds)


def do_chunks_pay(
    model: TracedCostModel, chunked_model: TracedCostModel, layout: Layout, usable_bytes: float
) -> bool:
    """Predicts whether the chunked loss has a better step that fits.

    ``chunked_model`` traces on its first use, so it is asked only if a bound shows that it can win.
    """
    if not model.knows_speed or layout.stage > 1 or model.base_run.refusal(layout):
        return False
    unchunked = choose_accumulation(model, layout, usable_bytes)
    if unchunked is None:
        unchunked = choose_accumulation(model, layout, _MAX_OVERESTIMATE * usable_bytes)
    counts = _list_counts(model, layout, unchunked.num_micro_batches if unchunked else math.inf)
    # Chunks must also beat smaller counts, which may be slightly faster than the chosen one.
    steps = [_predict_count(model, layout, usable_bytes, count) for count in counts]
    unchunked_seconds = min(_penalized_seconds(step, usable_bytes) for step in (unchunked, *steps))
    bounds = (_bound_chunked_seconds(model, layout, usable_bytes, count) for count in counts)
    if all(bound_seconds >= unchunked_seconds for bound_seconds in bounds):
        return False
    chunked = choose_accumulation(chunked_model, layout, usable_bytes)
    return _penalized_seconds(chunked, usable_bytes) < unchunked_seconds


def _list_counts(model: TracedCostModel, layout: Layout, max_count: float) -> list[int]:
    """Returns the user's number of micro-batches, and the possible ones up to ``max_count``."""
    counts = [model.base_run.accumulate]
    if max_count > counts[0]:  # Avoid the trace that lists the others, if none can qualify.
        counts += [count for count in model.list_micro_batch_counts(layout) if count <= max_count]
    return counts


def _predict_count(
    model: TracedCostModel, layout: Layout, usable_bytes: float, count: int
) -> PredictedAccumulation:
    return model.predict(model.get_run(layout, usable_bytes, count), layout)


def _penalized_seconds(step: PredictedAccumulation | None, usable_bytes: float) -> float:
    if step is None or not step.prediction.fits:
        return math.inf
    if step.prediction.memory.total <= MEMORY_WITH_HEADROOM * usable_bytes:
        return step.prediction.seconds
    return _NO_HEADROOM_PENALTY * step.prediction.seconds


def _bound_chunked_seconds(
    model: TracedCostModel, layout: Layout, usable_bytes: float, count: int
) -> float:
    """Returns a lower bound for a chunked step's time, as if the logits took no memory."""
    run = model.get_run(layout, usable_bytes, count)
    logits = run.blocks.logits
    if logits is None:
        return math.inf
    activations = run.activations(layout)
    logits_bytes = activations.shard_bytes(logits.matmul.result)
    # `head_bytes` are the temporaries of the logits.
    saved_bytes = run.activation_scale * (logits_bytes + activations.head_bytes)
    step = _predict_count(model, layout, usable_bytes + saved_bytes, count).prediction
    if not step.fits:
        return math.inf
    logits_flops_fraction = logits.matmul.flops / (run.topology.num_chips * step.flops)
    # Chunking repeats the logits' matmul, but none of the waiting for other chips.
    return step.seconds + logits_flops_fraction * step.overlapped_seconds
