"""Finds where a program's record is worse than an earlier one."""

from typing import Any

import numpy as np

Record = dict[str, Any]

LOSS_TOLERANCE = 1e-5
# With 8 or 16 bits, a change in the last bit of a float32 can round a value the other way.
COARSE_LOSS_TOLERANCE = 3e-4
COARSE_NAMES = ("float16", "int8", "codec", "in_backward")

# The factor by which each figure may grow.
MAX_GROWTH = {
    "sent_bytes": 1.01,
    "memory_bytes": 1.01,
    "collectives": 1,
    "compilations": 1,
    "start_compilations": 1,
    "start_lowerings": 1,
    "start_traces": 1,
    "start_calls": 1.05,
    "start_seconds": 1.3,  # CPU time varies with the machine's load.
}


def find_regressions(name: str, before: Record, after: Record) -> list[str]:
    """Returns one line for losses that differ beyond rounding, and one per figure that grew."""
    regressions = []
    if not losses_agree(name, before["losses"], after["losses"]):
        regressions.append(f"losses {before['losses']} → {after['losses']}")
    for figure, max_growth in MAX_GROWTH.items():
        if figure not in before or figure not in after:
            continue  # A record has either the calls or the seconds of its start.
        if after[figure] > max_growth * before[figure]:
            regressions.append(describe_change(figure, before, after))
    return regressions


def losses_agree(name: str, before: list[float], after: list[float]) -> bool:
    is_coarse = any(word in name for word in COARSE_NAMES)
    tolerance = COARSE_LOSS_TOLERANCE if is_coarse else LOSS_TOLERANCE
    return len(before) == len(after) and np.allclose(after, before, rtol=tolerance, atol=0)


def describe_change(figure: str, before: Record, after: Record) -> str:
    line = f"{figure} {before[figure]:,} → {after[figure]:,}"
    parts = f"{figure}_by_kind"
    if parts in before:
        line += f" ({before[parts]} → {after[parts]})"
    return line
