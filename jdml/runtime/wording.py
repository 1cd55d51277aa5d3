"""Formats sizes, counts and settings for messages and reports."""

import dataclasses


def format_bytes(count: float) -> str:
    """A number of bytes in decimal units, such as ``"1.90 MB"``."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 1000:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.2f} {unit}"
        count /= 1000
    return f"{count:.2f} TB"


def counted(number: int, noun: str, plural: str = "") -> str:
    """Formats a count, as in ``"1 step"`` or ``"2 steps"``; ``plural`` is for irregular nouns."""
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


def without_defaults(value: object) -> str:
    """Like ``repr``, but a dataclass, such as a codec, omits the fields that have their default."""
    if not dataclasses.is_dataclass(value):
        return repr(value)
    given = (x for x in dataclasses.fields(value) if x.repr and getattr(value, x.name) != x.default)
    fields = (f"{x.name}={without_defaults(getattr(value, x.name))}" for x in given)
    return f"{type(value).__name__}({', '.join(fields)})"
