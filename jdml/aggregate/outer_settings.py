"""The outer rate and momentum that suit a job of local steps, and warnings about other ones.

Averaging K changes removes noise, but goes no further than one worker; the outer step must turn
the lower noise into a longer step. Short rounds do so with a rate above 1. Longer ones would
overshoot in the directions in which the workers have already converged, and use momentum.

The constants are fitted to small decoders with AdamW (``benchmarks/islands/sooner.py``).
"""

import math
from collections.abc import Iterator

LEAST_EVERY = 2
"""The shortest round that still pays, in steps; it comes close to a synchronous job."""

MOMENTUM_FROM = 5
"""Shorter rounds get no outer momentum, which oscillates together with the inner one."""

_MOST_WORKERS = 8  # with the momentum for many more, delayed rounds would diverge


def outer_settings(workers: float, every: int, rounds: int, delay: int = 0) -> tuple[float, float]:
    """The outer step's ``(rate, momentum)``: ``v <- m v + d``, ``a <- a - rate (d + m v)``.

    One worker gets ``(1, 0)``, and so trains as it would alone.

    Args:
      workers: The effective number of workers, ``1 / sum(w ** 2)`` for weights that sum to 1.
      every: Steps of a round.
      rounds: The rounds so far. At first all workers move the same way, and momentum overshoots.
      delay: Steps from sending a change to applying the merged one.
    """
    workers = _limited(workers)
    if every < MOMENTUM_FROM:
        # The mean of K steps of Adam is 1 / sqrt(K) as long as a step with all K batches.
        return workers ** (1 / max(every, 2)), 0.0
    settled = min(1.0, rounds / warmup_rounds(every))
    late = min(1.0, delay / max(every, 10))
    rate = 1 - 0.4 * (1 - 1 / workers) * late * settled
    return rate, 1 - 1 / (1 + math.log2(workers) * settled)


def warmup_rounds(every: int) -> int:
    """The rounds in which ``1 / (1 - momentum)`` rises linearly from 1 to its full value."""
    return max(25, math.ceil(700 / every))


def sparse_rate(fine_tuning: bool) -> float:
    """The outer rate for sparse changes, whose mean over the senders is longer than a mean."""
    return 1.0 if fine_tuning else 0.5


def carried_share(workers: float, every: int, delay: int) -> float:
    """The factor c for the work w that a worker has done while its change was under way.

    The worker goes on from ``new global model + c w``, and its next change contains w once. After
    a long delay, much of w is the worker's own noise, or corrects noise that the merge has removed;
    with c = 1, rounds and delays of 30 steps end worse than one machine. After a short round, c
    anticipates the outer rate. The arguments are those of :func:`outer_settings`.
    """
    if every < MOMENTUM_FROM:
        return outer_settings(workers, every, 0)[0]
    return 1 - 0.7 * (1 - 1 / _limited(workers)) * (1 - 5 / max(delay, 5))


def _limited(workers: float) -> float:
    return float(min(max(workers, 1), _MOST_WORKERS))


def outer_advice(
    rate: float, momentum: float, rounds: int, *, sparse: bool = False, prefix: str = "--"
) -> Iterator[str]:
    """Warnings about given settings for a job of so many ``rounds``.

    ``prefix`` begins the names of the options, such as ``"--islands."``.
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
