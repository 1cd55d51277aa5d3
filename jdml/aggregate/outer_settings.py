"""Default outer learning rate and momentum for DiLoCo-style training, and related warnings.

In each round, K workers take ``every`` local steps. Their parameter changes are then averaged, and
an outer optimizer applies the mean to the global model. The recipes and ``jdml.islands`` take that
optimizer's defaults from this module.

Averaging reduces noise, but moves the model no further than a single worker would, so the outer
optimizer must turn the lower noise into a longer step. Short rounds do this with a learning rate
above 1. Longer rounds use momentum instead, because a high rate would overshoot in the directions
in which the workers have already converged.

The constants are fitted to small decoders with AdamW (``benchmarks/islands/sooner.py``).
"""

import math
from collections.abc import Iterator

LEAST_EVERY = 2
"""The shortest worthwhile round, in steps; it comes close to synchronous training."""

MOMENTUM_FROM = 5
"""The shortest round, in steps, that uses outer momentum.

In shorter rounds, the outer and the inner momentum oscillate together.
"""

_MOST_WORKERS = 8  # The momentum formula for many more workers would make delayed rounds diverge.


def outer_settings(workers: float, every: int, rounds: int, delay: int = 0) -> tuple[float, float]:
    """Returns the default ``(rate, momentum)`` of the outer optimizer.

    The outer step is ``v <- m v + d``, ``a <- a - rate (d + m v)``, for momentum m, global model a
    and mean difference d between a and the workers' models. A single worker gets ``(1, 0)``, which
    is ordinary training.

    Args:
      workers: The effective number of workers, ``1 / sum(w ** 2)`` for weights that sum to 1.
      every: Local steps per round.
      rounds: The number of rounds so far. The momentum is warmed up, because it overshoots early
        on, when all workers move in the same direction.
      delay: Steps between sending a change and applying the merged result.
    """
    workers = _limited(workers)
    if every < MOMENTUM_FROM:
        # The mean of K steps of Adam is 1 / sqrt(K) as long as a step with all K batches.
        return workers ** (1 / max(every, 2)), 0.0
    warmup_fraction = min(1.0, rounds / warmup_rounds(every))
    relative_delay = min(1.0, delay / max(every, 10))
    rate = 1 - 0.4 * (1 - 1 / workers) * relative_delay * warmup_fraction
    return rate, 1 - 1 / (1 + math.log2(workers) * warmup_fraction)


def warmup_rounds(every: int) -> int:
    """Returns the number of rounds in which ``1 / (1 - momentum)`` rises linearly from 1."""
    return max(25, math.ceil(700 / every))


def sparse_rate(fine_tuning: bool) -> float:
    """Returns the default outer learning rate for sparse changes.

    Each element is averaged only over the workers that sent it, which gives a longer step than the
    mean over all workers.
    """
    return 1.0 if fine_tuning else 0.5


def carried_share(workers: float, every: int, delay: int) -> float:
    """Returns the factor c for the local progress w that a worker makes during a delayed exchange.

    The worker continues from ``new global model + c w``, and the next change that it sends includes
    w unscaled. After a long delay, much of w is local noise, or corrects noise that the merge has
    already removed: with c = 1, rounds and delays of 30 steps give a worse result than a single
    machine. For short rounds, c equals the outer learning rate, which anticipates the next outer
    step. See :func:`outer_settings` for the arguments.
    """
    if every < MOMENTUM_FROM:
        return outer_settings(workers, every, 0)[0]
    return 1 - 0.7 * (1 - 1 / _limited(workers)) * (1 - 5 / max(delay, 5))


def _limited(workers: float) -> float:
    return float(min(max(workers, 1), _MOST_WORKERS))


def outer_advice(
    rate: float, momentum: float, rounds: int, *, sparse: bool = False, prefix: str = "--"
) -> Iterator[str]:
    """Yields warnings about outer settings that do not suit a run of ``rounds`` rounds.

    ``prefix`` is prepended to the option names in the messages, for example ``"--islands."``.
    """
    if sparse and rounds < 100:
        yield (
            f"sparse needs 100 rounds or more to send most of each change, and this run has "
            f"{rounds}; lower {prefix}every, raise {prefix}density, or send whole changes in int4."
        )
    gain = rate / (1 - momentum)
    # Momentum remembers 1 / (1 - momentum) rounds, and needs several such spans to settle.
    if gain > 1.2 and rounds * (1 - momentum) < 7:
        yield (
            f"{prefix}outer-momentum {momentum:g} with {prefix}outer-rate {rate:g} moves the model "
            f"up to {gain:.2g} times as far as the workers, and overshoots in a run of {rounds} "
            "rounds; leave both out."
        )
