"""Counts the bytes that a device sends to other processes outside of training steps.

Consistency checks (:mod:`.vote`), evaluations and model averaging add their traffic to one counter.
The logger reads the counter before and after a call, so it need not know which programs the call
ran. All processes run the same programs, so their counts are equal.
"""

_total = 0


def add(num_bytes: int) -> None:
    """Records the number of bytes that one device has sent in a program."""
    global _total
    _total += num_bytes


def total() -> int:
    """Returns the number of bytes recorded since this process started."""
    return _total
