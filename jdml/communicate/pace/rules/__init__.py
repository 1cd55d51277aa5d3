"""Rules of the server: a pace (when a worker may read) and an apply (how updates are applied)."""

from jdml.communicate.pace.rules.base import Apply, Book, Pace

__all__ = [
    # Not in the reference: for writing a rule
    "Apply",
    "Book",
    "Pace",
]
