"""Drops the lines that Gloo and XLA print in a healthy job, and that no setting turns off."""

import re
from collections.abc import Iterable, Iterator

_GLOO = "[Gloo] Rank "
# Gloo writes each line in fragments, so the output of several threads is interleaved.
_PARTS_OF_GLOO = re.compile(
    r"(\[Gloo\] Rank | is connected to | peer ranks\. "
    r"|Expected number of connected peer ranks is : |\d)*\n?"
)
_OF_XLA = re.compile(r"[IW]\d{4} .* preemption_notifier\.cc:\d+\] SIGTERM caught at ")


def without_noise(lines: Iterable[str]) -> Iterator[str]:
    """Yields a process's output lines, except Gloo's connection and XLA's SIGTERM notices."""
    unfinished = 0  # number of Gloo messages whose newline has not arrived yet
    for line in lines:
        unfinished += line.count(_GLOO)
        is_noise = (unfinished and _PARTS_OF_GLOO.fullmatch(line)) or _OF_XLA.match(line)
        unfinished = max(unfinished - 1, 0)
        if not is_noise:
            yield line
