"""Counts the bytes that a device sends to other processes outside of training steps.

Votes, evaluations and the mean of the workers' models add theirs, so a log can count what a call
has sent without knowing what it has done. All processes run the same programs, and count the same.
"""

_total = 0


def add(num_bytes: int) -> None:
    """Notes what a device has sent in a program."""
    global _total
    _total += num_bytes


def total() -> int:
    """The bytes since this process has started."""
    return _total
