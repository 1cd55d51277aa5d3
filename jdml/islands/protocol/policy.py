"""Computes a round's record: merge weights, progress, outer step, mergers and the next round.

Only the island that commits the round computes the record, which the others read. It may
therefore depend on clocks, and change between versions.

The *length* of a change is the number of local steps in it. In a *pooled* job, the steps of the
islands that share its corpus add up.

An island's *link* is its connection to the shared store. In an *automatic* job (``every="auto"``),
rounds are as short as the links allow.
"""

import collections
import dataclasses
import math
import statistics
from collections.abc import Callable, Sequence

from jdml.aggregate.outer_settings import MOMENTUM_FROM, carried_share, outer_settings
from jdml.islands.data import division
from jdml.islands.job import Job
from jdml.islands.job.records import Heartbeat, PseudoGradient, Record

CLIP = 10.0
"""A change is clipped to this multiple of the median norm in this sweep and the previous one."""

SLOW_LINK = 3.0
"""A link is slow if a sweep's transfers take this many times as long as on the best one."""

NOTICEABLE = 0.5
"""Shorter times, in seconds, are mostly the noise of a busy machine."""

# These three numbers are chosen, not derived. tests/islands/test_protocol.py tests their effects.
LONGEST_STRETCH = 120
"""With n fast islands, a slow link may lengthen a sweep to this many steps divided by n²."""

LINK_MARGIN = 1.25
"""A stretched sweep lasts this many times the slow link's transfers, whose duration varies."""

CATCH_UP = 6
"""While an island is behind, a sweep lasts as long as it needs to replay this many sweeps."""

LATENCIES = 12
"""A fragment's transfers last at least this many latencies; a round has about six in sequence."""

MOST_LAG = 50
"""The steps that an island can make up after a pause, such as an evaluation."""

BLEND = 3, 8
"""The range of steps per sweep over which the outer step blends from a high rate to momentum."""


def next_record(
    job: Job,
    last: Record,
    changes: Sequence[PseudoGradient],
    num_steps: int,
    others: Sequence[Heartbeat],
) -> Record:
    """Returns the record after ``last``. The caller adds the author and the rejected changes.

    Args:
      job: The job.
      last: The record before.
      changes: The accepted changes, with the parts that the round takes.
      num_steps: The job's length.
      others: The living islands, for whose links the next round may be lengthened.
    """
    # 1. Compute the job's progress, in sweeps and in steps.
    parts = last.next_parts
    has_all_parts = last.next_parts == job.parts
    sweeps = math.floor(last.sweeps) + parts.stop / len(job.parts)
    sweeps = math.ceil(last.sweeps) + 1.0 if has_all_parts else sweeps
    # A change can be merged over several rounds, but its steps count only in the first.
    counted = [_without_counts(x) if last.rest_of(*x.key) else x for x in changes]
    # An island that has been away brings many steps, but they do not put it ahead of the job.
    steps_ahead = [
        min(x.steps, max(x.step - last.step, last.every if new.steps else 0))
        for x, new in zip(changes, counted, strict=True)
    ]
    leading_steps = min(max(steps_ahead, default=0), num_steps - last.step)
    # Only a round of all parts ends the job, so that no part lacks the last steps.
    advance = _advance(job, last, counted, steps_ahead, num_steps)
    step = min(last.step + advance, num_steps if has_all_parts else num_steps - 1)
    # 2. Record the data that was read, and update each change's weight multiplier (`worth`).
    reports = [x.report for x in counted if x.report]
    readings = division.after_round(last.readings, last.round + 1, last.step, reports)
    changes = [
        dataclasses.replace(
            x, worth=x.worth * division.weight_multiplier(readings, x.report, step, num_steps)
        )
        for x in changes
    ]
    # 3. Clip and weight the changes. The length of the merged change is the number of steps that
    # the leading island has taken in one sweep.
    staggered = [x for x in changes if not has_all_parts or x.length != x.steps]
    full_round_steps = leading_steps if has_all_parts else 0
    length = max(1, full_round_steps, *(x.length / _age(x, last.sweeps) for x in staggered))
    # An extension raises the learning rate from the old schedule's end, so old norms are invalid.
    is_extended = num_steps != (last.num_steps or job.spec["num_steps"])
    norms = last.norms if last.norms and not is_extended else [0.0] * len(job.parts)
    clips = [_clip(x, changes, norms, length, len(last.changes)) for x in changes]
    weights = merge_weights(changes, last.sweeps, length)
    weighted = [
        dataclasses.replace(new, worth=x.worth, report=None, weight=weight, clip=clip)
        for x, new, weight, clip in zip(changes, counted, weights, clips, strict=True)
    ]
    # 4. Choose the outer optimizer's settings, the mergers and the next round.
    rate, momentum = _outer_settings(job, last, weighted, length, sweeps)
    is_sharded = job.is_sharded(len(changes), len(parts))
    record = Record(
        round=last.round + 1,
        author="",
        time=0.0,
        changes=tuple(weighted),
        bytes=sum(job.layout.part_bytes(part) for x in changes for part in x.numbers),
        step=step,
        num_steps=num_steps,
        rate=rate,
        momentum=momentum,
        mergers=_mergers(changes, last.round + 1) if is_sharded else (),
        readings=readings,
        fragment=last.next_fragment,
        sweeps=sweeps,
        norms=_usual_norms(weighted, norms),
    )
    return _with_next_round(job, record, leading_steps, step - last.step, others)


def _without_counts(change: PseudoGradient) -> PseudoGradient:
    """Zeroes the steps and tokens of a partly merged change, which an earlier round has counted."""
    pooled = None if change.pooled_steps is None else 0
    return dataclasses.replace(change, steps=0, tokens=0, pooled_steps=pooled, report=None)


def _age(change: PseudoGradient, sweeps: float) -> int:
    """Returns a change's staleness: 1 if it is on time, plus 1 for each sweep that it missed."""
    return 1 + max(0, math.floor(round(sweeps - change.base, 6)))


def _with_next_round(
    job: Job, record: Record, steps: int, advance: int, others: Sequence[Heartbeat]
) -> Record:
    """Sets the length and the fragment of the next round.

    In this round, the leading island took ``steps`` steps, and the job advanced by ``advance``.
    """
    parts = _next_parts(job, record)
    steps_left = record.num_steps - record.step
    every = max(math.ceil(_sweep_length(job, record, others) * job.share(parts)), job.least_every)
    # Islands wait for the last round, so a short one at the end would only double that wait.
    if job.is_automatic and "pooled" not in job.spec and steps_left < 2 * steps:
        every = max(every, steps_left)
    if advance > steps:  # In a pooled job, a full round could overshoot the end.
        every = min(every, max(math.ceil(steps_left * steps / advance), MOMENTUM_FROM))
    if steps_left <= max(every, advance):
        parts = job.parts
    return dataclasses.replace(record, every=every, next_fragment=(parts.start, parts.stop))


def _next_parts(job: Job, record: Record) -> range:
    """Returns the next fragment: small enough to arrive soon, large enough to amortize latency."""
    total = len(job.parts)
    start = record.parts.stop % len(job.parts)
    if not job.is_automatic:
        return job.parts
    if record.leader is None:  # No step time is known, so keep the fragment's size.
        return range(start, min(start + len(record.parts), total))
    min_seconds = max(
        # Islands act between steps, so transfers that end just after one would waste the next.
        (job.least_every + 0.4) * record.leader.step_seconds,
        LATENCIES * statistics.median_high(x.latency for x in record.changes),
        NOTICEABLE,
    )
    sweep_seconds = statistics.median_low(map(_link_seconds, record.changes))
    size = math.ceil(total * min_seconds / max(sweep_seconds, min_seconds))
    # All wait for the merger with the most parts, so each gets the same number. A fragment with
    # fewer parts than islands grows for that only where a sharded merge saves many bytes.
    num_islands = len(record.changes)
    if job.is_sharded(num_islands if size >= num_islands else num_islands - 1):
        size = num_islands * math.ceil(size / num_islands)
    # A remainder of less than half a fragment is included in this one.
    return range(start, start + size if start + 1.5 * size <= total else total)


def _outer_settings(
    job: Job, last: Record, changes: Sequence[PseudoGradient], length: float, sweeps: float
) -> tuple[float, float]:
    """Returns the outer ``(rate, momentum)``: from the rule if set, else adapted to the round."""
    rate, momentum = job.rule.rate, job.rule.momentum
    if rate is not None and momentum is not None:
        return rate, momentum
    # The job's end may cut a round short, which must not get the high rate of short sweeps.
    sweep_steps = max(length, last.every, statistics.median_low([x.length for x in changes] or [1]))
    # A user-defined momentum must not be combined with that high rate either.
    sweep_steps = max(sweep_steps, BLEND[1]) if momentum else sweep_steps
    delay = statistics.median_high([x.delay for x in changes] or [0])
    workers, rounds = effective_workers(changes), math.ceil(sweeps)
    default_rate = _blended(lambda n: outer_settings(workers, n, rounds, delay)[0], sweep_steps)
    default_momentum = _blended(lambda n: outer_settings(workers, n, rounds, delay)[1], sweep_steps)
    default_rate *= _evenness(changes, length)
    return rate or default_rate, default_momentum if momentum is None else momentum


def _evenness(changes: Sequence[PseudoGradient], length: float) -> float:
    """Returns a factor of at most 1 that lowers the outer rate if some changes are short.

    It is the mean length of the changes relative to ``length``, weighted by their contributions.

    Shorter changes make the factors of the merge sum to more than 1. In directions of high
    curvature a few steps move as far as many, so the outer step would overshoot there.
    """
    if sum(x.weight for x in changes) <= 1:
        return 1.0
    total = sum(x.weight * x.length for x in changes)
    return sum(x.weight * x.length * min(1, x.length / length) for x in changes) / total


def share_to_carry(record: Record, delay: int) -> float:
    """Returns the factor for the ``delay`` local steps taken while this round was in flight.

    The island adds their scaled update to the new global model; see ``carried_share``.
    """
    workers, every = (
        effective_workers(record.changes),
        sum(x.weight * x.length for x in record.changes),
    )
    return _blended(lambda n: carried_share(workers, n, delay), max(every, 1))


def _blended(setting: Callable[[int], float], every: float) -> float:
    """Interpolates ``setting(every)`` over its jump at ``MOMENTUM_FROM``.

    The length of automatic rounds varies, and would otherwise keep crossing the jump.
    """
    low, high = BLEND
    share = min(max((every - low) / (high - low), 0), 1)
    return (1 - share) * setting(round(min(every, low))) + share * setting(round(max(every, high)))


def allowed_lag(job: Job, step: int) -> int:
    """Returns how far an island's step number may trail the job's before it skips ahead.

    In short rounds, equally fast islands take turns in leading. If the others skipped to the
    leader's step each time, no island would take the job's full number of steps. A pooled job adds
    up all steps anyway.
    """
    if not job.is_automatic or "pooled" in job.spec:
        return 0
    return min(MOST_LAG, step // 8)  # so that the learning rates stay close, also in the warm-up


def _advance(
    job: Job, last: Record, changes: Sequence[PseudoGradient], ahead: Sequence[int], num_steps: int
) -> int:
    """Returns the steps by which a round advances the job, normally the leading island's steps.

    In a pooled job, the steps of the islands that share its corpus add up.
    """
    if allowed_lag(job, last.step):  # steps with which an island catches up are not new to the job
        ahead = [min(steps, x.step - last.step) for x, steps in zip(changes, ahead, strict=True)]
    others = [steps for x, steps in zip(changes, ahead, strict=True) if x.pooled_steps is None]
    if pooled := sum(x.pooled_steps or 0 for x in changes):
        # However many islands share the data, the job has at least "fewest" sequential steps.
        pooled = min(pooled, max(ahead) * num_steps // job.spec["pooled"]["fewest"])
    return max([pooled, *others])


def merge_weights(changes: Sequence[PseudoGradient], sweeps: float, length: float) -> list[float]:
    """Returns weights that combine the changes into one update worth ``length`` steps.

    A change's magnitude depends on its steps, and its noise on its tokens. So each token counts
    equally, times its multiplier and less if it is stale, and the factors keep the length: ``Σ w_k
    length_k = length``. For equal steps they are the shares of the tokens. No factor exceeds 1,
    because no island has tried a longer move than its own.
    """
    shares = [
        x.worth * max(x.tokens, 1) / x.steps * min(1, length / x.length) / _age(x, sweeps)
        for x in changes
    ]
    weights, left = [0.0] * len(changes), float(length)
    # The largest factors come first, so that any excess over 1 is redistributed to the others.
    order = sorted(range(len(changes)), key=lambda k: -shares[k])
    for place, k in enumerate(order):
        rest = sum(shares[j] * changes[j].length for j in order[place:])
        weights[k] = min(1.0, shares[k] * left / rest)
        left -= weights[k] * changes[k].length
    return weights


def effective_workers(changes: Sequence[PseudoGradient]) -> float:
    """The number of equal islands whose mean has as little noise as these weighted changes."""
    shares = [x.weight * x.length for x in changes] or [1.0]
    return sum(shares) ** 2 / sum(x * x for x in shares)


def _usual_norms(changes: Sequence[PseudoGradient], before: Sequence[float]) -> list[float]:
    """Returns each part's median clipped norm per step; parts without a change keep ``before``."""
    seen = collections.defaultdict(list)
    for x in changes:
        factor = x.clip / x.length
        for part in x.parts:
            seen[part.number].append(float(f"{factor * part.norm:.3g}"))
    return [statistics.median_low(seen[part] or [norm]) for part, norm in enumerate(before)]


def _clip(
    change: PseudoGradient,
    changes: Sequence[PseudoGradient],
    norms: Sequence[float],
    length: float,
    votes: int,
) -> float:
    """The factor that scales a change down to ``CLIP`` times the usual norm, or 1.

    The usual norm is a median over ``changes``, in which the previous sweep's ``norms`` count
    ``votes`` times.
    """
    # A norm grows at most in proportion to the steps.
    peer_norms = [(x.norm or 0.0) * max(1, change.length / x.length) for x in changes]
    previous_norm = math.hypot(*(norms[part] for part in change.numbers)) * max(
        change.length, length
    )
    limit = CLIP * statistics.median_high(
        [x for x in peer_norms + [previous_norm] * votes if x] or [0.0]
    )
    return limit / change.norm if change.norm and change.norm > limit else 1.0


def _link_seconds(x: PseudoGradient | Heartbeat) -> float:
    return x.upload_seconds + x.fetch_seconds


def _mergers(changes: Sequence[PseudoGradient], round: int) -> tuple[str, ...]:
    """Chooses the mergers, without late islands and slow links: all wait for the slowest one."""
    max_seconds = max(NOTICEABLE, SLOW_LINK * statistics.median_low(map(_link_seconds, changes)))
    eligible = [x for x in changes if x.round == round and _link_seconds(x) <= max_seconds]
    return tuple(x.name for x in eligible or changes)


def _sweep_length(job: Job, record: Record, others: Sequence[Heartbeat]) -> int:
    """Returns the steps per sweep: enough for slow links to keep up, if that does little harm.

    Each island that has a slow link or is catching up asks for a length, up to a common limit. The
    longest request wins. Seconds are converted to steps at the pace of the fastest island, the
    leader.
    """
    leader, least = record.leader, job.least_every
    if leader is None:
        return least
    best_seconds = min(map(_link_seconds, record.changes))
    natural = float(least)  # the length without any slow link
    if job.is_automatic:
        least = max(least, leader.least_steps)
        natural = max(least, best_seconds / leader.step_seconds)
    slow_seconds = max(NOTICEABLE, SLOW_LINK * best_seconds)
    # Longer sweeps cost a single island nothing, but the harm grows with the number of islands. So
    # one fast island allows four times the natural length, and many allow little extra.
    num_fast = sum(_link_seconds(x) <= slow_seconds for x in record.changes)
    longest = max(natural * (1 + 3 / num_fast), LONGEST_STRETCH / num_fast**2)
    longest = min(longest, record.num_steps / 2)  # the slow island's work needs a later round
    requests = [float(least)]
    links: list[PseudoGradient | Heartbeat] = [*record.changes, *others]
    for x in links:
        fetch_steps = x.fetch_seconds / leader.step_seconds
        if LINK_MARGIN * fetch_steps > longest:
            continue  # no allowed length would help; the island is told that it cannot keep up
        falls_behind = fetch_steps > natural and x.fetch_seconds > NOTICEABLE
        if isinstance(x, Heartbeat) and x.is_behind:
            # If it replays two sweeps in the time of one, it catches up without help.
            if 2 * fetch_steps > natural and (job.is_automatic or x.fetch_seconds > NOTICEABLE):
                requests.append(min(longest, CATCH_UP * fetch_steps))
        elif _link_seconds(x) > slow_seconds or (job.is_automatic and falls_behind):
            requests.append(min(longest, LINK_MARGIN * _link_seconds(x) / leader.step_seconds))
    return math.ceil(max(requests))
