"""Drops the lines that Gloo and XLA print in a healthy job, and that no setting turns off."""

import re
from collections.abc import Iterable, Iterator

_GLOO = "[Gloo] Rank "
# Gloo writes its line in parts, so those of several threads are mixed.
_PARTS_OF_GLOO = re.compile(
    r"(\[Gloo\] Rank | is connected to | peer ranks\. "
    r"|Expected number of connected peer ranks is : |\d)*\n?"
)
_OF_XLA = re.compile(r"[IW]\d{4} .* preemption_notifier\.cc:\d+\] SIGTERM caught at ")


def without_noise(lines: Iterable[str]) -> Iterator[str]:
    """The lines of a process, except that Gloo has connected and that XLA has caught a signal."""
    unfinished = 0  # lines that Gloo has begun
    for line in lines:
        unfinished += line.count(_GLOO)
        is_noise = (unfinished and _PARTS_OF_GLOO.fullmatch(line)) or _OF_XLA.match(line)
        unfinished = max(unfinished - 1, 0)
        if not is_noise:
            yield line
